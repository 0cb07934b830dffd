//! Rounds over real sockets, and the migration that follows them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use rackferry_dedup_index::{DomainId, Holder, PAGE_SIZE};
use rackferry_migrator_protocol::frame::FromSource;
use rackferry_model::{Compress, MoveOptions};
use tokio::sync::mpsc;

use super::*;
use crate::memory::GuestMemory;
use crate::rack::{PreparedMemory, Rack};
use crate::receiver::{Placed, Receiver};
use crate::sender::stop_tests::{connection, page, rack, stream};
use crate::sender::{Heard, Route, Sender};
use crate::stats::Totals;

/// The size of the memory that [`stream`] migrates.
const PAGES: u32 = 600;
const PAGE: u64 = PAGE_SIZE as u64;

struct Target {
    rack: Arc<Rack>,
    domain: DomainId,
    memory: Mutex<Option<Arc<PreparedMemory>>>,
    room: AtomicU64,
    whole_rounds: AtomicU64,
}

impl Target {
    fn pages(&self) -> u64 {
        self.memory.lock().as_ref().map_or(0, |memory| memory.bytes()) / PAGE
    }
}

impl MemoryProvider for Target {
    fn memory(&self, pages: u32) -> Result<Option<Arc<PreparedMemory>>, String> {
        let new = || Arc::new(PreparedMemory::new(self.rack.clone(), self.domain, pages).unwrap());
        Ok((pages > 0).then(|| self.memory.lock().get_or_insert_with(new).clone()))
    }

    fn allows(&self) -> Result<(), String> {
        if self.pages() < self.room.load(Relaxed) { Ok(()) } else { Err("no room".into()) }
    }

    fn completed(&self) {
        self.whole_rounds.fetch_add(1, Relaxed);
    }
}

struct Pair {
    source: Arc<Rack>,
    guest: GuestMemory,
    history: History,
    target: Target,
    sessions: u64,
    lacks_disks: bool,
}

fn empty_memory() -> GuestMemory {
    GuestMemory::create("rackferry-test", u64::from(PAGES) * PAGE, None).unwrap()
}

impl Pair {
    /// The guest has the contents of [`stream`].
    fn new(domain: DomainId) -> Self {
        let target = Target {
            rack: rack(1),
            domain,
            memory: Mutex::default(),
            room: AtomicU64::new(u64::MAX),
            whole_rounds: AtomicU64::new(0),
        };
        let (guest, history) = (empty_memory(), History::default());
        let pair =
            Self { source: rack(11), guest, history, target, sessions: 0, lacks_disks: false };
        pair.write(0..PAGES, 0);
        pair
    }

    /// Gives the pages successive contents.
    fn write(&self, pages: Range<u32>, content: u32) {
        for (number, content) in pages.zip(content..) {
            self.guest.write_page(number.into(), &page(content)).unwrap();
        }
    }

    /// Each session has a crossing of its own.
    fn route(&mut self, domain: DomainId) -> Route {
        self.sessions += 1;
        let options = MoveOptions { compress: Compress::Off, ..MoveOptions::default() };
        let (rack, claimant) = (self.source.clone(), Holder { host: 1, session: self.sessions });
        Route::new(rack, Arc::default(), &options, Some(domain), self.sessions, claimant)
    }

    /// The pages that a round has sent as content, and those that it has skipped.
    async fn round(&mut self) -> Result<[u64; 2], RoundError> {
        let (near, far) = connection().await;
        let (route, tally) = (self.route(self.target.domain), Tally::default());
        let sending = Box::pin(send(
            near,
            route,
            Some(&self.guest),
            self.lacks_disks,
            &mut self.history,
            &tally,
        ));
        let target = &self.target;
        let receiving = Box::pin(receive(far, target.rack.clone(), self.sessions, target));
        let (sent, received) = tokio::join!(sending, receiving);
        assert_eq!(sent.is_ok(), received.is_ok(), "{sent:?}, {received:?}");
        assert_eq!(tally.totals().hash_ns, 0, "the sender has hashed the pages again");
        let figures = tally.figures();
        sent.map(|()| [figures.changed_bytes, figures.skipped_bytes].map(|bytes| bytes / PAGE))
    }

    /// Migrates a guest with the contents of [`stream`], and compares what arrives.
    async fn migrate(&mut self, domain: DomainId, asks: bool) -> Totals {
        let (near, far) = connection().await;
        let route = Route { asks, ..self.route(domain) };
        let (rack, memory) = (self.target.rack.clone(), Arc::new(empty_memory()));
        let placed = Placed { memory: memory.clone(), id: rack.store.add_memory(memory.clone()) };
        let mut receiver =
            Receiver::start(far, Default::default(), rack, self.sessions, Some(placed));
        let receiving = tokio::spawn(async move {
            loop {
                let ready = receiver.ready(true).await;
                if receiver.handle(ready).await.unwrap() == Some(FromSource::RamEnd) {
                    return;
                }
                receiver.answer().await.unwrap();
            }
        });
        let (tell, _heard) = mpsc::channel::<Heard>(8);
        let (sender, pieces) = Sender::start(near, route, tell);
        Box::pin(sender.pump(std::io::Cursor::new(stream(PAGES))).run(pieces)).await.unwrap();
        receiving.await.unwrap();
        let mut content = [0; PAGE_SIZE];
        for number in 0..PAGES {
            memory.read_page(number.into(), &mut content).unwrap();
            assert!(content == page(number), "page {number}");
        }
        sender.counters.totals()
    }
}

