//! Gets the missing pages. Each takes three steps: its digest, a search in the rack, and only then
//! a request to the source. A fault skips the queues, and all three go on from its page.

use std::collections::HashMap;
use std::future::pending;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

use rackferry_dedup_index::{Digest, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{MAX_FETCH_DIGESTS, Postcopy, Want};
use roaring::RoaringBitmap;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Duration, Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::Page;
use super::holes::Holes;
use super::link::{Link, QUEUE, unexpected};
use super::lookup::{Found, Lookup, Origin};
use super::window::Window;
use crate::compress::decompress;

/// Searches at a time.
const SEARCHES: usize = 8;
/// Digests that are kept: those of 4 GiB.
const DIGESTS_MAX: usize = 1 << 20;
/// Pages that a fault seeks in the rack, and asks the source for.
const SOUGHT_PAGES: u32 = 32;
const FAULT_PAGES: u32 = 4;
/// A fault waits so long for the rack before the source is asked, too.
const RACK_LIMIT: Duration = Duration::from_millis(5);
/// The loop turns at least so often. If four turns are missing, the agent has stood still.
const TURN: Duration = Duration::from_millis(250);

struct Fault {
    since: Instant,
    /// The source was asked over the present connection.
    is_asked: bool,
}

pub(super) struct Pull<'a> {
    holes: &'a mut Holes,
    link: Option<Link>,
    lookup: Option<Lookup>,
    /// Contents cross in the background once this is cancelled.
    loading: Option<CancellationToken>,
    /// Pages by their next step.
    to_hash: RoaringBitmap,
    to_search: RoaringBitmap,
    to_request: RoaringBitmap,
    cursor: u32,
    digests: HashMap<u32, Digest>,
    /// Those that the rack does not have.
    searched: RoaringBitmap,
    /// The steps that are under way.
    searches: JoinSet<(Vec<u32>, [Found; 2])>,
    window: Window,
    faults: HashMap<u32, Fault>,
}

impl<'a> Pull<'a> {
    pub fn new(
        holes: &'a mut Holes,
        link: Option<Link>,
        lookup: Option<Lookup>,
        loading: Option<CancellationToken>,
    ) -> Self {
        let mut pull = Self {
            holes,
            link: None,
            lookup,
            loading,
            to_hash: RoaringBitmap::new(),
            to_search: RoaringBitmap::new(),
            to_request: RoaringBitmap::new(),
            cursor: 0,
            digests: HashMap::new(),
            searched: RoaringBitmap::new(),
            searches: JoinSet::new(),
            window: Window::new(Instant::now()),
            faults: HashMap::new(),
        };
        pull.connect(link);
        pull
    }

    /// What was asked over an earlier connection is asked again.
    fn connect(&mut self, link: Option<Link>) {
        self.holes.guest.is_connected.store(link.is_some(), Relaxed);
        self.link = link;
        self.window = Window::new(Instant::now());
        self.faults.values_mut().for_each(|fault| fault.is_asked = false);
        self.to_request = self.holes.missing.clone();
        if self.lookup.is_some() {
            self.to_request &= &self.searched;
            self.to_hash = &self.holes.missing - &self.searched - &self.to_search;
        }
    }

    /// Ends when no page is missing.
    pub async fn run(mut self) -> io::Result<Option<Link>> {
        let guest = self.holes.guest.clone();
        // Faults that were read and not served come again.
        self.holes.wake(0..self.holes.layout.pages())?;
        let mut turns = interval(TURN);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_turn = Instant::now();
        loop {
            if std::mem::replace(&mut last_turn, Instant::now()).elapsed() > 4 * TURN {
                guest.has_missed_waits.store(true, Relaxed);
            }
            self.holes.read_events()?;
            self.settle(Origin::Host)?;
            if self.holes.missing.is_empty() {
                return Ok(self.link);
            }
            let overdue = self.serve_faults()?;
            self.ask_ahead();
            // The link's writer may be waiting for this thread.
            yield_now().await;
            tokio::select! {
                readable = self.holes.readable() => readable?,
                _ = turns.tick() => {}
                () = maybe(overdue.map(sleep_until)) => {}
                () = maybe(self.loading.as_ref().map(CancellationToken::cancelled)) => self.loading = None,
                link = guest.next_call() => {
                    guest.figures.lock().reconnects += 1;
                    self.connect(Some(link));
                }
                message = maybe(self.link.as_mut().map(Link::next)) => match message {
                    Ok(message) => self.hear(message).await?,
                    Err(error) => {
                        warn!(guest.session, %error, "post-copy waits for the source to call again");
                        self.connect(None);
                    }
                },
                Some(search) = self.searches.join_next() => {
                    let (mut rest, found) = search?;
                    for (origin, pages, contents) in found {
                        self.place(origin, &pages, &contents).await?;
                    }
                    rest.retain(|page| self.holes.missing.contains(*page) && self.searched.insert(*page));
                    self.to_request.extend(rest);
                }
            }
        }
    }

