//! Batches of every rung, from their packing to their unpacking.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use rackferry_dedup_index::Page;
use rackferry_migrator_protocol::frame::BatchView;
use rackferry_migrator_protocol::stream::StreamWriter;
use rackferry_model::{Compress, MoveOptions};
use tokio::sync::mpsc;

use super::*;
use crate::compress::{Packers, Unpackers};
use crate::rack::Rack;
use crate::receiver::apply::ReceiveError;
use crate::receiver::apply::tests::head;
use crate::receiver::unpack::Contents;
use crate::sender::pump::Feeder;
use crate::sender::stop_tests::{BYTES, PAGES, SESSION, connection, rack, receive};
use crate::sender::{Heard, Route, Sender};

fn noise(seed: u32) -> Page {
    let mut page = [0; PAGE_SIZE];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut page);
    page
}

/// Its second half is zeros. Every third page is noise instead.
fn page(seed: u32) -> Page {
    let mut page = noise(seed);
    if !seed.is_multiple_of(3) {
        page[PAGE_SIZE / 2..].fill(0);
    }
    page
}

/// Both ends of a connection.
struct Ends {
    rack: Arc<Rack>,
    packers: Packers,
    unpackers: Unpackers,
    contents: Contents,
    is_direct: bool,
}

impl Ends {
    fn new() -> Self {
        let (packers, unpackers, contents) = Default::default();
        Self { rack: rack(1), packers, unpackers, contents, is_direct: false }
    }

    async fn pack(&mut self, pages: &[Page], packing: Packing) -> Vec<u8> {
        let feeder = Feeder::new(Arc::default(), None, Arc::default());
        let piece = feeder.unclaimed(|bytes| {
            bytes.extend_from_slice(pages.as_flattened());
            Ok::<_, ()>(Vec::new())
        });
        let (buf, hasher) = (piece.await.unwrap().buf, &self.rack.hasher);
        let mut batch = Batch::default();
        for (at, page) in (0..).zip(pages) {
            batch.content((0, at), (at * PAGE_SIZE as u32, Some(hasher.digest(page))), false);
        }
        let method = match packing.rung() {
            Some(rung) => Some(Method::of(rung, &mut self.packers, 0).await),
            None => None,
        };
        batch.pack(&buf, Some(hasher), (packing, method), self.is_direct).unwrap();
        batch.payload(&buf).concat()
    }

    async fn unpack(&mut self, payload: &[u8]) -> Result<Vec<Page>, ReceiveError> {
        let (view, counters) = (BatchView::decode(payload)?, Default::default());
        let mut stream = self.unpackers.turn(view.codec).await;
        self.contents.prepare(&view, stream.as_deref_mut(), &self.rack.hasher, &counters);
        self.contents.unpack(&view, &self.rack.hasher, &counters)?;
        Ok(self.contents.split(&view).0.to_vec())
    }
}

fn packings() -> impl Strategy<Value = Packing> {
    let packing = |(rung, is_forced)| match rung {
        Rung::Raw => Packing::Off,
        _ if is_forced => Packing::Always(rung),
        _ => Packing::Worthwhile(rung),
    };
    (select(Rung::ALL.to_vec()), any::<bool>()).prop_map(packing)
}

fn run<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn pages_come_back_however_the_rungs_change(
        batches in vec((packings(), vec(0..40_u32, 1..12)), 1..12),
    ) {
        run(async {
            let mut ends = Ends::new();
            for (packing, seeds) in batches {
                let pages = Vec::from_iter(seeds.into_iter().map(page));
                let payload = ends.pack(&pages, packing).await;
                assert!(ends.unpack(&payload).await.unwrap() == pages, "{packing:?}");
            }
        });
    }

    #[test]
    fn damaged_data_is_an_error_or_changes_nothing(packing in packings(), at: Index, by in 1_u8..) {
        run(async {
            let (mut ends, pages) = (Ends::new(), [1, 3, 2, 1].map(page));
            let mut payload = ends.pack(&pages, packing).await;
            let data = BatchView::decode(&payload).unwrap().data.len();
            // The first bytes of compressed data decide most.
            let at = payload.len() - data + at.index(if by < 128 { 32 } else { data });
            payload[at] ^= by;
            assert!(ends.unpack(&payload).await.ok().is_none_or(|got| got == pages));
        });
    }
}

