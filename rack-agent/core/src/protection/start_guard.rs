//! When a primary must not be started or migrated by hand, because its backup may take over (decision
//! 219).
//!
//! **Invariant:** from the end of the agent or an overdue checkpoint on, the definition is barred, a
//! migration to another host is cancelled, and each new QEMU is kept suspended unless an operator
//! resumes it. So is a primary that has got a new network card. The guard resumes a new QEMU only if
//! the backup will never run. Without a shared disk, a migration is cancelled even before that.

use std::collections::BTreeSet;
use std::time::Duration;

use super::custody::OVERDUE_AFTER;

/// The coordinators may have ordered a failover for an overdue checkpoint. That order reaches the
/// backup within this, and ends the checkpoints that have come again.
const ORDERED_WITHIN: Duration = Duration::from_secs(3);

/// What the guard of a primary's start finds out about the agent. Times count from its own start.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    pub at: Duration,
    /// The backup has confirmed a checkpoint since the last look.
    pub has_checkpoint: bool,
    pub has_agent: bool,
}

/// The QEMU that has the domain's name now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Qemu {
    pub pid: u32,
    pub state: QemuState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QemuState {
    /// It runs since its start, or libvirt has resumed it by itself, as after a cancelled migration.
    Running,
    /// It runs as after `virsh resume`.
    Resumed,
    /// It runs, and has come from another host, so it is the only copy that does.
    Migrated,
    /// It is paused as by `virsh suspend`.
    Suspended,
    Other,
}

#[derive(Debug)]
pub struct StartGuard {
    primary: Option<u32>,
    has_shared_disk: bool,
    /// The primary's network cards at the last look.
    cards: BTreeSet<String>,
    checkpointed: Duration,
    /// When a checkpoint was last overdue, until a much later one shows that no failover has followed.
    overdue: Option<Duration>,
    /// The last QEMU that needs no suspension. An operator who resumes one has the last word.
    known: Option<u32>,
    suspended: Option<u32>,
}

impl StartGuard {
    /// `primary` is the process id of the pair's QEMU, and `cards` are the network cards that it has.
    pub fn new(primary: Option<u32>, has_shared_disk: bool, cards: BTreeSet<String>) -> Self {
        Self {
            primary,
            has_shared_disk,
            cards,
            checkpointed: Duration::ZERO,
            overdue: None,
            known: primary,
            suspended: None,
        }
    }

    /// Whether the definition must be barred. None leaves it as it is.
    pub fn bars(&mut self, Look { at, has_checkpoint, has_agent }: Look) -> Option<bool> {
        if has_checkpoint {
            self.checkpointed = at;
            self.overdue.take_if(|then| at >= *then + ORDERED_WITHIN || planted!(BarLiftedAtOnce));
        } else if at >= self.checkpointed + OVERDUE_AFTER && !planted!(OverdueNotBarred) {
            self.overdue = Some(at);
        }
        let is_due = !has_agent || self.overdue.is_some();
        (is_due || has_checkpoint).then_some(is_due)
    }

    /// Nothing holds the packets of a new card, so the primary then counts as a new QEMU.
    pub fn see_cards(&mut self, pid: u32, cards: BTreeSet<String>) {
        if Some(pid) == self.primary {
            self.known.take_if(|_| !cards.is_subset(&self.cards));
            self.cards = cards;
        }
    }

    /// Whether this QEMU must be suspended while the bar is due. A start may come before the bar, or
    /// not use the barred definition.
    pub fn suspends(&mut self, Qemu { pid, state }: Qemu) -> bool {
        let is_known = self.known == Some(pid);
        match state {
            // An operator has resumed it, so a later pause is not the guard's to end.
            QemuState::Resumed if is_known => self.suspended = None,
            QemuState::Running if is_known && self.suspended != Some(pid) => {}
            QemuState::Running if is_known && planted!(RollbackOverrules) => {}
            QemuState::Running | QemuState::Resumed if !planted!(NewcomerRuns) => {
                // A suspension that is not confirmed may have happened.
                self.suspended = Some(pid);
                return true;
            }
            QemuState::Migrated => self.known = Some(pid),
            _ => {}
        }
        false
    }

    /// libvirt has confirmed the last suspension.
    pub fn has_suspended(&mut self) {
        self.known = self.suspended;
    }

    /// Whether a migration of this QEMU to another host must be cancelled. Nothing would hold its packets
    /// there, and libvirt would end a suspension. It may end before the bar `is_due`, and only a shared
    /// disk would show the backup that the domain has left.
    pub fn cancels_migration(&self, pid: u32, is_due: bool) -> bool {
        if !is_due && self.has_shared_disk {
            return false;
        }
        let pid = Some(pid);
        (pid == self.primary && !planted!(SilentPrimaryMigrates))
            || (pid == self.suspended && !planted!(NewcomerMigrates))
            || pid != self.known
    }