/// The pages that were sent as content, that were known to be at the target, and that it missed.
fn pages(totals: Totals) -> [u64; 3] {
    [totals.raw_bytes, totals.present_bytes, totals.supplied_bytes].map(|bytes| bytes / PAGE)
}

#[tokio::test]
async fn a_migration_sends_only_what_has_changed_and_need_not_ask() {
    let mut pair = Pair::new(DomainId::SITE);
    pair.write(100..130, 5000);
    assert_eq!(pair.round().await.unwrap(), [600, 0]);
    assert_eq!(pages(pair.migrate(DomainId::SITE, false).await), [30, 570, 0]);
    pair.target.memory.lock().take();
    let digests = [page(0), page(5000)].map(|page| pair.target.rack.hasher.digest(&page));
    assert_eq!(pair.target.rack.store.knows(&digests), [true, false], "the VM has its contents");
}

#[tokio::test]
async fn a_refresh_brings_changes_that_lie_apart_to_their_places() {
    let mut pair = Pair::new(DomainId::SITE);
    let changed = || (0..PAGES).filter(|number| number % 3 != 0);
    changed().for_each(|number| pair.write(number..number + 1, 5000 + number));
    assert_eq!(pair.round().await.unwrap(), [600, 0]);
    pair.write(0..PAGES, 0);
    assert_eq!(pair.round().await.unwrap(), [400, 0]);
    assert_eq!(pages(pair.migrate(DomainId::SITE, false).await), [0, 600, 0]);
}

#[tokio::test]
async fn a_source_that_has_restarted_finds_the_contents_by_asking() {
    let mut pair = Pair::new(DomainId::SITE);
    pair.round().await.unwrap();
    pair.history = History::default();
    assert_eq!(pages(pair.migrate(DomainId::SITE, true).await), [0, 600, 0]);
    assert_eq!(pair.round().await.unwrap(), [0, 0]);
}

#[tokio::test]
async fn contents_that_the_target_has_given_up_only_cost_bytes() {
    let mut pair = Pair::new(DomainId::SITE);
    pair.round().await.unwrap();
    pair.target.memory.lock().as_ref().unwrap().shrink_to(599 * PAGE).unwrap();
    assert_eq!(pair.target.pages(), 88);
    let [raw, _, supplied] = pages(pair.migrate(DomainId::SITE, false).await);
    assert_eq!(raw + supplied, 512);
    assert!(pair.source.ahead.locate(|_| true, &[pair.source.hasher.digest(&page(0))]).is_none());
}

#[tokio::test]
async fn a_damaged_page_never_reaches_the_guest() {
    let mut pair = Pair::new(DomainId::SITE);
    pair.round().await.unwrap();
    let memory = pair.target.memory.lock().clone().unwrap();
    memory.placed.memory.write_page(7, &page(5000)).unwrap();
    assert_eq!(pages(pair.migrate(DomainId::SITE, false).await), [0, 600, 1]);
}

#[tokio::test]
async fn another_dedup_domain_finds_nothing() {
    let (own, other) = (DomainId::named("a"), DomainId::named("b"));
    let mut pair = Pair::new(own);
    pair.round().await.unwrap();
    assert_eq!(pages(pair.migrate(other, true).await), [600, 0, 0]);
    assert_eq!(pages(pair.migrate(own, true).await), [0, 600, 0]);
}

#[tokio::test]
async fn refreshes_send_changes_skip_what_is_always_rewritten_and_stay_level() {
    let mut pair = Pair::new(DomainId::SITE);
    pair.write(1..11, 100);
    assert_eq!(pair.round().await.unwrap(), [590, 0], "equal pages cross once");
    assert_eq!((pair.round().await.unwrap(), pair.target.pages()), ([0, 0], 600));
    pair.guest.zero_pages(500..600).unwrap();
    pair.write(20..60, 1000);
    assert_eq!((pair.round().await.unwrap(), pair.target.pages()), ([40, 0], 500));
    for round in 2..14 {
        pair.write(20..60, 1000 * round);
        assert_eq!((pair.round().await.unwrap(), pair.target.pages()), ([0, 40], 460));
    }
    let memory = pair.target.memory.lock().clone().unwrap();
    assert!(memory.placed.memory.is_hole(20..60) && memory.placed.memory.is_hole(500..600));
    assert_eq!((pair.round().await.unwrap(), pair.target.pages()), ([40, 0], 500));
}

#[tokio::test]
async fn a_round_whose_disks_have_failed_brings_its_memory_and_is_not_whole() {
    let mut pair = Pair { lacks_disks: true, ..Pair::new(DomainId::SITE) };
    assert_eq!(pair.round().await.unwrap(), [600, 0]);
    assert_eq!((pair.target.pages(), pair.target.whole_rounds.load(Relaxed)), (600, 0));
}

#[tokio::test]
async fn a_round_that_was_stopped_is_not_whole_and_the_next_sends_the_rest() {
    let mut pair = Pair::new(DomainId::SITE);
    for room in [0, 100] {
        pair.target.room.store(room, Relaxed);
        assert_eq!(pair.round().await.unwrap_err().to_string(), "no room");
    }
    assert_eq!((pair.target.pages(), pair.target.whole_rounds.load(Relaxed)), (254, 0));
    pair.target.room.store(u64::MAX, Relaxed);
    assert_eq!(pair.round().await.unwrap(), [346, 0]);
    assert_eq!((pair.target.pages(), pair.target.whole_rounds.load(Relaxed)), (600, 1));
}
