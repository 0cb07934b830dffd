//! Output to QEMU and its order.

use std::sync::atomic::Ordering::Relaxed;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rackferry_dedup_index::{DomainKey, Page};
use rackferry_migrator_protocol::frame::{BatchHead, Codec, Digests, FETCH_PRESENT};
use tokio::net::UnixStream;

use rackferry_migrator_protocol::session::ladder::Rung;

use super::*;
use crate::compress::compress;
use crate::memory::GuestMemory;
use crate::rack::Fetched;
use crate::rack::images::{BlockReader, DigestFile, StoredImage};
use crate::receiver::fetch::Fetches;
use crate::receiver::wanted::LOAD_RETRY;

const BYTES: u64 = 1 << 20;

/// The head of ram's START section with one block.
pub(crate) fn head(bytes: u64) -> Vec<u8> {
    let mut head = vec![1, 0, 0, 0, 1, 3];
    head.extend_from_slice(b"ram\0\0\0\0\0\0\0\x04");
    head.extend_from_slice(&(bytes | 4).to_be_bytes());
    head.extend_from_slice(b"\x06pc.ram");
    head.extend_from_slice(&bytes.to_be_bytes());
    head
}

pub(crate) async fn take(applier: &mut Applier, frame: FromSource) -> Option<FromSource> {
    let mut payload = Vec::new();
    let kind = frame.encode(&mut payload);
    applier.frame(kind, &payload, &mut Contents::default()).await.unwrap()
}

/// An applier that has got all of memory, what it said then, and QEMU's end of its socket.
async fn received() -> (Applier, Option<FromSource>, UnixStream) {
    let (mut applier, qemu) = receiving().await;
    let event = take(&mut applier, FromSource::RamEnd).await;
    (applier, event, qemu)
}

/// An applier before the first page, and QEMU's end of its socket.
async fn receiving() -> (Applier, UnixStream) {
    let rack = Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
    let rack = Arc::new(rack.with_images(1 << 20));
    let memory = Arc::new(GuestMemory::create("rackferry-test", BYTES, None).unwrap());
    let id = rack.store.add_memory(memory.clone());
    let placed = Placed { memory, id };
    let mut applier = Applier::new(1, Some(placed), rack, Arc::default());
    let (qemu, ours) = UnixStream::pair().unwrap();
    applier.qemu = Some(ours.into_split().1);
    let start = b"QEVM\0\0\0\x03\x07\0\0\0\x03q35".to_vec();
    take(&mut applier, FromSource::Stream { boundary: true, bytes: start }).await;
    take(&mut applier, FromSource::RamStart(head(BYTES))).await;
    (applier, qemu)
}

/// ram's END section.
fn has_end(bytes: &[u8]) -> bool {
    bytes.windows(5).any(|bytes| bytes == [3, 0, 0, 0, 1])
}

/// All that is there, at least a byte.
async fn read_by(qemu: &mut UnixStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    qemu.readable().await.unwrap();
    while let Ok(count) = qemu.try_read_buf(&mut bytes) {
        assert!(count > 0, "the socket is open");
    }
    bytes
}

#[tokio::test]
async fn memory_ends_for_qemu_when_it_is_told_so() {
    let (mut applier, event, mut qemu) = received().await;
    assert_eq!(event, Some(FromSource::RamEnd));
    let wanted = vec![Digest::default()];
    let late = Fetched { wanted, states: vec![FETCH_PRESENT], pages: vec![1; PAGE_SIZE] };
    applier.fetched(&late).await.unwrap();
    let before = read_by(&mut qemu).await;
    assert!(!has_end(&before), "{before:?}");
    applier.flush().await.unwrap();
    let after = read_by(&mut qemu).await;
    assert!(has_end(&after), "{after:?}");
    take(&mut applier, FromSource::Stream { boundary: true, bytes: vec![7; 9] }).await;
    assert_eq!(read_by(&mut qemu).await, [7; 9], "devices follow at once");
}

#[tokio::test]
async fn nothing_is_written_after_the_end_of_memory() {
    let (mut applier, ..) = received().await;
    let first = PageId { block: 0, page: 5 };
    assert!(matches!(applier.placer.pages(first, &[[7; PAGE_SIZE]]), Err(PlaceError::Ended)));
    assert!(matches!(applier.placer.zeros(first, 1), Err(PlaceError::Ended)));
}