    /// Whether the guard resumes this QEMU at its end. Only the backup's answer to a revocation proves
    /// that it never runs: restored coordinators release a primary even after its failover. The primary
    /// itself would go on after that release anyway.
    pub fn resumes(&self, Qemu { pid, state }: Qemu, is_revoked: bool) -> bool {
        (is_revoked || Some(pid) == self.primary || planted!(ReleaseResumes))
            && self.suspended == Some(pid)
            && state == QemuState::Suspended
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use QemuState::{Migrated, Other, Resumed, Running, Suspended};

    fn qemu(pid: u32, state: QemuState) -> Qemu {
        Qemu { pid, state }
    }

    fn cards(all: &[&str]) -> BTreeSet<String> {
        all.iter().map(|it| (*it).to_owned()).collect()
    }

    fn guard() -> StartGuard {
        StartGuard::new(Some(1), true, cards(&["vnet0"]))
    }

    #[test]
    fn only_a_shared_disk_lets_a_primary_leave_before_its_bar() {
        assert!(!guard().cancels_migration(1, false));
        let without = StartGuard::new(Some(1), false, cards(&[]));
        assert!(without.cancels_migration(1, false) && without.cancels_migration(2, false));
    }

    #[test]
    fn a_primary_is_suspended_once_for_each_new_card() {
        let mut guard = guard();
        for (pid, all, suspends) in [
            (1, &["vnet0"][..], false),
            (1, &[], false),
            (2, &["vnet1"], false),
            (1, &["vnet1"], true),
            (1, &["vnet1"], false),
            (1, &["vnet1", "vnet2"], true),
            (1, &["vnet1"], false),
            (1, &["vnet1", "vnet2"], true),
        ] {
            guard.see_cards(pid, cards(all));
            assert_eq!(guard.suspends(qemu(1, Resumed)), suspends, "{pid}: {all:?}");
            if suspends {
                guard.has_suspended();
            }
        }
        assert!(guard.resumes(qemu(1, Suspended), false));
    }

    #[test]
    fn the_bar_follows_the_checkpoints_and_the_agent() {
        let mut guard = guard();
        for (seconds, has_checkpoint, has_agent, bars) in [
            (2, false, true, None),
            (3, false, true, Some(true)),
            (5, true, true, Some(true)),
            (7, false, true, Some(true)),
            (7, true, true, Some(false)),
            (9, false, true, None),
            (9, true, false, Some(true)),
        ] {
            let look = Look { at: Duration::from_secs(seconds), has_checkpoint, has_agent };
            assert_eq!(guard.bars(look), bars, "{look:?}");
        }
    }

    #[test]
    fn only_a_qemu_that_was_started_here_is_suspended_until_that_is_confirmed() {
        let mut guard = guard();
        for spared in [qemu(1, Running), qemu(2, Other), qemu(2, Migrated), qemu(2, Running)] {
            assert!(!guard.suspends(spared), "{spared:?}");
        }
        assert!(guard.suspends(qemu(3, Running)) && guard.suspends(qemu(3, Resumed)));
        guard.has_suspended();
        assert!(!guard.suspends(qemu(3, Resumed)));
    }

    #[test]
    fn a_suspension_that_libvirt_has_ended_is_repeated_until_an_operator_ends_it() {
        let mut guard = guard();
        for _ in 0..3 {
            assert!(guard.suspends(qemu(2, Running)) && guard.cancels_migration(2, true));
            guard.has_suspended();
        }
        assert!(!guard.suspends(qemu(2, Resumed)) && !guard.suspends(qemu(2, Running)));
    }

    #[test]
    fn only_a_qemu_that_has_arrived_or_was_resumed_by_hand_may_leave() {
        let mut guard = guard();
        assert!(!guard.suspends(qemu(1, Migrated)) && guard.cancels_migration(1, true));

        assert!(!guard.suspends(qemu(2, Other)) && guard.cancels_migration(2, true));
        assert!(guard.suspends(qemu(2, Running)));
        guard.has_suspended();
        assert!(!guard.suspends(qemu(2, Suspended)) && guard.cancels_migration(2, true));
        assert!(!guard.suspends(qemu(2, Resumed)) && !guard.cancels_migration(2, true));

        assert!(!guard.suspends(qemu(3, Migrated)) && !guard.cancels_migration(3, true));
    }

    #[test]
    fn only_a_revocation_ends_a_suspension_and_only_that_of_the_guard() {
        let mut guard = guard();
        assert!(!guard.resumes(qemu(1, Suspended), true));
        assert!(guard.suspends(qemu(2, Running)));
        guard.has_suspended();
        assert!(guard.resumes(qemu(2, Suspended), true));
        assert!(!guard.resumes(qemu(2, Suspended), false));
        assert!(!guard.resumes(qemu(2, Other), true));

        // The operator resumes it, and suspends it again.
        assert!(!guard.suspends(qemu(2, Resumed)));
        assert!(!guard.resumes(qemu(2, Suspended), true));
    }
}
