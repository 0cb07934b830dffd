//! Whether a domain may have run on its target.
//!
//! The source goes on only if the target's copy never ran. libvirt kills a copy whose agent or daemon
//! has ended, and does not say whether it ran. So that is proven before libvirt acts.

use super::Shown;
use crate::adopt::{Guest, Migration, Seen};

/// Whether a guest has never run, by QEMU's answer between two daemons of libvirt. `is_arriving`:
/// libvirt's status file still has the incoming migration.
///
/// Nobody can pause a domain during that job. A guest that has run and stopped by itself is not
/// `is_paused`: QEMU reports another state for it, such as `io-error`.
#[must_use]
pub fn never_ran(is_paused: bool, is_arriving: bool) -> bool {
    (is_paused || planted!(ArrivingNeverRan)) && is_arriving
}

/// A QEMU that libvirt is starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Start {
    /// libvirt gives each start another one.
    pub id: i32,
    /// It is started for an incoming migration, and not to boot or to restore the domain.
    pub is_arriving: bool,
}

/// Whether a QEMU is that of this agent's Prepare, by two looks while that call is unanswered.
///
/// libvirt refuses the call as soon as it finds another QEMU of the domain, so that one is not seen
/// twice. Even if a hook delays the refusal, no QEMU that has a guest's state is taken for ours.
#[must_use]
pub fn is_own_start(earlier: Option<Start>, now: Option<Start>) -> bool {
    earlier == now && now.is_some_and(|start| start.is_arriving)
}

/// The facts about a domain that was to arrive at an earlier agent, once libvirt has no job for it.
#[derive(Clone, Copy, Debug)]
pub struct Orphan {
    pub shown: Shown,
    /// A note proves that libvirt was not told to resume it.
    pub never_resumed: bool,
    pub is_backup: bool,
}

/// What follows for an [`Orphan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// libvirt has finished its migration, and the domain does this.
    Arrived(Seen),
    /// A daemon that was killed early does not know any more that it must kill the copy.
    Kill,
    /// libvirt is about to kill the copy, or to resume it.
    Undecided,
}

impl Orphan {
    #[must_use]
    pub fn fate(&self) -> Fate {
        match self.shown {
            // A backup is paused from its Finish until it takes over.
            Shown::PausedByOperator if self.is_backup => {
                Fate::Arrived(Seen { guest: Guest::Stopped, migration: Migration::Completed })
            }
            Shown::Running | Shown::PausedByOperator => {
                Fate::Arrived(Seen { guest: Guest::Running, migration: Migration::None })
            }
            Shown::PausedByMigration if self.never_resumed => Fate::Kill,
            Shown::PausedByMigration | Shown::Stopped | Shown::Off => Fate::Undecided,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_paused_guest_that_still_arrives_never_ran() {
        let cases = [(true, true), (true, false), (false, true), (false, false)];
        let found = cases.map(|(is_paused, is_arriving)| never_ran(is_paused, is_arriving));
        assert_eq!(found, [true, false, false, false]);
    }

    #[test]
    fn only_an_arrival_that_outlasts_two_looks_is_the_start_of_a_prepare() {
        let [ours, next, booted] = [(7, true), (8, true), (7, false)]
            .map(|(id, is_arriving)| Some(Start { id, is_arriving }));
        assert!(is_own_start(ours, ours));
        for (earlier, now) in [(None, ours), (ours, next), (booted, booted), (None, None)] {
            assert!(!is_own_start(earlier, now), "{earlier:?}, {now:?}");
        }
    }

    #[test]
    fn only_an_orphan_that_was_never_resumed_is_killed() {
        use Shown::{Off, PausedByMigration, PausedByOperator, Running, Stopped};
        for shown in [Running, PausedByMigration, PausedByOperator, Stopped, Off] {
            let is_killed = [false, true].map(|never_resumed| {
                Orphan { shown, never_resumed, is_backup: false }.fate() == Fate::Kill
            });
            assert_eq!(is_killed, [false, shown == PausedByMigration], "{shown:?}");
        }
    }
}
