//! How hard a host packs the pages for one target (decision 171).
//!
//! A [`Ladder`] has a position on or between its [`Rung`]s. It climbs while packed batches wait for
//! the link, and descends while the link waits for a CPU at either end.

mod rung;
#[cfg(test)]
mod tests;
mod waiting;

use std::time::Duration;

pub use rung::Rung;
pub use waiting::Waiting;

/// The position changes no more often than this.
const TICK: Duration = Duration::from_millis(100);
/// The position changes only after so many pages, because fewer show too little.
const TICK_PAGES: usize = 256;
/// The part of the sums that is kept from one step to the next.
const REMEMBERED: f64 = 0.4;
/// The part that is kept of what compression has shown of the CPUs. If that faded as fast, a ladder
/// on the raw rung would take full CPUs for idle ones every few steps.
const CROWDING_REMEMBERED: f64 = 0.9;
/// One step changes the CPU time for a page by about this part at most.
const STEP: f64 = 0.18;
/// What a page costs both hosts beside its packing, in the unit of [`Rung::cost`].
const BASE_COST: f64 = 0.9;
/// By how many times the waits for the link must exceed those for CPUs for the ladder to climb from
/// each rung to the next. The last rung saves little for its cost, so it needs idle CPUs.
const ODDS: [f64; Rung::ALL.len() - 1] = [1.5, 1.0, 1.0, 1.0, 10.0];

/// A target that waits for frames for less of its time holds the link up itself.
const TARGET_WAITS: f64 = 0.25;
/// CPUs are idle if packing waits for one for less than the first part of its time, and full above
/// the second.
const CROWDED: (f64, f64) = (0.1, 0.3);
/// So many seconds of undisturbed packing are assumed beside the measured ones. Raw batches measure
/// nothing, so this is what makes the ladder try the CPUs again.
const BENEFIT_OF_DOUBT: f64 = 0.0005;
/// A page is waited for so many seconds at most. Beyond that its sender had nothing to send.
const SUPPLY_MOST: f64 = 200e-6;
/// Time in which nothing is short counts for this part as time on the link: bytes are then saved
/// for free, and others can use the link.
const SPARE: f64 = 0.05;
/// Spare time lets the ladder climb to this rung, above which little is saved for much energy.
const FREE_RUNG: Rung = Rung::Zstd1;

/// How a connection has spent the time since its previous batch was written.
#[derive(Debug, Clone, Copy, Default)]
pub struct Spent {
    /// The pages of the batch that are not zero.
    pub pages: usize,
    /// All of the time, except that in which the connection held back for other VMs.
    pub passed: Duration,
    /// The part in which its write waited for the link or the link's limit, unless the next batch
    /// has needed that time to be packed.
    pub writing: Duration,
    /// The part in which its window was full. A deep socket buffer lets no write wait.
    pub window_full: Duration,
    /// The part in which it did nothing but pack, or wait for that.
    pub packing: Duration,
    /// The elapsed and the CPU time of the batch's compression.
    pub compression: Option<(Duration, Duration)>,
    /// See [`Waiting::part`].
    pub target_waits: Option<f64>,
}

/// Seconds of all connections, which fade with each step.
#[derive(Debug, Clone, Copy, Default)]
struct Sums {
    link: f64,
    /// For packing, and for the target.
    cpu: f64,
    /// For QEMU, hashing, claims and encryption.
    supply: f64,
    compressing: f64,
    /// The part of `compressing` without a CPU.
    preempted: f64,
}

/// Chooses the rungs for the connections that share a link.
#[derive(Debug, Clone)]
pub struct Ladder {
    /// The position, as the mean [`Rung::cost`] of the batches.
    cost: f64,
    /// How much of a batch on the upper rung is due.
    due: f64,
    sums: Sums,
    stepped: Duration,
    /// Pages since the last step.
    pages: usize,
}

