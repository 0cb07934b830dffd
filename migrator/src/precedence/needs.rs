//! How much an agent weighs beside the VMs of its host.

use std::time::Duration;

/// The weight of one connection that copies, in VMs. Stock QEMU copies on the share of its VM, and
/// gets most of that on the source and all of it on the target.
const PER_COPY: f64 = 1.0;
/// The weight of all work in the background together. With less, the agent would answer late on a
/// full host.
const BACKGROUND: f64 = 0.25;

/// A runtime that runs a task so late would soon miss claims and heartbeats.
const LATE: Duration = Duration::from_millis(250);
/// A doubling of the weight is taken back after so many looks that were not late.
const CALM_LOOKS: u32 = 20;
/// So many doublings lead from the least weight beyond the one that the agent usually has.
const DOUBLINGS_MOST: u32 = 6;

/// Who waits for a piece of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Nobody.
    Background,
    /// An operator.
    Copy,
    /// A VM.
    Urgent,
}

/// What the agent's work needs of the CPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Needs {
    background: u32,
    copies: u32,
    urgent: u32,
    doublings: u32,
    calm_looks: u32,
}

impl Needs {
    pub const NONE: Self =
        Self { background: 0, copies: 0, urgent: 0, doublings: 0, calm_looks: 0 };

    /// How many pieces of work of this kind are under way.
    pub fn count(&mut self, kind: Kind) -> &mut u32 {
        match kind {
            Kind::Background => &mut self.background,
            Kind::Copy => &mut self.copies,
            Kind::Urgent => &mut self.urgent,
        }
    }

    /// Takes note of how `late` the runtime has run a task.
    pub fn looked(&mut self, late: Duration) {
        self.calm_looks += 1;
        if late >= LATE {
            (self.doublings, self.calm_looks) = (DOUBLINGS_MOST.min(self.doublings + 1), 0);
        } else if self.calm_looks >= CALM_LOOKS {
            (self.doublings, self.calm_looks) = (self.doublings.saturating_sub(1), 0);
        }
    }

    /// As how many VMs the agent counts; none if it has its usual weight.
    pub fn vms(&self) -> Option<f64> {
        let yields = self.background + self.copies > 0 && self.urgent == 0;
        let vms = (f64::from(self.copies) * PER_COPY).max(BACKGROUND);
        yields.then(|| vms * f64::from(1_u32 << self.doublings))
    }
}

/// The nice value that weighs as much as so many VMs. Each step of the kernel is a factor of 1.25.
pub(super) fn nice_of(vms: f64) -> i32 {
    -vms.log(1.25).round() as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agent_yields_only_while_it_copies_and_nothing_is_urgent() {
        let vms = |(copies, urgent)| Needs { copies, urgent, ..Needs::NONE }.vms();
        assert_eq!(
            [(0, 0), (1, 0), (4, 0), (4, 1), (0, 1)].map(vms),
            [None, Some(1.0), Some(4.0), None, None]
        );
    }

    #[test]
    fn all_work_in_the_background_weighs_less_than_one_copy_and_adds_nothing_to_it() {
        let vms = |(background, copies, urgent)| {
            Needs { background, copies, urgent, ..Needs::NONE }.vms()
        };
        assert_eq!(
            [(1, 0, 0), (9, 0, 0), (9, 1, 0), (9, 0, 1)].map(vms),
            [Some(0.25), Some(0.25), Some(1.0), None]
        );
        let late = Needs { background: 1, doublings: DOUBLINGS_MOST, ..Needs::NONE };
        assert_eq!(late.vms(), Some(16.0));
    }

    #[test]
    fn an_agent_that_runs_late_weighs_more_until_it_has_been_punctual_for_a_while() {
        let mut needs = Needs::NONE;
        *needs.count(Kind::Copy) += 1;
        let mut after = |looks, late| {
            (0..looks).for_each(|_| needs.looked(late));
            needs.vms()
        };
        assert_eq!(after(100, LATE / 2), Some(1.0));
        assert_eq!(after(2, LATE), Some(4.0));
        assert_eq!(after(CALM_LOOKS - 1, Duration::ZERO), Some(4.0));
        assert_eq!(after(1, Duration::ZERO), Some(2.0));
        assert_eq!(after(100, LATE), Some(64.0));
        assert_eq!(after(DOUBLINGS_MOST * CALM_LOOKS, Duration::ZERO), Some(1.0));
    }

    #[test]
    fn nice_values_follow_the_weights_of_the_kernel() {
        assert_eq!([0.5, 1.0, 2.0, 15.0].map(nice_of), [3, 0, -3, -12]);
    }
}
