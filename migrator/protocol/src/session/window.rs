//! Flow control: the bytes of one session that may be in flight on the core link.
//!
//! QEMU judges whether a VM can be stopped by the rate at which it gets rid of bytes; a long queue
//! behind it makes that a lie (a bottomless one turned a 300 ms limit into 5.4 s). So the queue is
//! kept at about [`DELAY_GOAL_US`] of what the link really carries for this session: the window
//! grows while batches arrive sooner than that and shrinks when they arrive later.
//!
//! The delay of a long link is no queue. So what such a link itself holds, its rate times its
//! round trip, is added to the window (decision 173).

use std::collections::VecDeque;
use std::time::Duration;

/// Smallest window: two small batches, so that the pipeline never runs dry.
pub const MIN_BYTES: usize = 128 << 10;

/// The smallest window on a short link, if a paused VM may soon have to wait for all of it.
const NEAR_STOP_BYTES: usize = 32 << 10;

/// Largest window, on a long link too: 25 Gbit/s x 10 ms, and the most a session may hold on the sender's side.
pub const MAX_BYTES: usize = 32 << 20;

/// Wanted time from handing a batch to the socket to its receipt, in microseconds.
pub const DELAY_GOAL_US: u64 = 40_000;

/// A link is long from this round trip on. A shorter one fits well into the goal.
const LONG: Duration = Duration::from_millis(10);

/// Near a VM's stop, a link is long only from this round trip on. A shorter one may have been
/// measured in the queue of a switch, and a paused VM would wait for that queue twice.
const LONG_NEAR_STOP: Duration = Duration::from_millis(30);

/// Bytes after which a measurement weighs about a third.
const FADING_BYTES: f64 = 2e6;

/// Adaptive limit of unreceived bytes.
#[derive(Debug)]
pub struct Window {
    /// The part of the window that may be a queue.
    queue: usize,
    least: usize,
    in_flight: usize,
    rate: f64,
    /// Sums of bytes, and of rates weighted by them; both fade.
    weighted: (f64, f64),
    least_delay_us: Option<u64>,
    /// The round trip in which the connection was made. Batches alone cannot tell a long link from
    /// a slow one.
    connected_us: u64,
    /// For each batch in flight, the bytes that were in flight once it was sent.
    ahead: VecDeque<usize>,
    /// The bytes that a long link has carried in a round trip.
    held: f64,
    /// The bytes of the batch that was received last.
    batch: usize,
    is_near_stop: bool,
}

impl Default for Window {
    fn default() -> Self {
        Self::over(Duration::ZERO)
    }
}

impl Window {
    /// The window of a connection that was made within `round_trip`.
    pub fn over(round_trip: Duration) -> Self {
        Self {
            queue: 1 << 20,
            least: MIN_BYTES,
            in_flight: 0,
            rate: 0.0,
            weighted: (0.0, 0.0),
            least_delay_us: None,
            connected_us: round_trip.as_micros() as u64,
            ahead: VecDeque::new(),
            held: 0.0,
            batch: 0,
            is_near_stop: false,
        }
    }

    /// May another batch be taken in?
    pub fn is_open(&self) -> bool {
        self.in_flight < self.limit()
    }

    /// Bytes that were sent and not received yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The present limit, bytes.
    pub fn limit(&self) -> usize {
        self.queue.saturating_add(self.on_link()).min(MAX_BYTES)
    }

    /// Whether the link's own delay counts.
    pub fn is_long(&self) -> bool {
        self.link_delay_us() > 0
    }

    /// The round trip of a long link, and 0 for a short one.
    fn link_delay_us(&self) -> u64 {
        let delay_us = self.connected_us.min(self.least_delay_us.unwrap_or(u64::MAX));
        let long = if self.is_near_stop { LONG_NEAR_STOP } else { LONG };
        if Duration::from_micros(delay_us) < long { 0 } else { delay_us }
    }

    /// The part of the window that is for a long link. Far from the stop it lets TCP double its
    /// rate in every round trip although busy hosts answer late, and covers the batch that has
    /// arrived in part. Near the stop the rate may only grow by a quarter, because what the link
    /// does not take is a queue.
    fn on_link(&self) -> usize {
        match (self.is_long(), self.is_near_stop) {
            (false, _) => 0,
            (true, false) => (3.0 * self.held) as usize + self.batch,
            (true, true) => (1.25 * self.held) as usize,
        }
    }

