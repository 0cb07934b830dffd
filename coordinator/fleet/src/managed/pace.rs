//! When the manager is asked for its next list.
//!
//! Invariant: a manager that fails is never asked more often than one that answers.

use super::SECOND_NS;
use crate::records::Moment;

const EVERY_NS: u64 = 10 * SECOND_NS;
/// The pause after a list is so many times as long as lists take, up to a limit.
const REST: u64 = 10;
const REST_MAX_NS: u64 = 300 * SECOND_NS;
/// From the second failure in a row the pause doubles, up to this.
const BACK_OFF_MAX_NS: u64 = 60 * SECOND_NS;
/// No plan or cordon waits for a list that takes longer.
pub(super) const QUICK_NS: u64 = 4 * SECOND_NS;

#[derive(Debug, Default)]
pub(super) struct Pace {
    due: Option<Moment>,
    /// After a failure nothing brings a list before this.
    not_before: Option<Moment>,
    /// What the last list that came has taken.
    last_ns: u64,
    /// What the next is expected to take.
    usual_ns: Option<u64>,
    back_off_ns: u64,
}

impl Pace {
    pub(super) fn is_due(&self, now: Moment, is_needed: bool) -> bool {
        self.not_before <= Some(now) && (is_needed || self.due <= Some(now))
    }

    pub(super) fn would_be_quick(&self, now: Moment) -> bool {
        self.is_due(now, true) && self.usual_ns.is_some_and(|it| it <= QUICK_NS)
    }

    pub(super) fn hurry(&mut self) {
        self.due = self.due.map(|due| Moment(due.0.saturating_sub(EVERY_NS)));
    }

    pub(super) fn answered(&mut self, now: Moment, took_ns: u64, has_failed: bool) {
        let usual_ns = if has_failed {
            self.back_off_ns = (2 * self.back_off_ns).clamp(EVERY_NS, BACK_OFF_MAX_NS);
            // One timeout does not stop all migrations for the longest pause.
            took_ns.min(self.back_off_ns / 2).max(self.usual_ns.unwrap_or(0))
        } else {
            self.back_off_ns = 0;
            // One long list says little: a driver's first reads everything.
            took_ns.min(std::mem::replace(&mut self.last_ns, took_ns))
        };
        let rest_ns = (usual_ns * REST).clamp(EVERY_NS, REST_MAX_NS);
        self.usual_ns = Some(usual_ns);
        self.not_before = has_failed.then_some(Moment(now.0 + rest_ns));
        self.due = Some(Moment(now.0 + rest_ns.max(self.back_off_ns)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seconds of the pause after each list, which takes so many seconds; negative ones fail.
    fn pauses<const N: usize>(lists: [i64; N], is_needed: bool) -> [u64; N] {
        let mut pace = Pace::default();
        lists.map(|took| {
            pace.answered(Moment(0), took.unsigned_abs() * SECOND_NS, took < 0);
            (0..999).find(|it| pace.is_due(Moment(it * SECOND_NS), is_needed)).unwrap()
        })
    }

    #[test]
    fn failures_lengthen_the_pause_and_one_long_list_does_not() {
        assert_eq!(pauses([90, 1, -1, -1, -1, -1, 1], false), [10, 10, 10, 20, 40, 60, 10]);
        assert_eq!(pauses([9, 9, -1, -60, -60, -60], false), [10, 90, 90, 100, 200, 300]);
        assert_eq!(pauses([1, -1, -1, -5], true), [0, 10, 10, 50]);
    }
}
