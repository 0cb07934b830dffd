//! The time that a migration takes beside its copy, learned from an evacuation's finished VMs.
//! Hooks, libvirt and storage decide it, and no plan knows them.

use super::Transfer;
use crate::FIXED_SECONDS;

#[derive(Debug, Default)]
pub(super) struct Overhead {
    sampled: Option<f64>,
    /// The seconds for which each VM's target was prepared.
    prepared: Vec<f64>,
    /// Their median among finished VMs.
    learned: f64,
}

impl Overhead {
    /// `vms` has the same VMs in the same order each time.
    pub fn sample<'a>(&mut self, now: f64, vms: impl ExactSizeIterator<Item = &'a Transfer>) {
        let passed = now - self.sampled.replace(now).unwrap_or(now);
        self.prepared.resize(vms.len(), 0.0);
        let mut finished = Vec::new();
        for (transfer, seconds) in vms.zip(&mut self.prepared) {
            match transfer {
                Transfer::Preparing => *seconds += passed,
                Transfer::Over(1..) => finished.push(*seconds),
                _ => {}
            }
        }
        finished.sort_by(f64::total_cmp);
        self.learned = finished.get(finished.len() / 2).copied().unwrap_or(0.0);
    }

    pub fn prepared(&self) -> &[f64] {
        &self.prepared
    }

    pub fn seconds(&self) -> f64 {
        self.learned.max(FIXED_SECONDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Transfer::{Over, Preparing, Queued};

    #[test]
    fn only_vms_that_have_moved_count() {
        let mut overhead = Overhead::default();
        for now in 100..=108 {
            overhead.sample(now.into(), [Preparing, Over(0), Over(0), Queued].iter());
        }
        assert_eq!(overhead.seconds(), FIXED_SECONDS);
        overhead.sample(200.0, [Over(1000), Over(0), Over(0), Preparing].iter());
        assert_eq!(overhead.seconds(), 8.0);
    }
}
