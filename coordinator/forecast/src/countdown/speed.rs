//! The measured speed of an evacuation's links and hosts.

use std::collections::{BTreeSet, VecDeque};

use super::rest::Rest;

/// Speeds are averages over so many seconds,
const WINDOW: f64 = 20.0;
/// and count once they cover so many.
const SHORTEST: f64 = 2.0;

/// Averages of the recent past, in bytes per second.
#[derive(Clone, Debug, Default)]
pub(super) struct Speed {
    /// On all core links together.
    pub core: f64,
    pub lanes: Vec<f64>,
    /// Guest bytes per busy host.
    pub host: f64,
    /// Guest bytes per migration.
    pub migration: f64,
}

/// Sums since the first sample.
#[derive(Clone, Debug, Default)]
struct Sums {
    /// Only seconds in which a migration sent count.
    seconds: f64,
    host_seconds: f64,
    migration_seconds: f64,
    work: f64,
    core: f64,
    lanes: Vec<f64>,
}

#[derive(Debug, Default)]
pub(super) struct Meter {
    sums: VecDeque<Sums>,
    sampled: f64,
    /// The bytes that each VM had sent at the last sample, and the work that it had left.
    before: Vec<(f64, f64)>,
}

impl Meter {
    /// `vms` has the same VMs in the same order each time.
    pub fn sample(&mut self, now: f64, vms: &[Rest<'_>], lanes: usize) {
        let mut sums = self.sums.back().cloned().unwrap_or_default();
        sums.lanes.resize(lanes, 0.0);
        let mut sources = BTreeSet::new();
        let mut targets = BTreeSet::new();
        let mut active = 0.0;
        for (vm, &(sent, work)) in vms.iter().zip(&self.before) {
            // A new attempt counts from zero.
            let sent = (vm.sent - sent).max(0.0);
            let work = (work - vm.work).max(0.0);
            if !vm.is_sending() && sent == 0.0 {
                continue;
            }
            let job = &vm.planned.job;
            sources.insert(job.source);
            targets.insert(job.target);
            active += 1.0;
            // Later passes keep hosts busy, too.
            sums.work += work.max(sent);
            sums.core += sent;
            job.lanes.iter().for_each(|&(lane, part)| sums.lanes[lane] += sent * part);
        }
        let seconds = if active > 0.0 { now - self.sampled } else { 0.0 };
        sums.seconds += seconds;
        sums.host_seconds += seconds * sources.len().min(targets.len()) as f64;
        sums.migration_seconds += seconds * active;
        while self.sums.get(1).is_some_and(|old| sums.seconds - old.seconds >= WINDOW) {
            self.sums.pop_front();
        }
        if seconds > 0.0 || self.sums.is_empty() {
            self.sums.push_back(sums);
        }
        self.sampled = now;
        self.before = vms.iter().map(|vm| (vm.sent, vm.work)).collect();
    }

    pub fn speed(&self) -> Option<Speed> {
        let old = self.sums.front()?;
        let new = self.sums.back()?;
        let seconds = new.seconds - old.seconds;
        let work = new.work - old.work;
        (seconds >= SHORTEST).then(|| Speed {
            core: (new.core - old.core) / seconds,
            lanes: new
                .lanes
                .iter()
                .zip(&old.lanes)
                .map(|(new, old)| (new - old) / seconds)
                .collect(),
            host: work / (new.host_seconds - old.host_seconds),
            migration: work / (new.migration_seconds - old.migration_seconds),
        })
    }
}