    /// Learns what the link holds from a batch that took `delay_us`. More counts at once. Less
    /// counts by its bytes, because a sender that has little to send says little about its link.
    fn measure_link(&mut self, bytes: usize, delay_us: u64) {
        let carried = self.ahead.pop_front().unwrap_or(bytes) as f64;
        let held = carried * self.link_delay_us() as f64 / delay_us.max(1) as f64;
        let part = (bytes as f64 / self.held.max(1.0)).min(1.0);
        self.held = held.max(self.held + (held - self.held) * part);
        self.batch = bytes;
    }

    /// What the link carried for this session lately, bytes per second; 0 before the first receipt.
    pub fn rate(&self) -> f64 {
        self.rate
    }

    /// Like [`Self::rate`], weighted by bytes: small batches of references show the link's delay,
    /// not its rate.
    pub fn bulk_rate(&self) -> f64 {
        self.weighted.1 / self.weighted.0.max(1.0)
    }

    /// The shortest time in which a batch was acknowledged.
    pub fn round_trip(&self) -> Duration {
        Duration::from_micros(self.least_delay_us.unwrap_or(0))
    }

    /// The VM may stop soon. A long link keeps its window, as its delay is no queue.
    pub fn expect_stop(&mut self) {
        self.is_near_stop = true;
        if self.least_delay_us.is_some_and(|delay| delay < DELAY_GOAL_US) {
            self.least = NEAR_STOP_BYTES;
        }
    }

    /// `bytes` were handed to the connection.
    pub fn sent(&mut self, bytes: usize) {
        self.in_flight += bytes;
        self.ahead.push_back(self.in_flight);
    }