impl Default for Ladder {
    /// A ladder starts in the middle, from where both ends are a few steps away.
    fn default() -> Self {
        Self::at(Rung::Zstd1.cost())
    }
}

impl Ladder {
    fn at(cost: f64) -> Self {
        Self { cost, due: 0.5, sums: Sums::default(), stepped: Duration::ZERO, pages: 0 }
    }

    /// A ladder for another link, which starts where this one is.
    #[must_use]
    pub fn beside(&self) -> Self {
        Self::at(self.cost)
    }

    /// The rung that most batches get.
    pub fn rung(&self) -> Rung {
        let (lower, part) = self.position();
        Rung::ALL[lower + usize::from(part >= 0.5)]
    }

    /// The rung for the next batch.
    pub fn pick(&mut self) -> Rung {
        let (lower, part) = self.position();
        self.due += part;
        let is_upper = self.due >= 1.0;
        self.due -= f64::from(u8::from(is_upper));
        Rung::ALL[lower + usize::from(is_upper)]
    }

    /// A batch was written at `now`, by a clock that all connections share.
    pub fn note(&mut self, now: Duration, spent: &Spent) {
        // No stall weighs more than a few ticks.
        let seconds = |time: Duration| time.min(3 * TICK).as_secs_f64();
        let of_link = spent.target_waits.map_or(1.0, |part| (part / TARGET_WAITS).min(1.0));
        let link = spent.writing.max(spent.window_full);
        let rest = spent.passed.saturating_sub(link);
        let packing = spent.packing.min(rest);
        let sums = &mut self.sums;
        sums.link += seconds(link) * of_link;
        sums.cpu += seconds(link) * (1.0 - of_link) + seconds(packing);
        sums.supply += seconds(rest - packing).min(spent.pages as f64 * SUPPLY_MOST);
        if let Some((took, cpu)) = spent.compression {
            sums.compressing += seconds(took);
            sums.preempted += seconds(took.saturating_sub(cpu));
        }
        self.pages += spent.pages;
        if now >= self.stepped + TICK && self.pages >= TICK_PAGES {
            (self.stepped, self.pages) = (now, 0);
            self.step();
        }
    }

    fn step(&mut self) {
        let Sums { link, cpu, supply, compressing, preempted } = self.sums;
        // On full CPUs, packing takes its time from those who supply the pages.
        let without_cpu = preempted / (compressing + BENEFIT_OF_DOUBT);
        let crowded = ((without_cpu - CROWDED.0) / (CROWDED.1 - CROWDED.0)).clamp(0.0, 1.0);
        let spare = supply * (1.0 - crowded) * SPARE;
        let is_free = self.cost < FREE_RUNG.cost();
        let up = link + if is_free { spare } else { 0.0 };
        let down = (cpu + supply * crowded) * ODDS[self.position().0];
        // While nothing is short, a stray wait moves the position only a little.
        let pull = (up - down) / (link + spare + down).max(f64::MIN_POSITIVE);
        // Near the balance the steps are small, because queues show their effect late.
        let cost = (BASE_COST + self.cost) * (STEP * pull * pull.abs()).exp() - BASE_COST;
        let top = if is_free && link < spare { FREE_RUNG } else { Rung::Zstd9 };
        self.cost = cost.clamp(Rung::Raw.cost(), top.cost());
        let [link, cpu, supply] = [link, cpu, supply].map(|sum| sum * REMEMBERED);
        let [compressing, preempted] = [compressing, preempted].map(|it| it * CROWDING_REMEMBERED);
        self.sums = Sums { link, cpu, supply, compressing, preempted };
    }

    /// The number of the rung below the position, and the part of the batches that get the next.
    fn position(&self) -> (usize, f64) {
        let lower = Rung::ALL[1..ODDS.len()].partition_point(|rung| rung.cost() <= self.cost);
        let (below, above) = (Rung::ALL[lower].cost(), Rung::ALL[lower + 1].cost());
        (lower, (self.cost - below) / (above - below))
    }
}
