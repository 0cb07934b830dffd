//! What a VM sends does not depend on VMs of other dedup domains. Real sockets and tasks.

use rackferry_dedup_index::{Features, PAGE_SIZE, Page, PublicContents};
use rackferry_migrator_protocol::stream::StreamWriter;

use super::similar::Departing;
use super::stop_tests::{BYTES, PAGES, connection, rack};
use super::*;
use crate::memory::GuestMemory;
use crate::receiver::apply::tests::head;
use crate::receiver::{Placed, Receiver};

pub(super) fn noise() -> Vec<Page> {
    let mut pages = vec![[0; PAGE_SIZE]; PAGES as usize];
    blake3::Hasher::new().finalize_xof().fill(pages.as_flattened_mut());
    pages
}

fn stream(pages: &[Page]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = StreamWriter::new();
    writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut bytes);
    writer.ram_start(&head(BYTES), &mut bytes).unwrap();
    for (number, page) in (0..).zip(pages) {
        writer.page(0, number, page, &mut bytes).unwrap();
    }
    writer.ram_end(&mut bytes).unwrap();
    bytes
}

struct Hosts {
    source: Arc<Rack>,
    target: Arc<Rack>,
    options: MoveOptions,
    /// Digests are sent, and not their root.
    is_direct: bool,
    /// The session of the last VM.
    session: u64,
    arrived: Vec<Placed>,
}

impl Hosts {
    fn new(dedup: Dedup, compress: Compress) -> Self {
        let options = MoveOptions { dedup, compress, ..MoveOptions::default() };
        Self {
            source: rack(11),
            target: rack(1),
            options,
            is_direct: false,
            session: 0,
            arrived: Vec::new(),
        }
    }

    /// Moves a VM. Returns its pages that were references, deltas, and supplied afterwards.
    async fn moves(&mut self, domain: Option<&str>, pages: &[Page]) -> [u32; 3] {
        self.session += 1;
        let (near, far) = connection().await;
        let memory = Arc::new(GuestMemory::create("rackferry-test", BYTES, None).unwrap());
        let placed =
            Placed { id: self.target.store.add_memory(memory.clone()), memory: memory.clone() };
        self.arrived.push(placed.clone());
        let mut receiver = Receiver::start(
            far,
            Default::default(),
            self.target.clone(),
            self.session,
            Some(placed),
        );
        let has_dedup = receiver.watch_dedup();
        let holder = Holder { host: 1, session: self.session };
        let departing = Departing::copied(self.source.clone(), holder).unwrap();
        let similar = Some(Similar::new(&departing, 1));
        let id = domain.map(DomainId::named);
        let route = Route::new(self.source.clone(), Arc::default(), &self.options, id, 5, holder);
        let (heard, _heard) = mpsc::channel::<Heard>(SESSION_EVENTS);
        let near = (near.0, near.1.direct(self.is_direct));
        let (sender, pieces) = Sender::start(near, Route { similar, ..route }, heard);
        tokio::spawn(sender.pump(std::io::Cursor::new(stream(pages))).run(pieces));
        loop {
            let ready = receiver.ready(true).await;
            if receiver.handle(ready).await.unwrap() == Some(FromSource::RamEnd) {
                break;
            }
            receiver.answer().await.unwrap();
        }
        departing.moved();
        assert_eq!(has_dedup.await, Ok(domain.is_some()));
        let mut read = vec![[0; PAGE_SIZE]; pages.len()];
        memory.read_present(0, read.as_flattened_mut()).unwrap();
        assert!(read == pages, "other pages have arrived");
        let totals = sender.counters.totals();
        [totals.duplicate_bytes, totals.similar_bytes, totals.supplied_bytes]
            .map(|bytes| (bytes / PAGE_SIZE as u64) as u32)
    }
}

const NOTHING: [u32; 3] = [0; 3];
const ALL: [u32; 3] = [PAGES, 0, 0];

#[tokio::test]
async fn claims_and_questions_find_only_the_own_domain() {
    let pages = noise();
    for dedup in [Dedup::Host, Dedup::Rack] {
        let mut hosts = Hosts::new(dedup, Compress::Off);
        for (domain, saved) in [
            (None, NOTHING),
            (Some("a"), NOTHING),
            (Some("b"), NOTHING),
            (None, NOTHING),
            (Some("a"), ALL),
        ] {
            if dedup == Dedup::Rack {
                // It has no claims, so it asks.
                hosts.source = rack(11);
            }
            assert_eq!(hosts.moves(domain, &pages).await, saved, "{dedup:?} {domain:?}");
        }
    }
}

#[tokio::test]
async fn similar_pages_of_another_domain_neither_serve_nor_displace() {
    let mut pages = noise();
    let mut hosts = Hosts::new(Dedup::Rack, Compress::Always);
    hosts.moves(Some("a"), &pages).await;
    pages.iter_mut().for_each(|page| page[9] ^= 1);
    assert_eq!(hosts.moves(Some("b"), &pages).await, NOTHING);
    let [_, similar, supplied] = hosts.moves(Some("a"), &pages).await;
    assert!(similar > PAGES * 9 / 10 && supplied == 0, "{similar} {supplied}");
}

#[tokio::test]
async fn public_pages_cross_once_although_the_target_lacks_their_image() {
    let pages = noise();
    for is_direct in [false, true] {
        let mut hosts = Hosts { is_direct, ..Hosts::new(Dedup::Rack, Compress::Off) };
        let hasher = &hosts.source.hasher;
        let mut public = PublicContents::default();
        for page in pages.iter().step_by(3) {
            public.insert(hasher.fingerprints(&[hasher.digest(page)])[0]);
        }
        hosts.source.set_public(public);
        assert_eq!(hosts.moves(Some("a"), &pages).await, NOTHING);
        assert_eq!(hosts.moves(Some("b"), &pages).await, [PAGES / 3, 0, 0]);
        assert_eq!(hosts.moves(None, &pages).await, NOTHING);
        // A public and a private page.
        hosts.arrived[0].memory.write_pages(0, &[[1; PAGE_SIZE]; 2]).unwrap();
        assert_eq!(hosts.moves(Some("a"), &pages).await, [PAGES, 0, 2]);
    }
}

#[tokio::test]
async fn a_vm_that_has_left_a_domain_neither_serves_nor_uses_it() {
    let pages = noise();
    let mut hosts = Hosts::new(Dedup::Rack, Compress::Off);
    hosts.moves(Some("a"), &pages).await;
    for host in [hosts.source.clone(), hosts.target.clone()] {
        host.bar(hosts.session + 1);
        assert_eq!(hosts.moves(Some("a"), &pages).await, NOTHING);
        hosts.source = rack(11);
    }
    hosts.target.bar(1);
    for placed in &hosts.arrived {
        hosts.target.store.change_domain(placed.id, DomainId::named("b"));
    }
    assert_eq!(hosts.moves(Some("a"), &pages).await, NOTHING);
    assert_eq!(hosts.moves(Some("a"), &pages).await, ALL);
}

#[tokio::test]
async fn the_name_of_a_domain_does_not_give_the_features_of_its_pages() {
    let pages = noise();
    let mut hosts = Hosts::new(Dedup::Rack, Compress::Always);
    hosts.moves(Some("a"), &pages).await;
    let finds = |salt| {
        let features: Vec<_> = pages.iter().map(|page| Features::of(page).within(salt)).collect();
        hosts.source.bases.find(1, &features).iter().any(Option::is_some)
    };
    let domain = DomainId::named("a");
    assert_eq!([domain, hosts.source.salt(domain)].map(finds), [false, true]);
}
