//! VMs that follow a similar VM. Real sockets, the session's own tasks.

use proptest::prelude::*;
use rackferry_dedup_index::{DomainId, Features, PAGE_SIZE};
use rackferry_migrator_protocol::frame::Holder;
use rackferry_migrator_protocol::stream::StreamWriter;

use super::ask_tests::{Greeting, carry};
use super::stop_tests::{BYTES, PAGES, rack};
use super::*;
use crate::limits::MEMORIES_LINGER;
use crate::memory::GuestMemory;
use crate::receiver::apply::tests::head;
use crate::stats::Totals;

const SIMILAR: Greeting = Greeting { asks: false, similar: true };

/// A content that does not compress.
fn page(number: u32) -> [u8; PAGE_SIZE] {
    let mut state = u64::from(number) + 1;
    std::array::from_fn(|_| {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (state >> 56) as u8
    })
}

/// A VM that has moved before: its memory at both hosts, and what the source noted of it.
struct Before {
    racks: [Arc<Rack>; 2],
    memories: [Arc<GuestMemory>; 2],
    holder: Holder,
}

impl Before {
    fn new() -> Self {
        let racks = [rack(11), rack(1)];
        let memories = ["rackferry-left", "rackferry-moved"]
            .map(|name| Arc::new(GuestMemory::create(name, BYTES, None).unwrap()));
        let pages: Vec<_> = (0..PAGES).map(page).collect();
        memories.iter().for_each(|memory| memory.write_pages(0, &pages).unwrap());
        let [source, target] = &racks;
        let digests: Vec<_> =
            pages.iter().map(|page| source.hasher.digest(page)).zip(0..).collect();
        target.store.insert(target.store.add_memory(memories[1].clone()), DomainId::SITE, &digests);
        let holder = Holder { host: target.own_host, session: 99 };
        let vm = source.bases.begin(memories[0].clone(), holder);
        let features: Vec<_> = pages.iter().map(Features::of).collect();
        source.bases.note(vm, features.iter().zip(digests.iter().map(|(is, at)| (*at, *is))));
        source.bases.end(vm, true);
        Self { racks, memories, holder }
    }

    /// Pages that would be sent as changes of this VM's.
    fn found(&self) -> usize {
        let features: Vec<_> = (0..PAGES).map(|number| Features::of(&page(number))).collect();
        let found = self.racks[0].bases.find(self.holder.host, &features);
        found.iter().flatten().filter(|found| found.holder == self.holder).count()
    }

    /// The next VM moves, whose pages are these. They arrive whole.
    async fn followed_by(&self, pages: &[[u8; PAGE_SIZE]]) -> Totals {
        let mut bytes = Vec::new();
        let mut writer = StreamWriter::new();
        writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut bytes);
        writer.ram_start(&head(BYTES), &mut bytes).unwrap();
        for (number, content) in pages.iter().enumerate() {
            writer.page(0, number as u32, content, &mut bytes).unwrap();
        }
        writer.ram_end(&mut bytes).unwrap();
        let [source, target] = &self.racks;
        let (totals, read) = carry(source.clone(), target, bytes, SIMILAR).await;
        let differ = read.iter().zip(pages).position(|(got, sent)| got != sent);
        assert_eq!(differ, None, "the first page that differs");
        totals
    }
}

/// Each page of the VM before with some words changed, at other addresses.
fn relocated(words: usize) -> Vec<[u8; PAGE_SIZE]> {
    let pages = (0..PAGES).map(|number| {
        let mut page = page((number + 100) % PAGES);
        for word in 0..words {
            page[word * 40..][..8].copy_from_slice(&u64::from(number).to_le_bytes());
        }
        page
    });
    pages.collect()
}

#[tokio::test]
async fn of_pages_that_resemble_those_of_the_vm_before_little_crosses() {
    let totals = Before::new().followed_by(&relocated(10)).await;
    assert!(totals.similar_bytes > BYTES * 95 / 100, "{totals:?}");
    assert!(totals.wire_bytes < BYTES / 5, "{totals:?}");
    assert_eq!(totals.supplied_bytes, 0);
    assert!((BYTES..BYTES * 101 / 100).contains(&totals.stock_bytes()), "{totals:?}");
    let saved = totals.deduplication_bytes() + totals.compression_bytes;
    assert!(saved.abs_diff(totals.stock_bytes() - totals.wire_bytes) < BYTES / 50, "{totals:?}");
    assert!(totals.compression_bytes < BYTES / 20, "{totals:?}");
}

#[tokio::test]
async fn what_the_vm_before_has_overwritten_at_its_new_host_is_supplied() {
    let before = Before::new();
    (0..50).for_each(|page| before.memories[1].write_page(page, &[1; PAGE_SIZE]).unwrap());
    let totals = before.followed_by(&relocated(10)).await;
    assert!((1..=50).contains(&(totals.supplied_bytes / PAGE_SIZE as u64)), "{totals:?}");
}

#[tokio::test]
async fn what_has_changed_here_since_is_no_base() {
    let before = Before::new();
    (0..PAGES).for_each(|at| before.memories[0].write_page(at.into(), &page(at + 1)).unwrap());
    let totals = before.followed_by(&relocated(10)).await;
    assert_eq!((totals.similar_bytes, totals.supplied_bytes), (0, 0), "{totals:?}");
}

#[tokio::test]
async fn a_vm_that_is_gone_from_its_new_host_is_not_used_for_long() {
    let before = Before::new();
    (0..PAGES)
        .for_each(|page| before.memories[1].write_page(page.into(), &[1; PAGE_SIZE]).unwrap());
    assert_eq!(before.found(), PAGES as usize);
    before.followed_by(&relocated(10)).await;
    assert_eq!(before.found(), 0);
}

#[tokio::test(start_paused = true)]
async fn memory_of_vms_that_have_moved_is_let_go_once_no_vm_moves() {
    let before = Before::new();
    let [source, _] = &before.racks;
    let features = [Features::of(&page(7))];
    let is_found = |host| source.bases.find(host, &features)[0].is_some();
    let next = source.bases.begin(before.memories[0].clone(), before.holder);
    tokio::time::sleep(MEMORIES_LINGER).await;
    source.bases.let_go(false);
    assert!(is_found(before.holder.host) && !is_found(before.holder.host + 1));
    source.bases.end(next, false);
    source.bases.let_go(false);
    assert!(is_found(before.holder.host));
    tokio::time::sleep(MEMORIES_LINGER).await;
    source.bases.let_go(false);
    assert!(!is_found(before.holder.host));
    assert_eq!(Arc::strong_count(&before.memories[0]), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Whatever both VMs have in common, also with themselves, and whatever has changed since at
    /// either host.
    #[test]
    fn memory_arrives_whole(
        pages in prop::collection::vec((0u32..40, 0usize..100), PAGES as usize),
        changed in prop::collection::vec((0usize..2, 0u64..40), 0..30),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let before = Before::new();
            for (host, page) in changed {
                before.memories[host].write_page(page, &[1; PAGE_SIZE]).unwrap();
            }
            let similar = pages.into_iter().map(|(of, words)| {
                let mut page = page(of);
                page[..words * 40].fill(words as u8);
                page
            });
            before.followed_by(&similar.collect::<Vec<_>>()).await;
        });
    }
}