/// Sources of earlier versions send what differs from what the target has.
#[tokio::test]
async fn a_delta_makes_a_whole_page() {
    let (first, second) = ([7; PAGE_SIZE], [9; PAGE_SIZE]);
    let delta = [7 ^ 9; PAGE_SIZE];
    let (mut applier, _qemu) = receiving().await;
    for (seq, add, page, data) in [
        (0, BatchHead::raw as fn(&mut BatchHead, u16, u32), first, first),
        (1, BatchHead::delta, second, delta),
    ] {
        let (mut head, mut payload, mut packed) = (BatchHead::default(), Vec::new(), Vec::new());
        add(&mut head, 0, 5);
        compress([&data].into_iter(), Rung::Zstd1, &mut packed).unwrap();
        let hasher = &applier.rack.hasher;
        let root = Digests::Root(hasher.digest_of_digests(&[hasher.digest(&page)]));
        head.encode(seq, Codec::Zstd, root, packed.len(), &mut payload);
        payload.extend_from_slice(&packed);
        applier.frame(Kind::Batch, &payload, &mut Contents::default()).await.unwrap();
        let mut there = [0; PAGE_SIZE];
        applier.placer.read(PageId { block: 0, page: 5 }, &mut there).unwrap();
        assert!(there == page, "batch {seq}");
    }
}

/// A batch that changes the byte that fills page 5.
async fn change(applier: &mut Applier, from: u8, to: u8) {
    let [base, whole] = [from, to].map(|byte| applier.rack.hasher.digest(&[byte; PAGE_SIZE]));
    let (mut head, mut payload, mut packed) = (BatchHead::default(), Vec::new(), Vec::new());
    assert!(head.similar(0, 5, whole, (base, Holder { host: 1, session: 1 })));
    compress([&[from ^ to; PAGE_SIZE]].into_iter(), Rung::Zstd1, &mut packed).unwrap();
    head.encode(applier.next_seq, Codec::Zstd, Digests::None, packed.len(), &mut payload);
    payload.extend_from_slice(&packed);
    applier.frame(Kind::Batch, &payload, &mut Contents::default()).await.unwrap();
}

#[tokio::test]
async fn one_missing_base_is_asked_for_and_resolves_all_later_deltas() {
    for versions in [[1, 2, 3, 4], [1, 1, 2, 3], [1, 2, 1, 3]] {
        let (mut applier, _qemu) = receiving().await;
        for pair in versions.windows(2) {
            change(&mut applier, pair[0], pair[1]).await;
        }
        assert_eq!(applier.lost.len(), 1, "{versions:?}");
        let wanted = vec![applier.rack.hasher.digest(&[1; PAGE_SIZE])];
        let base = Fetched { wanted, states: vec![FETCH_PRESENT], pages: vec![1; PAGE_SIZE] };
        applier.fetched(&base).await.unwrap();
        applier.all_resolved().unwrap();
        let mut there = [0; PAGE_SIZE];
        applier.placer.read(PageId { block: 0, page: 5 }, &mut there).unwrap();
        assert!(there == [versions[3]; PAGE_SIZE], "{versions:?}");
    }
}

/// The source supplies none of these unasked, even to a stopped VM.
#[tokio::test]
async fn deltas_that_make_each_others_bases_ask_for_one_at_once() {
    for [a, b] in [[1_u8, 1], [1, 2]] {
        let (mut applier, _qemu) = receiving().await;
        let digests = [a, b].map(|byte| applier.rack.hasher.digest(&[byte; PAGE_SIZE]));
        let (mut head, mut payload) = (BatchHead::default(), Vec::new());
        let own = Holder { host: 1, session: 1 };
        assert!(head.similar(0, 5, digests[1], (digests[0], own)));
        assert!(head.similar(0, 6, digests[0], (digests[1], own)));
        head.encode(0, Codec::Plain, Digests::None, 2 * PAGE_SIZE, &mut payload);
        payload.extend_from_slice(&[a ^ b; 2 * PAGE_SIZE]);
        applier.frame(Kind::ChainedBatch, &payload, &mut Contents::default()).await.unwrap();
        assert_eq!(applier.lost.len(), 1, "{a} and {b}");
    }
}

/// A batch without contents.
async fn batch_in(interval: u32, applier: &mut Applier, fill: impl FnOnce(&mut BatchHead)) {
    take(applier, FromSource::Interval(interval)).await;
    let (mut head, mut payload) = (BatchHead::default(), Vec::new());
    fill(&mut head);
    head.encode(applier.next_seq, Codec::Plain, Digests::None, 0, &mut payload);
    applier.frame(Kind::Batch, &payload, &mut Contents::default()).await.unwrap();
}

