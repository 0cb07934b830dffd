//! Results of a run.

use serde::Serialize;

use super::{Phase, Run, SECOND, trace::Trace};
use crate::floor::{Floor, floor};

/// Bytes that sources put on links between racks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Bytes {
    /// Contents in first passes.
    pub content: u64,
    /// References, and records of zeros.
    pub references: u64,
    /// Pages that guests wrote meanwhile.
    pub sent_again: u64,
    /// Copied disks.
    pub disks: u64,
    /// Headers of TCP, IP and Ethernet.
    pub headers: u64,
}

impl Bytes {
    /// All of them.
    pub const fn total(&self) -> u64 {
        self.content + self.references + self.sent_again + self.disks + self.headers
    }

    pub(super) const fn add(&mut self, other: &Self) {
        self.content += other.content;
        self.references += other.references;
        self.sent_again += other.sent_again;
        self.disks += other.disks;
        self.headers += other.headers;
    }
}

/// What stock QEMU's pre-copy would put on links between racks for the same pages, and why less is
/// sent. Bytes, with the headers of the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Saving {
    /// What stock QEMU would send. A zero page counts only with its record.
    pub stock_bytes: u64,
    /// Pages that are sent as references.
    pub deduplication_bytes: u64,
    /// By which compression shrinks the other pages.
    pub compression_bytes: u64,
    /// What copied disks send. The figures above leave them out.
    pub disk_wire_bytes: u64,
    /// What stock QEMU sends for them.
    pub disk_stock_bytes: u64,
}

/// What kept VMs that were sending from being faster, as parts of the time that they sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct HeldBy {
    /// What a host gets through for one VM: only more moves at a time would help.
    pub single_moves: f64,
    /// Links between racks, or their limits.
    pub links: f64,
    /// Network cards of hosts.
    pub cards: f64,
    /// What hosts get through for all their VMs.
    pub hosts: f64,
}

impl HeldBy {
    /// All parts together.
    const fn total(&self) -> f64 {
        self.single_moves + self.links + self.cards + self.hosts
    }

    fn add(&mut self, other: &Self, seconds: f64) {
        self.single_moves += other.single_moves * seconds;
        self.links += other.links * seconds;
        self.cards += other.cards * seconds;
        self.hosts += other.hosts * seconds;
    }
}

/// What was on a link between racks in one direction. Rates in bytes per second.
#[derive(Clone, Debug, Serialize)]
pub struct LaneUse {
    /// From where to where.
    pub name: String,
    /// Its two ends.
    pub ends: (String, String),
    /// What it can carry.
    pub rate: f64,
    /// What moves may put on it.
    pub allowed: f64,
    /// The most that moves put on it in a second, or in a longer bin of a long run.
    pub peak: f64,
    /// What moves put on it in 95 % of all periods of five minutes, at most.
    pub five_minutes_p95: f64,
    /// Bytes of moves.
    pub bytes: f64,
    /// Of what tenants would have sent: the part that they could not, while VMs moved.
    pub tenants_lost: f64,
    /// The largest part that they lost at any moment.
    pub tenants_lost_most: f64,
    /// Rates of moves over time.
    #[serde(skip)]
    pub moves: Vec<f64>,
    /// Rates of tenants over time.
    #[serde(skip)]
    pub tenants: Vec<f64>,
}

/// The result of one run.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// The name of the strategy.
    pub strategy: &'static str,
    /// What decided about everything that is left to chance.
    pub seed: u64,
    /// Until the last VM that moved ran at its target.
    pub seconds: f64,
    /// VMs that had to leave.
    pub vms: usize,
    /// VMs that did.
    pub moved: usize,
    /// Moves that were given up because a VM did not converge.
    pub gave_up: u32,
    /// Bytes on links between racks.
    pub bytes: Bytes,
    /// Against stock QEMU.
    pub saving: Saving,
    /// What kept it from being faster.
    pub held_by: HeldBy,
    /// What no way of moving could do without.
    pub floor: Floor,
    /// Stops, milliseconds, the shortest first.
    #[serde(skip)]
    pub stops_ms: Vec<f64>,
    /// When VMs had moved, seconds from the beginning.
    #[serde(skip)]
    pub moved_at: Vec<f64>,
    /// Links between racks.
    pub lanes: Vec<LaneUse>,
    /// Seconds between two rates of a lane.
    pub bin_seconds: f64,
    /// Moments at which something happened: what the run cost is in proportion to them.
    pub events: u64,
}

impl Outcome {
    /// Every VM has left.
    pub fn emptied(&self) -> bool {
        self.moved == self.vms
    }

    /// The run was done in time.
    pub fn keeps(&self, deadline_ns: u64) -> bool {
        self.emptied() && self.seconds <= deadline_ns as f64 / SECOND as f64
    }

    /// The stop that so many percent of the VMs do not exceed, milliseconds.
    pub fn stop_ms(&self, percent: usize) -> f64 {
        percentile(&self.stops_ms, percent)
    }

    /// The link that comes nearest to what it may carry.
    pub fn busiest(&self) -> Option<&LaneUse> {
        self.lanes.iter().max_by(|a, b| {
            let of = |lane: &LaneUse| lane.bytes / lane.allowed;
            of(a).total_cmp(&of(b))
        })
    }

