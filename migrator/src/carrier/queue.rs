//! The bytes between the two QEMUs. A paused guest waits for all of them, and QEMU does not count
//! them.

use std::collections::VecDeque;
use std::time::Duration;

use rackferry_migrator_protocol::carried::{PIECE_BYTES, QUEUE_BYTES, QUEUE_PIECES};
use rackferry_migrator_protocol::stream::MAX_LOOKAHEAD;
use tokio::time::Instant;

/// What the queue adds to two round trips.
const DELAY: Duration = Duration::from_millis(20);
const MIN_BYTES: usize = 96 << 10;
/// Reading, sending and delivering overlap.
const PIECES: usize = 3;
/// What the queue holds on a free link, in place of [`DELAY`]: its pieces are to stay in the
/// caches.
const BYPASS_BYTES: usize = 1536 << 10;

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Each with its bytes, those of the queue that it ended, and when it was read.
    pieces: VecDeque<(usize, usize, Instant)>,
    bytes: usize,
    pub delivered: u64,
    pub delivered_bytes: u64,
    /// Bytes of QEMU per second.
    pub rate: f64,
    round_trip: Option<Duration>,
    last_delivery: Option<Instant>,
    /// When a piece last had a write of the guest to its disk.
    pub guest_wrote: Option<Instant>,
}

impl Queue {
    /// The size of the next read, if one may begin. The queue may have `allowed` bytes, however
    /// long they take.
    pub fn room(&self, allowed: usize) -> Option<usize> {
        let delay = DELAY + 2 * self.round_trip.unwrap_or_default();
        self.room_within(allowed.max((self.rate * delay.as_secs_f64()) as usize))
    }

    /// The size of the next read for pages that bypass deduplication, with at most `window` bytes.
    pub fn room_to_bypass(&self, window: usize) -> Option<usize> {
        let on_link = 2.0 * self.rate * self.round_trip.unwrap_or_default().as_secs_f64();
        self.room_within(window.min(BYPASS_BYTES + on_link as usize))
    }

    fn room_within(&self, limit: usize) -> Option<usize> {
        let limit = limit.clamp(MIN_BYTES, QUEUE_BYTES);
        (self.bytes < limit && self.pieces.len() < QUEUE_PIECES)
            .then(|| (limit / PIECES).min(PIECE_BYTES - MAX_LOOKAHEAD))
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// For how long the oldest piece has been the next to be delivered.
    pub fn standstill(&self, now: Instant) -> Duration {
        let Some(&(_, _, read)) = self.pieces.front() else { return Duration::ZERO };
        now - self.last_delivery.map_or(read, |last| last.max(read))
    }

    pub fn push(&mut self, bytes: usize, now: Instant) {
        self.bytes += bytes;
        self.pieces.push_back((bytes, self.bytes, now));
    }

    /// So many pieces have reached the target's QEMU since the start.
    pub fn deliver(&mut self, count: u64, now: Instant) {
        while let Some((bytes, queued, read)) = self.pieces.pop_front_if(|_| self.delivered < count)
        {
            let took = (now - read).max(Duration::from_micros(100));
            self.round_trip = Some(self.round_trip.map_or(took, |least| least.min(took)));
            self.rate += (queued as f64 / took.as_secs_f64() - self.rate) / 4.0;
            self.bytes -= bytes;
            self.delivered += 1;
            self.delivered_bytes += bytes as u64;
            self.last_delivery = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes per second and the last delay, over a link with this rate and round trip.
    fn over(rate: f64, round_trip: Duration) -> (f64, Duration) {
        let (mut queue, start) = (Queue::default(), Instant::now());
        let (mut now, mut free, mut arrivals) = (start, start, VecDeque::new());
        let (mut sent, mut delay) = (0, Duration::ZERO);
        while now - start < Duration::from_secs(20) {
            while let Some(bytes) = queue.room(0) {
                queue.push(bytes, now);
                free = free.max(now) + Duration::from_secs_f64(bytes as f64 / rate);
                arrivals.push_back(free + round_trip);
                (sent, delay) = (sent + bytes, free - now);
            }
            now = arrivals.pop_front().expect("a piece is under way");
            queue.deliver(queue.delivered + 1, now);
        }
        (sent as f64 / 20.0, delay)
    }

    #[test]
    fn it_fills_the_link_and_stays_short() {
        for (rate, ms) in [(2.5e6, 1), (125e6, 1), (125e6, 20), (1.25e9, 1)] {
            let (got, delay) = over(rate, Duration::from_millis(ms));
            assert!(got > rate * 0.95 && delay.as_millis() < 80, "{rate}, {ms}: {got}, {delay:?}");
        }
    }
}
