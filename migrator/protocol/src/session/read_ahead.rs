//! How far the first pass is read ahead of the link, if QEMU cannot be held (decision 112).
//!
//! Without `switchover-ack`, QEMU stops a quiet VM as soon as its socket has taken the last page.
//! Invariant: whenever that can happen, the backlog is one that the link has lately carried within
//! a part of the downtime limit. No rate is extrapolated, so a burst allows only its own size.

use std::time::Duration;

/// The backlog at the start and on the slowest links: three batches of eight pages.
const LEAST: f64 = 100e3;
/// So much may wait in the hope that it is as cheap as the pages before it. With less, duplicates
/// would be read no faster than a slow link carries whole pages.
const HOPED: f64 = 400e3;
/// More than QEMU's socket holds.
const UNREAD: u64 = 256 << 10;
/// The end of the pass is far if a read of this size cannot bring it about.
const FAR: usize = 256 << 10;
/// No read is larger.
const READ: f64 = (1 << 20) as f64;

/// The backlog of one connection. `contents` are the guest bytes of pages that are not zero, and
/// `wire` is what they take on the link.
#[derive(Debug, Default)]
pub struct ReadAhead {
    /// What the backlog may take, beside round trips.
    time: Duration,
    has_gaps: bool,
    round_trip: Duration,
    unsent_contents: usize,
    flying_contents: usize,
    flying_wire: usize,
    /// Sums of what was received. They fade only while bytes are in flight: a wait for QEMU or for
    /// claims says nothing about the link.
    carried_contents: f64,
    carried_wire: f64,
    faded_at: Duration,
}

impl ReadAhead {
    /// A stream that `has_gaps` leaves pages out, and so may end anywhere.
    pub fn new(limit_ms: u32, has_gaps: bool) -> Self {
        let time = Duration::from_millis((limit_ms / 4).clamp(40, 500).into());
        Self { time, has_gaps, ..Self::default() }
    }

    pub fn read(&mut self, contents: usize) {
        self.unsent_contents += contents;
    }

    pub fn sent(&mut self, contents: usize, wire: usize, now: Duration) {
        if self.flying_wire == 0 {
            self.faded_at = now;
        }
        self.unsent_contents = self.unsent_contents.saturating_sub(contents);
        self.flying_contents += contents;
        self.flying_wire += wire;
    }

    pub fn received(&mut self, contents: usize, wire: usize, now: Duration, round_trip: Duration) {
        self.round_trip = round_trip;
        let passed = now.saturating_sub(std::mem::replace(&mut self.faded_at, now));
        let kept = (-self.part_of_span(passed)).exp();
        self.carried_contents = self.carried_contents * kept + contents as f64;
        self.carried_wire = self.carried_wire * kept + wire as f64;
        self.flying_contents = self.flying_contents.saturating_sub(contents);
        self.flying_wire = self.flying_wire.saturating_sub(wire);
    }

    /// The sums span two round trips more: that of a question to the target, and that of its batch.
    fn part_of_span(&self, time: Duration) -> f64 {
        time.div_duration_f64(self.time + 2 * self.round_trip)
    }

    /// How many bytes may be read now, if any. The `rest` of the pass has so many bytes in the
    /// stream if all its pages are zero.
    pub fn room(&self, rest: u64) -> Option<usize> {
        // A read waits until a third of the limit is free. The part that is for the round trips of
        // a long link is not kept free for more than one read, or the link would stand idle.
        let third = |limit: f64, used: usize| {
            let free = (limit / 3.0).min(READ.max(limit / 3.0 * self.part_of_span(self.time)));
            (used as f64 <= limit - free).then_some(free as usize)
        };
        let expected =
            third(self.carried_contents.max(LEAST), self.unsent_contents + self.flying_contents);
        // Unsent pages may turn out to be neither duplicates nor compressible.
        let asked = self.carried_contents * self.part_of_span(2 * self.round_trip);
        let limit = (2.0 * self.carried_wire).max(HOPED) + asked;
        let near = expected.min(third(limit, self.unsent_contents + self.flying_wire));
        match rest.saturating_sub(UNREAD) as usize {
            FAR.. if self.has_gaps => expected,
            harmless @ FAR.. => near.max(Some(harmless)),
            _ => near,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn far_from_its_end_only_a_stream_with_gaps_waits() {
        for (has_gaps, far) in [(false, Some(1 << 20)), (true, None)] {
            let mut ahead = ReadAhead::new(300, has_gaps);
            ahead.read(8 << 20);
            assert_eq!([UNREAD + (1 << 20), UNREAD].map(|rest| ahead.room(rest)), [far, None]);
        }
    }

    #[test]
    fn only_a_long_link_reads_while_less_than_a_third_of_its_backlog_is_free() {
        let room = |round_trip_ms| {
            let mut ahead = ReadAhead::new(300, false);
            ahead.received(9 << 20, 9 << 20, Duration::ZERO, Duration::from_millis(round_trip_ms));
            ahead.read(7 << 20);
            ahead.room(0)
        };
        assert_eq!([1, 100].map(room), [None, Some(1 << 20)]);
    }

    #[test]
    fn only_time_on_the_link_keeps_reads_small() {
        let room = |on_link_ms| {
            let mut ahead = ReadAhead::new(300, false);
            for at in (0..30).map(Duration::from_secs) {
                let bytes = ahead.room(0).unwrap();
                ahead.read(bytes);
                ahead.sent(bytes, bytes, at);
                let then = at + Duration::from_millis(on_link_ms);
                ahead.received(bytes, bytes, then, Duration::ZERO);
            }
            ahead.room(0).unwrap()
        };
        assert!(room(1) > 1 << 20 && room(900) < 40_000);
    }
}