#[tokio::test]
async fn a_change_that_looks_like_noise_is_sent_although_the_batch_has_given_it_away() {
    let (mut ends, mut batch) = (Ends::new(), Batch::default());
    let feeder = Feeder::new(Arc::default(), None, Arc::default());
    let buf = feeder.unclaimed(|_| Ok::<_, ()>(Vec::new())).await.unwrap().buf;
    let (changes, digest) = ([noise(3), noise(6), page(1)], Digest([1; Digest::LEN]));
    for (at, change) in (0..).zip(&changes) {
        let base = (digest, Holder { host: 1, session: SESSION });
        assert!(batch.change((0, at), (0, digest), base, change));
    }
    batch.pack(&buf, None, (Packing::Always(Rung::Lz4), Some(Method::Lz4)), false).unwrap();
    assert!(batch.kept(&buf).1.is_some());
    let payload = batch.payload(&buf).concat();
    ends.unpack(&payload).await.unwrap();
    assert!(ends.contents.split(&BatchView::decode(&payload).unwrap()).1 == changes);
}

#[tokio::test]
async fn a_reused_batch_sends_only_its_own_pages_wherever_they_lie_in_the_buffer() {
    let (mut ends, mut batch) = (Ends::new(), Batch::default());
    let pages = Vec::from_iter((0..9).map(page));
    let feeder = Feeder::new(Arc::default(), None, Arc::default());
    let piece = feeder.unclaimed(|bytes| {
        bytes.extend_from_slice(pages.as_flattened());
        Ok::<_, ()>(Vec::new())
    });
    let buf = piece.await.unwrap().buf;
    let choices: [&[u32]; 4] = [&[0, 1, 2, 3, 4, 7, 8], &[1, 2], &[5, 4, 4], &[6]];
    for rung in [Rung::Lz4, Rung::Raw, Rung::Zstd1, Rung::Lz4, Rung::Zstd3, Rung::Lz4] {
        for chosen in choices {
            batch.clear();
            for (number, at) in (0..).zip(chosen) {
                batch.content((0, number), (at * PAGE_SIZE as u32, None), false);
            }
            let how = match rung {
                Rung::Raw => (Packing::Off, None),
                _ => (Packing::Always(rung), Some(Method::of(rung, &mut ends.packers, 0).await)),
            };
            batch.pack(&buf, None, how, false).unwrap();
            let arrived = ends.unpack(&batch.payload(&buf).concat()).await.unwrap();
            assert!(arrived == Vec::from_iter(chosen.iter().copied().map(page)), "{rung:?}");
        }
    }
}

#[tokio::test]
async fn each_rung_has_its_codec_and_only_low_ones_carry_digests() {
    let mut ends = Ends { is_direct: true, ..Ends::new() };
    let pages = Vec::from_iter((0..MAX_BATCH_PAGES as u32).map(page));
    for (rung, codec, has_digests) in [
        (Rung::Lz4, Codec::Lz4, true),
        (Rung::Zstd1, Codec::Zstd, true),
        (Rung::Zstd2, Codec::Zstd, false),
        (Rung::Zstd3, Codec::Stream(0), false),
        (Rung::Zstd9, Codec::Stream(4), false),
    ] {
        let payload = ends.pack(&pages, Packing::Worthwhile(rung)).await;
        let view = BatchView::decode(&payload).unwrap();
        assert_eq!((view.codec, view.raw_digests().is_some()), (codec, has_digests));
        assert!((84..=86).contains(&view.noise.pages()), "{}", view.noise.pages());
        assert!(ends.unpack(&payload).await.unwrap() == pages, "{rung:?}");
    }
    let payload = ends.pack(&[0, 1].map(noise), Packing::Worthwhile(Rung::Zstd9)).await;
    assert_eq!(BatchView::decode(&payload).unwrap().codec, Codec::Plain);
}

#[tokio::test]
async fn a_stream_remembers_earlier_batches_of_its_own_connection_only() {
    let (pages, packing) = ([1, 2, 4, 5].map(page), Packing::Worthwhile(Rung::Zstd3));
    let mut ends = Ends::new();
    let first = ends.pack(&pages, packing).await;
    ends.pack(&pages, Packing::Worthwhile(Rung::Zstd9)).await;
    let again = ends.pack(&pages, packing).await;
    assert!(first.len() > 2 * PAGE_SIZE && again.len() < 200, "{}", again.len());
    assert!(Ends::new().pack(&pages, packing).await == first);
    assert!(ends.unpack(&again).await.is_err(), "the batch before it is missing");
}

