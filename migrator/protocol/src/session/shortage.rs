//! Whether the link is what a session waits for. Only then is it worth the cores' time to make
//! pages smaller.
//!
//! Asked for each batch: it is compressed if the link would take longer for its pages than the free
//! cores take to compress them. A link that others fill as well takes longer, so their shares are
//! left to them; so does a session's limit.

use std::time::Duration;

/// What a core is taken to need for a page before any was compressed, seconds.
const PACKING: f64 = 20e-6;
/// Part of the latest measurement in what is expected of the next one.
const SMOOTHING: f64 = 0.1;
/// The same if the link was waited for less than before. Compressed batches may not fill it; whole
/// pages still would.
const CALMING: f64 = 0.003;
/// So many measurements of the link count alike at first: a first long wait is soon forgotten, too.
const FIRST: u32 = 10;
/// A measurement counts as so many times what was expected at most: one that was long for another
/// reason is soon forgotten.
const MOST: f64 = 4.0;
/// Part of [`PACKING`] in what is expected while nothing is compressed, for each measurement of the
/// link.
const FORGETTING: f64 = 0.02;
/// Bytes for which the link is measured at a time: fewer fit into the socket.
const MEASURED: usize = 256 << 10;
/// A target that waits for frames for less of its time is what the session waits for, not the link.
const WAITS_LEAST: f64 = 0.1;
/// Time over which a target's waiting is judged.
const JUDGED_OVER: Duration = Duration::from_millis(20);
/// Bytes of a page.
const PAGE: f64 = 4096.0;

/// Compares the link with the cores of this host.
#[derive(Debug)]
pub struct Shortage {
    /// Seconds of a core for a page, by the clock on the wall, so that other work counts.
    packing: f64,
    /// Seconds that the link was waited for, for each page's worth of bytes.
    waiting: f64,
    /// Measurements of that.
    measured: u32,
    /// Since the last one.
    sent: usize,
    waited: Duration,
}

impl Default for Shortage {
    fn default() -> Self {
        Self { packing: PACKING, waiting: 0.0, measured: 0, sent: 0, waited: Duration::ZERO }
    }
}

impl Shortage {
    /// So many pages were compressed by a core.
    pub fn packed(&mut self, pages: usize, took: Duration) {
        let packing = took.as_secs_f64() / pages.max(1) as f64;
        self.packing += (packing.min(self.packing * MOST) - self.packing) * SMOOTHING;
    }

    /// So many bytes were sent, which the link was waited for.
    pub fn sent(&mut self, bytes: usize, waited: Duration) {
        self.sent += bytes;
        self.waited += waited;
        if self.sent < MEASURED {
            return;
        }
        let waiting = self.waited.as_secs_f64() * PAGE / self.sent as f64;
        let waiting = waiting.min(self.packing * MOST);
        self.measured = self.measured.saturating_add(1);
        let part = match self.measured {
            ..=FIRST => 1.0 / f64::from(self.measured),
            _ if waiting < self.waiting => CALMING,
            _ => SMOOTHING,
        };
        self.waiting += (waiting - self.waiting) * part;
        self.packing += (PACKING - self.packing) * FORGETTING;
        (self.sent, self.waited) = (0, Duration::ZERO);
    }

    /// The link is short beside so many free cores. So is one of which nothing is known.
    /// `target_waits`: part of its time that the target waits for frames; none if it does not say.
    pub fn is_short(&self, cores: usize, target_waits: Option<f64>) -> bool {
        let is_link = target_waits.is_none_or(|part| part >= WAITS_LEAST);
        let packing = self.packing / cores.max(1) as f64;
        self.measured == 0 || is_link && self.waiting >= packing
    }
}

/// How many times the bytes of compressed pages a link of so many bytes per second has room for, by
/// what is expected of hosts. 1 if it is short; on faster ones sessions compress fewer pages, but
/// send none more slowly for that.
pub fn room(rate: f64) -> f64 {
    (rate * PACKING / PAGE).max(1.0)
}

/// How much of its time a target waits, by what it says.
#[derive(Debug, Default)]
pub struct Waiting {
    since: Duration,
    waited: Duration,
    part: Option<f64>,
}