#[tokio::test]
async fn a_late_reference_keeps_the_interval_of_its_batch() {
    let (mut slow, _qemu) = receiving().await;
    slow.placer.junction = Some(Arc::default());
    let mut other = slow.placer.for_pipeline().unwrap();
    let (digest, holder) =
        (slow.rack.hasher.digest(&[2; PAGE_SIZE]), Holder { host: 2, session: 9 });
    batch_in(2, &mut slow, |head| {
        (0..3).for_each(|page| assert!(head.reference(0, page, digest, holder)));
    })
    .await;
    batch_in(4, &mut slow, |head| head.zero(0, 9)).await;
    let id = |page| PageId { block: 0, page };
    other.interval = 1;
    other.pages(id(0), &[[1; PAGE_SIZE]]).unwrap();
    other.interval = 3;
    other.zeros(id(1), 1).unwrap();
    other.pages(id(2), &[[3; PAGE_SIZE]; 2]).unwrap();

    let (wanted, states) = (vec![digest], vec![FETCH_PRESENT]);
    slow.fetched(&Fetched { wanted, states, pages: vec![2; PAGE_SIZE] }).await.unwrap();
    slow.all_resolved().unwrap();
    batch_in(4, &mut slow, |head| head.zero(0, 3)).await;
    for (page, fill) in (0..).zip([2, 0, 3, 0]) {
        let mut there = [9; PAGE_SIZE];
        other.read(id(page), &mut there).unwrap();
        assert!(there == [fill; PAGE_SIZE], "page {page} has {}", there[0]);
    }
}

/// Its number fills each block. It notes the blocks of each read.
#[derive(Default)]
struct Numbered(Mutex<Vec<usize>>);

impl BlockReader for Numbered {
    fn read(&self, numbers: Vec<u32>, _: Vec<Page>) -> BoxFuture<'_, std::io::Result<Vec<Page>>> {
        self.0.lock().push(numbers.len());
        let blocks = Vec::from_iter(numbers.iter().map(|number| [*number as u8; PAGE_SIZE]));
        Box::pin(std::future::ready(Ok(blocks)))
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_takes_one_read_of_an_image_and_the_source_supplies_what_has_changed() {
    let (mut applier, _qemu) = receiving().await;
    let rack = applier.rack.clone();
    let disk = Arc::<Numbered>::default();
    let file = DigestFile(tempfile::tempfile().unwrap());
    let image = StoredImage::new(rack.clone(), file.into(), disk.clone());
    // The last block is not what it was.
    let bytes = (0..100).chain([255]);
    let digests = Vec::from_iter(bytes.map(|byte| rack.hasher.digest(&[byte; PAGE_SIZE])));
    let prints = Vec::from_iter((0..).zip(rack.hasher.fingerprints(&digests)));
    image.add(DomainId::SITE, &prints).unwrap();
    let neighbour = Holder { host: 2, session: 9 };
    batch_in(0, &mut applier, |head| {
        for (page, digest) in (0..).zip(&digests) {
            assert!(head.reference(0, page, *digest, neighbour));
        }
    })
    .await;
    batch_in(0, &mut applier, |head| head.zero(0, 7)).await;
    assert_eq!(applier.wanted.hosts(), [1], "the neighbour is not asked");

    let mut fetches = Fetches::new(rack.clone(), Arc::default());
    applier.inbox.filled().await;
    assert!(applier.look(&mut fetches).await.unwrap().is_empty());
    for (page, fill) in [(6, 6), (7, 0), (99, 99), (100, 0)] {
        let mut there = [1; PAGE_SIZE];
        applier.placer.read(PageId { block: 0, page }, &mut there).unwrap();
        assert!(there == [fill; PAGE_SIZE], "page {page} has {}", there[0]);
    }
    assert_eq!(applier.counters.local_bytes.load(Relaxed), 100 * PAGE_SIZE as u64);
    sleep(LOAD_RETRY).await;
    let lost = applier.look(&mut fetches).await.unwrap();
    assert_eq!(Vec::from_iter(lost.iter().map(|lost| lost.index)), [100]);
    assert_eq!(*disk.0.lock(), [101]);
}

#[test]
fn the_newest_records_of_pipelines_precede_the_end_of_memory() {
    let mut main = Placer::new(None);
    main.junction = Some(Arc::default());
    main.ram_start(&head(BYTES)).unwrap();
    let (mut pipeline, id) = (main.for_pipeline().unwrap(), PageId { block: 0, page: 5 });
    for interval in [2_u8, 1] {
        pipeline.interval = interval.into();
        pipeline.pages(id, &[[interval; PAGE_SIZE]]).unwrap();
    }
    main.ram_end().unwrap();
    let find = |fill: u8| main.out.windows(PAGE_SIZE).position(|it| it == [fill; PAGE_SIZE]);
    assert_eq!(find(1), None);
    assert!(has_end(&main.out[find(2).unwrap()..]));
    assert!(matches!(pipeline.zeros(id, 1), Err(PlaceError::Ended)));
}