#[tokio::test(start_paused = true)]
async fn a_further_stream_is_taken_only_for_an_idle_core() {
    let (mut packers, mut taken) = (Packers::default(), Vec::new());
    let mut takes = async |idle| {
        let turn = tokio::time::timeout(Duration::from_secs(1), packers.turn(Rung::Zstd9, idle));
        turn.await.map(|turn| taken.push(turn.unwrap())).is_ok()
    };
    for (idle, is_taken) in [(0, true), (0, false), (1, true), (9, true), (9, true), (9, false)] {
        assert_eq!(takes(idle).await, is_taken, "{idle}");
    }
    taken.remove(2);
    let method = Method::of(Rung::Zstd9, &mut packers, 0).await;
    let codec = method.pack(std::iter::once(&page(1)[..]), &mut Output::default()).unwrap();
    assert_eq!(codec, Codec::Stream(6));
}

#[tokio::test]
async fn data_that_holds_more_or_less_than_its_head_says_is_refused() {
    for rung in [Rung::Lz4, Rung::Zstd1, Rung::Zstd3] {
        for (held, said) in [(3, 2), (2, 3), (5000, 1)] {
            let (mut ends, mut data, mut payload) = (Ends::new(), Output::default(), Vec::new());
            let method = Method::of(rung, &mut ends.packers, 0).await;
            let parts = std::iter::repeat_n(&[7_u8; PAGE_SIZE][..], held);
            let codec = method.pack(parts, &mut data).unwrap();
            let mut head = BatchHead::default();
            (0..said).for_each(|page| head.raw(0, page));
            head.encode(9, codec, Digests::None, data.bytes().len(), &mut payload);
            payload.extend_from_slice(data.bytes());
            let error = ends.unpack(&payload).await.map(drop).unwrap_err().to_string();
            assert!(error.starts_with("batch 9 cannot be unpacked"), "{error}");
        }
    }
}

/// Moves a VM to a target of this version. Returns the codec and the noise of each batch.
async fn sent_to(version: Option<usize>) -> Vec<(Codec, usize)> {
    let pages = Vec::from_iter((0..PAGES).map(page));
    let (mut stream, mut qemu) = (Vec::new(), StreamWriter::new());
    qemu.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut stream);
    qemu.ram_start(&head(BYTES), &mut stream).unwrap();
    (0..).zip(&pages).for_each(|(at, page)| qemu.page(0, at, page, &mut stream).unwrap());
    qemu.ram_end(&mut stream).unwrap();

    // The source's frames pass through this function.
    let ((_open, mut near), (mut watched, _also_open)) = connection().await;
    let ((answers, mut onward), far) = connection().await;
    near.version = version;
    let (receiving, memory) = receive(&rack(1), far);
    let options = MoveOptions { compress: Compress::Always, ..MoveOptions::default() };
    let holder = Holder { host: 1, session: SESSION };
    let route = Route::new(rack(11), Arc::default(), &options, None, 5, holder);
    let (heard, _heard) = mpsc::channel::<Heard>(8);
    let (sender, pieces) = Sender::start((answers, near), route, heard);
    tokio::spawn(sender.pump(io::Cursor::new(stream)).run(pieces));
    let (mut seen, mut payload, mut kind) = (Vec::new(), Vec::new(), Kind::Hello);
    while kind != Kind::RamEnd {
        kind = watched.next(&mut payload).await.unwrap();
        if kind == Kind::Batch {
            let view = BatchView::decode(&payload).unwrap();
            seen.push((view.codec, view.noise.pages()));
        }
        onward.send(kind, &[&payload]).await.unwrap();
    }
    receiving.await.unwrap();
    let mut read = vec![[0; PAGE_SIZE]; pages.len()];
    memory.read_present(0, read.as_flattened_mut()).unwrap();
    assert!(read == pages, "other pages have arrived");
    seen
}

#[tokio::test]
async fn an_older_target_gets_only_zstd_frames() {
    for version in [None, Some(8)] {
        let seen = sent_to(version).await;
        let is_known = |it: &(Codec, usize)| matches!(it, (Codec::Zstd | Codec::Plain, 0));
        assert!(seen[0].0 == Codec::Zstd && seen.iter().all(is_known), "{seen:?}");
    }
    let seen = sent_to(Some(9)).await;
    assert!(matches!(seen[0], (Codec::Stream(_), 1..)), "{seen:?}");
}