impl Waiting {
    /// At a time of this session the target says that it has waited for so long altogether.
    pub fn told(&mut self, now: Duration, waited: Duration) {
        let passed = now.saturating_sub(self.since);
        if passed >= JUDGED_OVER {
            let more = waited.saturating_sub(self.waited);
            self.part = Some(more.as_secs_f64() / passed.as_secs_f64());
            (self.since, self.waited) = (now, waited);
        }
    }

    /// The part of its time, 0..1; none if it has not said enough.
    pub fn part(&self) -> Option<f64> {
        self.part
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pages of a batch.
    const BATCH: usize = 256;

    /// The part of 3000 batches that is compressed, to a third, on the way over a link of `rate`
    /// bytes per second. A core makes them one after the other, and the link is waited for if it
    /// takes longer than that. Each batch has `pages`, and another core may hold one of a hundred
    /// up.
    fn compressed(rate: f64, pages: usize, target_waits: Option<f64>) -> f64 {
        let (mut shortage, mut packed) = (Shortage::default(), 0);
        for number in 0..3000 {
            let (mut bytes, mut made) = (pages * 4096, Duration::from_micros(4) * pages as u32);
            if shortage.is_short(1, target_waits) {
                let slower = if number % 100 == 50 { 30 } else { 1 };
                let packing = Duration::from_micros(20) * pages as u32 * slower;
                shortage.packed(pages, packing);
                (bytes, packed, made) = (bytes / 3, packed + 1, made + packing);
            }
            let carried = Duration::from_secs_f64(bytes as f64 / rate);
            shortage.sent(bytes, carried.saturating_sub(made));
        }
        f64::from(packed) / 3000.0
    }

    #[test]
    fn only_a_short_link_is_worth_compressing_for() {
        for (rate, pages) in [(1e6, 256), (30e6, 256), (30e6, 10), (110e6, 256)] {
            let part = compressed(rate, pages, Some(0.9));
            assert!(part > 0.85, "{part} at {rate} bytes per second, {pages} pages a batch");
        }
        assert!(compressed(1e9, 256, Some(0.5)) < 0.05);
        assert!(room(125e6) == 1.0 && room(1e9) > 4.0);
    }

    #[test]
    fn several_free_cores_are_worth_more() {
        let mut shortage = Shortage::default();
        (0..50).for_each(|_| shortage.sent(BATCH * 4096, Duration::from_millis(2)));
        assert!(!shortage.is_short(1, None) && shortage.is_short(4, None));
    }

    #[test]
    fn one_long_wait_changes_nothing() {
        let mut shortage = Shortage::default();
        (0..50).for_each(|_| shortage.sent(BATCH * 4096, Duration::from_millis(1)));
        shortage.sent(BATCH * 4096, Duration::from_secs(1));
        assert!(!shortage.is_short(1, Some(0.5)));
    }

    #[test]
    fn a_busy_target_gets_no_more_to_do() {
        assert!(compressed(30e6, 256, Some(0.02)) < 0.05);
        assert!(compressed(30e6, 256, None) > 0.85, "an older target does not say");
    }

    #[test]
    fn a_target_waits_for_a_part_of_its_time() {
        let (mut waiting, ms) = (Waiting::default(), Duration::from_millis);
        waiting.told(ms(5), ms(5));
        assert_eq!(waiting.part(), None, "that was too short");
        waiting.told(ms(100), ms(50));
        waiting.told(ms(200), ms(60));
        assert!((waiting.part().unwrap() - 0.1).abs() < 1e-9);
    }

    /// The link is free. The first write was held back for 150 ms, as other VMs were stopped, or
    /// the link had to be found out.
    #[test]
    fn a_first_long_wait_does_not_decide_for_hundreds_of_batches() {
        let (mut shortage, mut packed) = (Shortage::default(), 0);
        shortage.sent(BATCH * 4096, Duration::from_millis(150));
        for _ in 0..400 {
            if shortage.is_short(1, Some(0.5)) {
                packed += 1;
                shortage.packed(BATCH, Duration::from_micros(20) * BATCH as u32);
            }
            shortage.sent(BATCH * 4096, Duration::ZERO);
        }
        assert!(
            packed < 100,
            "{packed} of 400 MiB were compressed for a link that nobody waits for"
        );
    }
}