    /// The largest part that tenants lost on any link.
    pub fn tenants_lost(&self) -> f64 {
        self.lanes.iter().map(|lane| lane.tenants_lost).fold(0.0, f64::max)
    }
}

/// Of sorted values, the one that so many percent do not exceed; 0 of none.
pub fn percentile(sorted: &[f64], percent: usize) -> f64 {
    let last = sorted.len().saturating_sub(1);
    sorted.get((last * percent).div_ceil(100)).copied().unwrap_or(0.0)
}

/// Rates on a lane now, and what they came to.
#[derive(Clone, Copy, Debug, Default)]
struct OnLane {
    moves: f64,
    tenants: f64,
    missed: f64,
    wanted_bytes: f64,
    missed_bytes: f64,
    missed_most: f64,
}

/// Collects while a run goes on.
pub(super) struct Measures {
    pub(super) bytes: Bytes,
    pub(super) saving: Saving,
    pub(super) gave_up: u32,
    /// VMs that send now, by what holds them back.
    pub(super) held: HeldBy,
    held_by: HeldBy,
    trace: Trace,
    lanes: Vec<OnLane>,
    stops_ms: Vec<f64>,
    moved_at: Vec<f64>,
}

impl Measures {
    pub(super) fn new(lanes: usize) -> Self {
        Self {
            bytes: Bytes::default(),
            saving: Saving::default(),
            gave_up: 0,
            held: HeldBy::default(),
            held_by: HeldBy::default(),
            trace: Trace::new(lanes),
            lanes: vec![OnLane::default(); lanes],
            stops_ms: Vec::new(),
            moved_at: Vec::new(),
        }
    }

    /// From now on lanes carry so much of moves, so much of tenants, and so much of tenants not.
    pub(super) fn set(&mut self, loads: impl Iterator<Item = (f64, f64, f64)>) {
        for (lane, (moves, tenants, missed)) in self.lanes.iter_mut().zip(loads) {
            // What arithmetic leaves is no loss.
            let missed = if missed < 1.0 { 0.0 } else { missed };
            (lane.moves, lane.tenants, lane.missed) = (moves, tenants, missed);
            let wanted = tenants + missed;
            if wanted > 0.0 {
                lane.missed_most = lane.missed_most.max(missed / wanted);
            }
        }
    }

    pub(super) fn advance(&mut self, from: u64, to: u64) {
        let seconds = (to - from) as f64 / SECOND as f64;
        self.held_by.add(&self.held, seconds);
        for (number, lane) in self.lanes.iter_mut().enumerate() {
            self.trace.add(number, from, to, lane.moves, lane.tenants);
            lane.wanted_bytes += (lane.tenants + lane.missed) * seconds;
            lane.missed_bytes += lane.missed * seconds;
        }
    }

    pub(super) fn moved(&mut self, now: u64, stop_ns: u64) {
        self.moved_at.push(now as f64 / SECOND as f64);
        self.stops_ms.push(stop_ns as f64 / 1e6);
    }
}

impl Run<'_> {
    pub(super) fn outcome(mut self, seed: u64) -> Outcome {
        let ways: Vec<_> = self.sessions.iter().map(|session| session.way).collect();
        let floor = floor(self.scenario, self.population, &ways, &mut self.network);
        let measures = self.measures;
        let mut held_by = HeldBy::default();
        held_by.add(&measures.held_by, 1.0 / measures.held_by.total().max(1e-9));
        let mut stops_ms = measures.stops_ms;
        stops_ms.sort_unstable_by(f64::total_cmp);
        let lanes = self.lanes.iter().zip(&measures.lanes).enumerate();
        let lanes = lanes.map(|(number, (&lane, on))| {
            let (moves, tenants) = measures.trace.rates(number);
            let (from, to) = self.network.ends(lane);
            LaneUse {
                name: self.network.lane_name(lane),
                ends: (from.to_owned(), to.to_owned()),
                rate: self.network.rate(lane),
                allowed: self.network.allowed(lane),
                peak: moves.iter().copied().fold(0.0, f64::max),
                five_minutes_p95: five_minutes_p95(&moves, measures.trace.bin_seconds()),
                bytes: moves.iter().sum::<f64>() * measures.trace.bin_seconds(),
                tenants_lost: on.missed_bytes / on.wanted_bytes.max(1.0),
                tenants_lost_most: on.missed_most,
                moves,
                tenants,
            }
        });
        Outcome {
            strategy: self.strategy.name,
            seed,
            seconds: measures.moved_at.last().copied().unwrap_or(0.0),
            vms: self.sessions.len(),
            moved: self.sessions.iter().filter(|one| one.phase == Phase::Moved).count(),
            gave_up: measures.gave_up,
            held_by,
            bytes: measures.bytes,
            saving: measures.saving,
            floor,
            stops_ms,
            moved_at: measures.moved_at,
            lanes: lanes.collect(),
            bin_seconds: measures.trace.bin_seconds(),
            events: self.events,
        }
    }
}

/// Of means over five minutes, one after the other: what 95 % of them do not exceed.
fn five_minutes_p95(rates: &[f64], bin_seconds: f64) -> f64 {
    let bins = ((300.0 / bin_seconds) as usize).max(1);
    let means = rates.chunks(bins).map(|part| part.iter().sum::<f64>() / bins as f64);
    let mut means: Vec<f64> = means.collect();
    means.sort_unstable_by(f64::total_cmp);
    percentile(&means, 95)
}
