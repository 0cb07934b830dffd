//! Flow control: the bytes of one session that may be in flight on the core link.
//!
//! QEMU judges whether a VM can be stopped by the rate at which it gets rid of bytes; a long queue
//! behind it makes that a lie (a bottomless one turned a 300 ms limit into 5.4 s). So the queue is
//! kept at about [`DELAY_GOAL_US`] of what the link really carries for this session: the window
//! grows while batches arrive sooner than that and shrinks when they arrive later.

use std::time::Duration;

/// Smallest window: two small batches, so that the pipeline never runs dry.
pub const MIN_BYTES: usize = 128 << 10;

/// The smallest window on a short link, if a paused VM may soon have to wait for all of it.
const NEAR_STOP_BYTES: usize = 32 << 10;

/// Largest window: 25 Gbit/s x 10 ms, and the most a session may hold on the sender's side.
pub const MAX_BYTES: usize = 32 << 20;

/// Wanted time from handing a batch to the socket to its receipt, in microseconds.
pub const DELAY_GOAL_US: u64 = 40_000;

/// Bytes after which a measurement weighs about a third.
const FADING_BYTES: f64 = 2e6;

/// Adaptive limit of unreceived bytes.
#[derive(Debug)]
pub struct Window {
    limit: usize,
    least: usize,
    in_flight: usize,
    rate: f64,
    /// Sums of bytes, and of rates weighted by them; both fade.
    weighted: (f64, f64),
    least_delay_us: Option<u64>,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            limit: 1 << 20,
            least: MIN_BYTES,
            in_flight: 0,
            rate: 0.0,
            weighted: (0.0, 0.0),
            least_delay_us: None,
        }
    }
}

impl Window {
    /// May another batch be taken in?
    pub fn is_open(&self) -> bool {
        self.in_flight < self.limit
    }

    /// Bytes that were sent and not received yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The present limit, bytes.
    pub fn limit(&self) -> usize {
        self.limit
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
        if self.least_delay_us.is_some_and(|delay| delay < DELAY_GOAL_US) {
            self.least = NEAR_STOP_BYTES;
        }
    }

    /// `bytes` were handed to the connection.
    pub fn sent(&mut self, bytes: usize) {
        self.in_flight += bytes;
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
        if delay_us > 2 * DELAY_GOAL_US {
            self.limit = (self.limit - self.limit / 8).max(self.least);
        } else if delay_us < DELAY_GOAL_US && queued * 2 > self.limit {
            self.limit = (self.limit + self.limit / 4).min(MAX_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
