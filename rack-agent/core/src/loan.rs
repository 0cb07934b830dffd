//! What the source of a migration still owes to a VM that it has handed over.
//!
//! In a post-copy the source lends the pages of its stopped guest. A loan that ends too early loses
//! the VM, whereas a loan that lasts too long only costs memory: each page is sent only if the guest
//! has not run. So nothing but a guest that is known to run ends a loan.

use crate::adopt::{Guest, Migration, Seen, classify};
use crate::{LocalRole, PostCopyPart, Role, Side, Step, VmState, Writing};

/// What follows for a loan from one look at its guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The migration has stopped the guest for good. Nobody else should be able to resume it.
    Guard,
    /// The look proves nothing, and the loan goes on.
    GoOn,
    /// The guest runs here again, so its pages would corrupt the target's copy.
    End,
}

/// Judges a look that began after the handover. `seen` is none if the look got no answer.
///
/// A [`VmState`] cannot decide this, because it counts the pause of a last pass as running.
#[must_use]
pub fn verdict(seen: Option<Seen>) -> Verdict {
    if planted!(PauseEndsLoan) && seen.is_some_and(|it| classify(Role::Run, it) == VmState::Running)
    {
        return Verdict::End;
    }
    match seen.map(|seen| (seen.guest, seen.migration)) {
        // libvirt may not have heard of the pause yet. Nobody can resume a guest that still migrates.
        Some((_, Migration::Active)) => Verdict::GoOn,
        Some((Guest::Running, _)) => Verdict::End,
        Some((Guest::PostMigrate, Migration::Completed)) => Verdict::Guard,
        _ => Verdict::GoOn,
    }
}

/// Whether a step of an act ends the VM's loan: a source that keeps its VM lends no more.
#[must_use]
pub fn ends_with(step: Step) -> bool {
    matches!(step, Step::EndLoan | Step::Write(Writing::Owned(_) | Writing::Unmarked))
}

/// Whether an agent ends the loan of an earlier one, for a VM that it adopts in this state.
#[must_use]
pub fn ends_at_adoption(state: VmState) -> bool {
    matches!(state, VmState::Running | VmState::Paused)
}

/// How long the shutdown of a host waits for one of its VMs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    /// No other host needs this copy.
    No,
    /// The copy is being sent. Its stream may end at any moment, and libvirt reports that late.
    ForStream,
    /// The target may run only after this host has reported that its copy has stopped.
    ForHandover,
    /// The VM is lost unless its target gets the pages of this copy.
    ForPages,
}

/// What a shutdown waits for. It does not wait for an arriving VM, which would only die here.
#[must_use]
pub fn at_shutdown(standing: &LocalRole, state: VmState, part: Option<PostCopyPart>) -> Wait {
    let leaves = standing.mark.is_some_and(|mark| mark.side == Side::Source);
    match state {
        VmState::Dead => Wait::No,
        _ if part == Some(PostCopyPart::Lends) && !planted!(LenderShutsDown) => Wait::ForPages,
        VmState::MovedOut | VmState::Unknown if leaves && !planted!(HandoverNotAwaited) => {
            Wait::ForHandover
        }
        _ if leaves && !planted!(HandoverNotAwaited) => Wait::ForStream,
        _ => Wait::No,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mark, MigrationId};

    #[test]
    fn only_a_guest_that_is_known_to_run_ends_a_loan() {
        use Verdict::{End, GoOn, Guard};
        let migrations = [Migration::Active, Migration::Completed, Migration::None];
        for (guest, expected) in [
            (Guest::Running, [GoOn, End, End]),
            (Guest::FinishMigrate, [GoOn, GoOn, GoOn]),
            (Guest::PostMigrate, [GoOn, Guard, GoOn]),
            (Guest::Suspended, [GoOn, GoOn, GoOn]),
            (Guest::Stopped, [GoOn, GoOn, GoOn]),
            (Guest::Prelaunch, [GoOn, GoOn, GoOn]),
            (Guest::InMigrate, [GoOn, GoOn, GoOn]),
        ] {
            let found = migrations.map(|migration| verdict(Some(Seen { guest, migration })));
            assert_eq!(found, expected, "{guest:?}");
        }
        assert_eq!(verdict(None), GoOn);
    }

    #[test]
    fn a_shutdown_waits_for_what_other_hosts_need() {
        use PostCopyPart::{Lends, Pulls};
        let (source, target) = (Some(Side::Source), Some(Side::Target));
        for (side, state, part, expected) in [
            (source, VmState::MovedOut, Some(Lends), Wait::ForPages),
            (source, VmState::Running, Some(Lends), Wait::ForPages),
            (source, VmState::Unknown, Some(Lends), Wait::ForPages),
            (source, VmState::Dead, Some(Lends), Wait::No),
            (source, VmState::MovedOut, None, Wait::ForHandover),
            (source, VmState::Unknown, None, Wait::ForHandover),
            (source, VmState::Running, None, Wait::ForStream),
            (source, VmState::Dead, None, Wait::No),
            (target, VmState::Loaded, Some(Pulls), Wait::No),
            (None, VmState::Running, Some(Pulls), Wait::No),
            (None, VmState::Unknown, None, Wait::No),
        ] {
            let mark = side.map(|side| Mark { migration: MigrationId(1), generation: 2, side });
            let standing = LocalRole { mark, ..LocalRole::owned(1) };
            assert_eq!(at_shutdown(&standing, state, part), expected, "{side:?} {state} {part:?}");
        }
    }
}
