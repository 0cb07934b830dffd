//! Keeps QEMU from pausing its guest too early (decision 72).
//!
//! QEMU pauses when the rest would take less than its downtime limit at the latest rate. Known
//! pages inflate that rate, and the last dirty pages are new. So the first pass is slowed down until
//! its rest always seems to take [`HORIZON`], or QEMU sees the rate of the link.

use std::time::Duration;

/// Seconds. Covers downtime limits up to 500 ms, as QEMU's rate is about 150 ms old.
pub(super) const HORIZON: f64 = 0.65;
/// After so many seconds QEMU has measured anew.
const MEASURED: f64 = 0.25;
/// Time that a late reader may make up for.
const SLACK: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// Bytes of main memory that the first pass has yet to reach.
    pub remaining: u64,
    /// Seconds for which QEMU has seen no more than the rate of the link.
    honest: f64,
    /// When the next read may begin.
    pub due: Duration,
}

impl Pacing {
    /// The first pass has come to `remaining` by a read that needs no pacing.
    pub fn skip_to(&mut self, remaining: u64) {
        self.remaining = self.remaining.min(remaining);
    }

    /// A read of `bytes` has brought the first pass to `remaining`.
    pub fn read(&mut self, now: Duration, bytes: usize, remaining: u64, link_rate: f64) {
        let passed = self.remaining.saturating_sub(remaining);
        let on_link = bytes as f64 / link_rate;
        let tapered = passed as f64 / link_rate.max(self.remaining as f64 / HORIZON);
        // Zeros take no bytes: QEMU could run through them before it measures again.
        let seconds = match self.remaining {
            0 => on_link,
            _ if self.honest >= MEASURED => tapered.min(on_link),
            _ => tapered,
        };
        self.honest = if seconds >= on_link * 0.99 { self.honest + seconds } else { 0.0 };
        self.remaining -= passed;
        self.due = self.due.max(now.saturating_sub(SLACK)) + Duration::from_secs_f64(seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = 64 << 10;

    /// When each step is read, and what remains then.
    fn pass(memory: u64, bytes: usize, link_rate: f64) -> Vec<(f64, u64)> {
        let mut pacing = Pacing { remaining: memory, ..Pacing::default() };
        let step = |left| {
            pacing.read(pacing.due, bytes, left * STEP, link_rate);
            (pacing.due.as_secs_f64(), pacing.remaining)
        };
        (0..memory / STEP).rev().map(step).collect()
    }

    #[test]
    fn qemu_never_pauses_by_the_rate_of_known_pages() {
        for link_rate in [2.5e6, 12.5e6, 125e6, 1.25e9] {
            let steps = pass(16 << 30, STEP as usize, link_rate);
            let left_at = |time: f64| {
                let next = steps.partition_point(|(at, _)| *at < time).max(1);
                let ((before, _), (at, left)) = (steps[next - 1], steps[next]);
                left as f64 + STEP as f64 * (at - time) / (at - before)
            };
            let pauses = |(at, left): &&(f64, u64)| {
                (left_at(at - 0.2) - left_at(at - 0.1)) / 0.1 * 0.5 > *left as f64
            };
            let (_, left) = steps.iter().find(pauses).expect("it pauses");
            assert!(*left as f64 / link_rate < 0.5 * 1.3, "{left} bytes at {link_rate}");
            assert!(steps[steps.len() - 1].0 < 12.0 * HORIZON, "known pages are still fast");
        }
    }

    #[test]
    fn empty_memory_is_hardly_slowed_down() {
        let steps = pass(16 << 30, 16 * 9, 125e6);
        assert!(steps[steps.len() - 1].0 < 0.6);
    }
}