    /// A batch of `bytes` was received `delay_us` after it was handed over.
    pub fn received(&mut self, bytes: usize, delay_us: u64) {
        self.least_delay_us = Some(self.least_delay_us.unwrap_or(delay_us).min(delay_us));
        let queued = self.in_flight.max(bytes);
        self.in_flight = self.in_flight.saturating_sub(bytes);
        // Everything that was in front of the batch, and the batch, took the delay.
        let sample = queued as f64 / (delay_us.max(50) as f64 / 1e6);
        // A link that has become slow gives few samples, so long ones weigh more.
        let part = (0.1 * delay_us as f64 / DELAY_GOAL_US as f64).clamp(0.1, 0.5);
        self.rate += (sample - self.rate) * if self.rate == 0.0 { 1.0 } else { part };
        let weight = bytes as f64;
        let kept = (-(bytes as f64) / FADING_BYTES).exp();
        self.weighted = (self.weighted.0 * kept + weight, self.weighted.1 * kept + weight * sample);
        self.measure_link(bytes, delay_us);
        if delay_us > 2 * DELAY_GOAL_US {
            self.queue = (self.queue - self.queue / 8).max(self.least);
        } else if delay_us < DELAY_GOAL_US && queued * 2 > self.queue {
            self.queue = (self.queue + self.queue / 4).min(MAX_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Keeps a link full for 20 s. Returns the part of its rate that was used, and the milliseconds
    /// for which the last batch waited beyond the round trip.
    fn fill(mut window: Window, rate: f64, round_trip: Duration, batch: usize) -> (f64, u128) {
        let (mut now, mut free) = (Duration::ZERO, Duration::ZERO);
        let (mut flying, mut received, mut delay) = (VecDeque::new(), 0, round_trip);
        while now < 20_000 * MS {
            while window.is_open() {
                window.sent(batch);
                free = free.max(now) + Duration::from_secs_f64(batch as f64 / rate);
                flying.push_back((now, free + round_trip));
            }
            let (sent, acked) = flying.pop_front().unwrap();
            (now, delay, received) = (acked, acked - sent, received + batch);
            window.received(batch, delay.as_micros() as u64);
            assert!(window.limit() <= MAX_BYTES);
        }
        (received as f64 / now.as_secs_f64() / rate, (delay - round_trip).as_millis())
    }

    fn near_stop(round_trip: Duration) -> Window {
        let mut window = Window::over(round_trip);
        window.expect_stop();
        window
    }

    #[test]
    fn a_long_link_is_filled() {
        for round_trip in [15 * MS, 40 * MS, 100 * MS, 200 * MS] {
            for rate in [2.5e6, 25e6, 125e6] {
                let (used, _) = fill(Window::over(round_trip), rate, round_trip, 1 << 20);
                assert!(used > 0.93, "{used} of {rate} B/s at {round_trip:?}");
            }
        }
        assert!(fill(Window::default(), 125e6, 100 * MS, 1 << 20).0 < 0.1, "it is taken for slow");
    }

    #[test]
    fn the_largest_window_bounds_the_rate_of_a_long_link() {
        let (used, _) = fill(Window::over(100 * MS), 3e9, 100 * MS, 1 << 20);
        let per_round_trip = used * 3e9 / 10.0 / MAX_BYTES as f64;
        assert!((0.95..1.05).contains(&per_round_trip), "{per_round_trip}");
    }

    #[test]
    fn near_the_stop_a_long_link_is_full_and_its_queue_is_short() {
        for (rate, round_trip) in [(5e6, 100 * MS), (125e6, 40 * MS), (125e6, 100 * MS)] {
            let (used, waited_ms) = fill(near_stop(round_trip), rate, round_trip, 64 << 10);
            assert!(used > 0.93 && waited_ms <= 80, "{rate}, {round_trip:?}: {used}, {waited_ms}");
        }
    }

    #[test]
    fn a_connection_that_was_made_slowly_adds_no_queue_to_a_short_link() {
        let waited_ms = |window| fill(window, 12e6, MS, 64 << 10).1;
        let usual = waited_ms(near_stop(MS));
        // The first has met the queue of a switch, and the second has lost a packet.
        assert_eq!([25, 1000].map(|ms| waited_ms(near_stop(ms * MS))), [usual; 2]);
    }

    /// A link of `rate` bytes/s with nothing else on it, driven at full window.
    fn run(rate: f64, batch: usize, batches: usize) -> Window {
        let mut w = Window::default();
        for _ in 0..batches {
            while w.is_open() {
                w.sent(batch);
            }
            let delay_us = (w.in_flight() as f64 / rate * 1e6) as u64;
            w.received(batch, delay_us);
        }
        w
    }

    #[test]
    fn a_slow_link_gets_a_short_queue() {
        let w = run(5e6, 64 << 10, 2000);
        let delay = w.limit() as f64 / 5e6;
        assert!(delay < 0.12, "{delay} s of queue");
    }

    #[test]
    fn near_the_stop_only_a_short_link_gets_a_smaller_window() {
        for (round_trip_us, limit) in [(1000, NEAR_STOP_BYTES), (90_000, MIN_BYTES)] {
            let mut window = Window::default();
            window.received(100, round_trip_us);
            window.expect_stop();
            (0..50).for_each(|_| window.received(20_000, 100_000));
            assert_eq!(window.limit(), limit);
        }
    }

    #[test]
    fn a_fast_link_gets_a_window_that_fills_it() {
        let w = run(3e9, 1 << 20, 2000);
        assert!(w.limit() >= 16 << 20, "{}", w.limit());
    }

    #[test]
    fn a_window_never_leaves_its_bounds() {
        let mut w = Window::default();
        for n in 0..10_000u64 {
            w.sent(1 << 20);
            w.received(1 << 20, (n * 7919) % 500_000);
            assert!((MIN_BYTES..=MAX_BYTES).contains(&w.limit()));
        }
        assert_eq!(w.in_flight(), 0);
    }

    #[test]
    fn the_rate_follows_a_link_that_slows_down_within_a_second() {
        let mut window = run(10e6, 200_000, 100);
        (0..5).for_each(|_| window.received(200_000, 200_000));
        assert!(window.rate() < 2e6, "{window:?}");
    }

    #[test]
    fn references_hardly_lower_the_bulk_rate() {
        let mut window = Window::default();
        window.received(1_000_000, 10_000);
        (0..30).for_each(|_| window.received(4000, 2000));
        assert!(window.rate() < 10e6 && window.bulk_rate() > 80e6, "{window:?}");
    }
}
