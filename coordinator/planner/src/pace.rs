//! Time that links and hosts need.

use std::collections::BTreeMap;

use rackferry_fleet::RackName;

/// Times that differ by less are the same: bytes decide.
const SAME_TIME: f64 = 1.02;
/// Where bytes are preferred, sums that differ by less are equal: rounding leaves so much.
const SAME_BYTES: f64 = 1.000_001;

/// How fast links and hosts are. By default nothing is known, and bytes alone count.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pace {
    /// Memory and disks that a host goes through, bytes per second; 0: not known.
    pub host_rate: f64,
    /// The most that each VM gets through by itself, bytes per second; empty: as much as its host.
    pub vm_rates: Vec<f64>,
    /// What a VM takes however fast everything is, seconds.
    pub fixed_seconds: f64,
    /// How many VMs leave a host at a time.
    pub outgoing: u32,
    /// How many VMs come to a host at a time.
    pub incoming: u32,
    /// What migrations may put on each lane, bytes per second.
    pub lanes: Vec<f64>,
    /// Numbers of the lanes from a source rack to a target rack, each with the part of the bytes
    /// that takes it.
    pub routes: BTreeMap<(RackName, RackName), Vec<(usize, f64)>>,
    /// What leaves each source host: wherever it goes, that takes its time.
    pub leaving: Vec<Load>,
}

/// VMs that leave a host or come to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub vms: u32,
    /// Their memory and disks.
    pub bytes: u64,
}

impl Load {
    /// This load with one more VM.
    pub(crate) fn with(self, bytes: u64) -> Self {
        Self { vms: self.vms + 1, bytes: self.bytes + bytes }
    }
}

impl Pace {
    /// Whether the speed of hosts is known.
    pub(crate) fn is_known(&self) -> bool {
        self.host_rate > 0.0
    }

    /// Seconds in which a host takes these VMs.
    pub(crate) fn taking(&self, load: Load) -> f64 {
        self.seconds(load, self.incoming)
    }

    /// Seconds that the busiest source needs, whatever the plan.
    pub(crate) fn leaving(&self) -> f64 {
        let seconds = self.leaving.iter().map(|load| self.seconds(*load, self.outgoing));
        seconds.fold(0.0, f64::max)
    }

    fn seconds(&self, load: Load, at_a_time: u32) -> f64 {
        if !self.is_known() {
            return 0.0;
        }
        let turns = f64::from(load.vms.div_ceil(at_a_time.max(1)));
        turns * self.fixed_seconds + load.bytes as f64 / self.host_rate
    }
}

/// Which of plans with these bytes and seconds is the best: of the fastest the one that sends
/// least, or the other way round if bytes are preferred. There is at least one.
pub fn choose(plans: &[(f64, f64)], prefer_bytes: bool) -> usize {
    let bytes = |plan: usize| plans[plan].0;
    let seconds = |plan: usize| plans[plan].1;
    if prefer_bytes {
        least(plans.len(), bytes, SAME_BYTES, seconds)
    } else {
        least(plans.len(), seconds, SAME_TIME, bytes)
    }
}

fn least(
    plans: usize,
    first: impl Fn(usize) -> f64,
    same: f64,
    then: impl Fn(usize) -> f64,
) -> usize {
    let most = (0..plans).map(&first).fold(f64::INFINITY, f64::min) * same;
    let equal = (0..plans).filter(|&plan| first(plan) <= most);
    equal.min_by(|&a, &b| then(a).total_cmp(&then(b))).unwrap_or(0)
}

/// The least time in which `fits` succeeds, but for what counts as the same; `high` if it never
/// does.
pub(crate) fn shortest(mut low: f64, mut high: f64, mut fits: impl FnMut(f64) -> bool) -> f64 {
    // From zero the geometric mean would never rise.
    low = low.max(high * f64::EPSILON);
    while high > low * SAME_TIME {
        let middle = (low * high).sqrt();
        if fits(middle) {
            high = middle;
        } else {
            low = middle;
        }
    }
    high
}
