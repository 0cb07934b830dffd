//! What a paused VM waits for, if QEMU stops it as soon as its socket has taken the first pass.
//! The pump and its flow are real, the link is a model. Virtual time.

use futures::future::join_all;
use parking_lot::Mutex;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::Ack;
use rackferry_migrator_protocol::stream::{Item, StreamWriter};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep_until};

use super::*;
use crate::receiver::apply::tests::head;

const SOCKET: usize = 208 << 10;
const REFERENCE: usize = 17;
/// 10 Mbit/s.
const SLOW: f64 = 1.25e6;

/// Pages, in this order.
#[derive(Clone, Copy, Debug)]
struct Guest {
    duplicates: u32,
    unique: u32,
    zeros: u32,
}

const TINY: Guest = Guest { duplicates: 0, unique: 1000, zeros: 0 };

impl Guest {
    fn stream(self) -> Vec<u8> {
        let (mut out, mut writer) = (Vec::new(), StreamWriter::new());
        let filled = self.duplicates + self.unique;
        let pages = filled + self.zeros;
        writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut out);
        writer.ram_start(&head(u64::from(pages) * PAGE_SIZE as u64), &mut out).unwrap();
        (0..filled).for_each(|page| writer.page(0, page, &[7; PAGE_SIZE], &mut out).unwrap());
        (filled..pages).for_each(|page| writer.zero(0, page, &mut out).unwrap());
        writer.ram_end(&mut out).unwrap();
        out
    }

    fn wire_bytes(self, item: &Item) -> Option<usize> {
        let Item::Page { page, .. } = item else { return None };
        Some(if *page < self.duplicates { REFERENCE } else { PAGE_SIZE })
    }
}

struct Link {
    rate: f64,
    round_trip: Duration,
    free_at: Mutex<Instant>,
}

impl Link {
    fn new(rate: f64, round_trip_ms: u64) -> Self {
        let round_trip = Duration::from_millis(round_trip_ms);
        Self { rate, round_trip, free_at: Mutex::new(Instant::now()) }
    }

    /// When these bytes will have left.
    fn take(&self, bytes: usize) -> Instant {
        let mut free_at = self.free_at.lock();
        *free_at = Instant::now().max(*free_at) + Duration::from_secs_f64(bytes as f64 / self.rate);
        *free_at
    }

    /// The bytes that arrive during the pause, and the number of batches.
    async fn moves(&self, guest: Guest, is_bounded: bool) -> (usize, usize) {
        let flow = Arc::<Flow>::default();
        if is_bounded {
            flow.bound_first_pass(300, false);
        }
        let (mut qemu, socket) = tokio::io::duplex(SOCKET);
        let stop = tokio::spawn(async move {
            qemu.write_all(&guest.stream()).await.unwrap();
            Instant::now()
        });
        let (pieces, mut queue) = mpsc::channel(CLAIMED_BATCHES);
        let pump = Pump::new(socket, flow.clone(), None, Arc::default(), Arc::default());
        tokio::spawn(pump.run(pieces));
        let mut batches = Vec::new();
        while let Some(piece) = queue.recv().await {
            let pages = piece.items.iter().filter_map(|item| guest.wire_bytes(item));
            let (seq, bytes) = (batches.len() as u64, pages.clone().sum());
            flow.sent(seq, bytes, (pages.count(), 0), None);
            let left = self.take(bytes);
            batches.push((left, bytes));
            let (flow, acked) = (flow.clone(), left + self.round_trip);
            tokio::spawn(async move {
                sleep_until(acked).await;
                flow.acked(&Ack { received: seq + 1, resolved: vec![seq], waited: None });
            });
            sleep_until(left).await;
        }
        assert!(batches.iter().map(|it| it.1).sum::<usize>() >= guest.unique as usize * PAGE_SIZE);
        let stop = stop.await.unwrap();
        (batches.iter().filter(|it| it.0 > stop).map(|it| it.1).sum(), batches.len())
    }
}

#[tokio::test(start_paused = true)]
async fn little_more_than_qemus_socket_crosses_a_slow_link_in_the_pause() {
    let link = Link::new(SLOW, 1);
    assert!(link.moves(TINY, false).await.0 > 1_000_000, "the test sees no backlog");
    for (guest, most) in [
        (TINY, SOCKET + 200_000),
        (Guest { zeros: 7000, ..TINY }, SOCKET + 150_000),
        (Guest { zeros: 80_000, ..TINY }, 0),
        (Guest { duplicates: 4000, ..TINY }, SOCKET + 450_000),
    ] {
        let (paused, _) = link.moves(guest, true).await;
        assert!(paused <= most, "{paused} bytes of {guest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn vms_that_share_a_link_read_ahead_by_their_shares() {
    let link = Link::new(8.0 * SLOW, 1);
    let all = join_all([TINY; 8].map(|guest| link.moves(guest, true))).await;
    // More than on a link of their own: each round trip includes a batch of every other VM.
    assert!(all.iter().all(|it| it.0 <= SOCKET + 320_000), "{all:?}");
}

#[tokio::test(start_paused = true)]
async fn fast_links_and_duplicates_soon_get_large_batches() {
    let unique = Guest { unique: 8000, ..TINY };
    let duplicates = Guest { duplicates: 8000, unique: 0, zeros: 0 };
    // Whole reads would make 32 batches, and the smallest 1000.
    for (rate, round_trip_ms, guest, most) in [
        (1e9, 1, unique, 64),
        (1e9, 50, unique, 100),
        (SLOW, 1, duplicates, 250),
        (SLOW, 50, duplicates, 100),
    ] {
        let (_, batches) = Link::new(rate, round_trip_ms).moves(guest, true).await;
        assert!(batches <= most, "{batches} at {rate} B/s and {round_trip_ms} ms");
    }
}
