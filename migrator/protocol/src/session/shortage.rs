//! How much CPU time a session spends on compression (decision 56).
//!
//! A batch is compressed if the link would take longer for its pages than the free cores take to
//! compress them. Otherwise compression costs time, and is paid from a credit.

use std::time::Duration;

/// What a core is taken to need for a page before any was compressed, seconds.
const PACKING: f64 = 20e-6;
/// Part of the latest measurement in what is expected of the next one.
const SMOOTHING: f64 = 0.1;
/// Takes the place of [`SMOOTHING`] if the link was waited for less than before. Compressed batches
/// may not fill it; whole pages still would.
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

/// CPU seconds that a session may spend on compression at once, however fast its link is.
const CREDIT: f64 = 2.0;
/// Part of its own time by which that is refilled.
const SHARE: f64 = 0.25;
/// Below so much credit the fast level is used: it saves more bytes per CPU second.
const LOW_CREDIT: f64 = 0.25;
/// A link that takes so many times as long as compression leaves time for higher levels.
const VERY_SHORT: f64 = 3.0;
/// Cores are free if compression runs for this part of its elapsed time.
const UNDISTURBED: f64 = 0.85;

/// How hard a batch is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    Fast,
    Normal,
    High,
    Highest,
}

impl Effort {
    /// The compression level of zstd.
    pub const fn level(self) -> i32 {
        match self {
            Self::Fast => -4,
            Self::Normal => 1,
            Self::High => 3,
            Self::Highest => 6,
        }
    }

    /// Its time over that of [`Effort::Normal`].
    pub const fn cost(self) -> f64 {
        match self {
            Self::Fast => 0.65,
            Self::Normal => 1.0,
            Self::High => 1.5,
            Self::Highest => 4.0,
        }
    }
}

/// Compares the link with the cores of this host.
#[derive(Debug)]
pub struct Shortage {
    /// Seconds of a core for a page, by the clock on the wall, so that other work counts.
    packing: f64,
    /// Seconds that the link was waited for, for each page's worth of bytes.
    waiting: f64,
    /// CPU seconds left for compression that the link does not ask for.
    credit: f64,
    /// Part of its elapsed time in which compression had a CPU.
    running: f64,
    /// Measurements of the link.
    measured: u32,
    /// Since the last one.
    sent: usize,
    waited: Duration,
}

impl Default for Shortage {
    fn default() -> Self {
        Self {
            packing: PACKING,
            waiting: 0.0,
            credit: CREDIT,
            running: 1.0,
            measured: 0,
            sent: 0,
            waited: Duration::ZERO,
        }
    }
}

impl Shortage {
    /// Time has passed beside so many free cores. One of them is left to QEMU and the kernel.
    pub fn earn(&mut self, passed: Duration, cores: usize) {
        let rate = SHARE + cores.saturating_sub(1) as f64;
        self.credit = CREDIT.min(self.credit + passed.as_secs_f64() * rate);
    }

    pub fn spend(&mut self, cpu: Duration) {
        self.credit = (self.credit - cpu.as_secs_f64()).max(-LOW_CREDIT);
    }

    /// A batch has needed so much `cpu`, and `took` longer if guests or others wanted its core.
    pub fn ran(&mut self, cpu: Duration, took: Duration) {
        self.running += (cpu.div_duration_f64(took).min(1.0) - self.running) * SMOOTHING;
    }

    /// None: the next batch is sent as it is.
    pub fn effort(&self, cores: usize, target_waits: Option<f64>) -> Option<Effort> {
        let has_time = self.measured > FIRST
            && self.waiting >= self.packing * VERY_SHORT
            && self.running >= UNDISTURBED;
        match (self.is_short(cores, target_waits), cores) {
            (true, 4..) if has_time => Some(Effort::Highest),
            (true, 1..) if has_time => Some(Effort::High),
            (true, _) => Some(Effort::Normal),
            _ if self.credit > LOW_CREDIT => Some(Effort::Normal),
            _ => (self.credit > 0.0).then_some(Effort::Fast),
        }
    }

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

/// How many times the bytes of its compressed `pages` a session is expected to send over a link of so
/// many bytes per second. 1 if the link is short, or the credit covers them.
pub fn room(rate: f64, pages: f64) -> f64 {
    let uncovered = 1.0 - (CREDIT / PACKING / pages.max(1.0)).min(1.0);
    1.0 + (rate * PACKING / PAGE - 1.0).max(0.0) * uncovered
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
        assert!(room(125e6, 1e7) == 1.0 && room(1e9, 1e7) > 4.0 && room(1e9, 1e4) == 1.0);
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

    #[test]
    fn on_a_free_link_compression_takes_its_credit_and_then_a_quarter_of_the_time() {
        let (mut shortage, mut efforts) = (Shortage::default(), Vec::new());
        let (mut whole, mut spent) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..100_000 {
            let effort = shortage.effort(1, Some(0.5));
            let cpu = Duration::from_millis(4).mul_f64(effort.map_or(0.0, Effort::cost));
            let passed = cpu + Duration::from_millis(1);
            shortage.spend(cpu);
            shortage.earn(passed, 1);
            shortage.sent(BATCH * 4096, Duration::ZERO);
            (whole, spent) = (whole + passed, spent + cpu);
            efforts.push(effort);
        }
        assert!(efforts[..500].iter().all(|effort| *effort == Some(Effort::Normal)));
        efforts.dedup();
        assert_eq!(efforts[..3], [Some(Effort::Normal), Some(Effort::Fast), None]);
        assert!((0.25..0.27).contains(&spent.div_duration_f64(whole)));
    }

    #[test]
    fn idle_cores_compress_harder_for_a_slow_link() {
        let mut shortage = Shortage::default();
        (0..50).for_each(|_| shortage.sent(BATCH * 4096, Duration::from_millis(100)));
        let efforts = [0, 1, 8].map(|cores| shortage.effort(cores, None));
        assert_eq!(efforts, [Effort::Normal, Effort::High, Effort::Highest].map(Some));
        (0..9).for_each(|_| shortage.ran(Duration::from_millis(5), Duration::from_millis(9)));
        assert_eq!(shortage.effort(8, None), Some(Effort::Normal), "guests need the cores");
    }
}