    /// Returns when the next fault will have waited long enough for the rack.
    fn serve_faults(&mut self) -> io::Result<Option<Instant>> {
        let now = Instant::now();
        for page in std::mem::take(&mut self.holes.faults) {
            if !self.holes.missing.contains(page) {
                self.holes.fill_untouched(page)?;
                continue;
            }
            self.cursor = page;
            self.faults.entry(page).or_insert(Fault { since: now, is_asked: false });
            if self.to_search.contains(page) {
                self.search(SOUGHT_PAGES);
            }
        }
        // KVM may have thousands of faults open. The others are asked for as answers come.
        let room = self.link.as_ref().map_or(0, |it| it.out.capacity().saturating_sub(QUEUE / 2));
        let (mut due, mut overdue) = (Vec::new(), Vec::new());
        for (page, fault) in self.faults.iter_mut().filter(|(_, fault)| !fault.is_asked) {
            let is_sought = self.digests.contains_key(page) && !self.searched.contains(*page);
            if is_sought && now < fault.since + RACK_LIMIT {
                overdue.push(fault.since + RACK_LIMIT);
            } else if due.len() < room {
                fault.is_asked = true;
                due.push(*page);
            }
        }
        for page in due {
            self.window.last_fault = now;
            let count = self.holes.unit.max(FAULT_PAGES);
            if self.to_request.contains(page) {
                let pages = take(&mut self.to_request, &self.holes.missing, page, count);
                self.ask(Want::Fault, pages);
            } else if self.holes.unit == 1 {
                // Even if it is on its way: it may be behind others.
                self.ask(Want::Fault, vec![page]);
            }
        }
        Ok(overdue.into_iter().min())
    }

    fn ask_ahead(&mut self) {
        const PAGES: u32 = MAX_FETCH_DIGESTS as u32;
        while self.searches.len() < SEARCHES && !self.to_search.is_empty() {
            self.search(PAGES);
        }
        let has_room = self.to_search.len() + self.to_request.len() < DIGESTS_MAX as u64;
        while has_room && !self.to_hash.is_empty() && self.window.open_digests(Instant::now()) {
            let pages = take(&mut self.to_hash, &self.holes.missing, self.cursor, PAGES);
            self.ask(Want::Digests, pages);
        }
        while self.loading.is_none()
            && !self.to_request.is_empty()
            && let Some(count) = self.window.open(self.holes.unit, Instant::now())
        {
            let pages = take(&mut self.to_request, &self.holes.missing, self.cursor, count);
            self.ask(Want::Pages, pages);
        }
    }

    fn ask(&mut self, want: Want, pages: Vec<u32>) {
        if self
            .link
            .as_ref()
            .is_some_and(|it| it.out.try_send(Postcopy::Want(want, pages)).is_err())
        {
            warn!(session = self.holes.guest.session, "the source takes no requests for pages");
            self.connect(None);
        }
    }

    fn search(&mut self, count: u32) {
        let pages = take(&mut self.to_search, &self.holes.missing, self.cursor, count);
        let Some(lookup) = self.lookup.clone() else { return };
        let wanted =
            Vec::from_iter(pages.iter().filter_map(|page| Some((*page, *self.digests.get(page)?))));
        self.searches.spawn(async move { (pages, lookup.find(&wanted).await) });
    }

    async fn hear(&mut self, message: Postcopy) -> io::Result<()> {
        match message {
            Postcopy::Digests(mut named) => {
                self.holes.guest.figures.lock().core_bytes += size_of_val(&named[..]) as u64;
                self.window.close_digests(Instant::now()).ok_or_else(unexpected)?;
                named.retain(|(page, _)| self.holes.missing.contains(*page));
                self.to_search.extend(named.iter().map(|(page, _)| *page));
                self.digests.extend(named);
                Ok(())
            }
            Postcopy::Pages { is_fault, zstd, pages, mut data } => {
                self.holes.guest.figures.lock().core_bytes += data.len() as u64;
                if !is_fault {
                    self.window.close(Instant::now()).ok_or_else(unexpected)?;
                }
                if zstd {
                    let packed =
                        std::mem::replace(&mut data, Vec::with_capacity(pages.len() * PAGE_SIZE));
                    decompress(&packed, pages.len(), &mut data)?;
                }
                if data.len() != pages.len() * PAGE_SIZE {
                    return Err(unexpected());
                }
                self.place(Origin::Source, &pages, data.as_chunks().0).await
            }
            _ => Err(unexpected()),
        }
    }

    async fn place(&mut self, origin: Origin, pages: &[u32], contents: &[Page]) -> io::Result<()> {
        let new = pages.iter().filter(|page| self.holes.missing.contains(**page)).count() as u64;
        rackferry_hold::hold!(LastPagesDue if new == self.holes.missing.len());
        self.holes.fill(pages, contents).await?;
        self.settle(origin)?;
        if let Some(lookup) = &self.lookup {
            lookup.note(pages.iter().filter_map(|page| self.digests.remove_entry(page)));
        }
        let mut figures = self.holes.guest.figures.lock();
        match origin {
            Origin::Host => figures.pages_host += new,
            Origin::Rack => figures.pages_rack += new,
            Origin::Source => figures.pages_source += new,
        }
        Ok(())
    }

    /// Ends the faults whose pages are no longer missing.
    fn settle(&mut self, origin: Origin) -> io::Result<()> {
        for (page, fault) in self.faults.extract_if(|page, _| !self.holes.missing.contains(*page)) {
            self.holes.wake(page..page + 1)?;
            let mut figures = self.holes.guest.figures.lock();
            let waited_us = fault.since.elapsed().as_micros() as u64;
            figures.waited_us += waited_us;
            figures.longest_wait_us = figures.longest_wait_us.max(waited_us);
            match origin {
                Origin::Host => figures.faults_host += 1,
                Origin::Rack => figures.faults_rack += 1,
                Origin::Source => figures.faults_source += 1,
            }
        }
        Ok(())
    }
}

/// Takes pages out of a queue, from the cursor on. Returns those that are still missing.
fn take(queue: &mut RoaringBitmap, missing: &RoaringBitmap, cursor: u32, count: u32) -> Vec<u32> {
    let start = if queue.max() >= Some(cursor) { cursor } else { 0 };
    let mut pages = Vec::from_iter(queue.range(start..).take(count as usize));
    queue.remove_range(start..=pages.last().copied().unwrap_or(start));
    pages.retain(|page| missing.contains(*page));
    pages
}

async fn maybe<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
