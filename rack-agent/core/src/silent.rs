//! QEMUs that do not answer, and VMs whose source session was lost with its task.

use rackferry_migrator_protocol::session::source::Outcome;

use crate::VmState;
use crate::adopt::{Migration, Seen, classify};

/// What an agent knows of what a QEMU does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Known {
    state: VmState,
    /// How often a session or an act has noted it.
    noted: u32,
}

/// A QEMU was asked what it does, when this was known of it.
#[derive(Clone, Copy, Debug)]
pub struct Asked(u32);

impl Known {
    /// What its first look says.
    #[must_use]
    pub const fn new(state: VmState) -> Self {
        Self { state, noted: 0 }
    }

    /// What it was last known to do.
    #[must_use]
    pub const fn last(self) -> VmState {
        self.state
    }

    /// Notes what a session or an act knows of it: it may not answer any more.
    pub fn note(&mut self, state: VmState) {
        if !planted!(SilentIsAsBefore) {
            *self = Self { state, noted: self.noted.wrapping_add(1) };
        }
    }

    /// QEMU is asked now.
    #[must_use]
    pub const fn asked(self) -> Asked {
        Asked(self.noted)
    }

    /// What it does, by its answer; none if none came. An answer that it was asked for before a
    /// note is older than that.
    pub fn answered(&mut self, asked: Asked, answer: Option<VmState>) -> VmState {
        match answer {
            Some(state) if self.noted == asked.0 => self.state = state,
            Some(_) => {}
            None => return unanswered(self.state),
        }
        self.state
    }
}

/// What is known of a QEMU that does not answer, by what it was last known to do. One that a
/// migration has stopped for good runs again only if its agent lets it; everything else may be over
/// by now.
fn unanswered(last: VmState) -> VmState {
    match last {
        VmState::MovedOut | VmState::Dead => last,
        _ if planted!(SilentIsAsBefore) => last,
        _ => VmState::Unknown,
    }
}

/// What became of a VM whose source session was lost: what its QEMU makes of that, once its streams
/// are closed. `seen` is none if its process is gone. None as long as its migration is not over.
pub fn after_loss(seen: Option<Seen>) -> Option<Outcome> {
    let why = "its session in the agent ended unexpectedly".to_owned();
    if planted!(LostIsStopped) {
        return Some(Outcome::Stopped(why));
    }
    let Some(seen) = seen else { return Some(Outcome::VmLost(why)) };
    if seen.migration == Migration::Active {
        return None;
    }
    Some(match classify(crate::Role::Run, seen) {
        VmState::MovedOut => Outcome::Stopped(why),
        _ => Outcome::RolledBack(why),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adopt::Guest;

    #[test]
    fn only_what_has_stopped_for_good_is_known_of_a_silent_qemu() {
        for state in [VmState::Running, VmState::Paused, VmState::Incoming, VmState::Loaded] {
            assert_eq!(unanswered(state), VmState::Unknown, "{state}");
        }
        for state in [VmState::MovedOut, VmState::Dead] {
            assert_eq!(unanswered(state), state);
        }
    }

    #[test]
    fn what_a_session_has_noted_is_newer_than_an_answer_to_an_earlier_question() {
        let mut known = Known::new(VmState::Running);
        let asked = known.asked();
        known.note(VmState::MovedOut);
        assert_eq!(known.answered(asked, Some(VmState::Running)), VmState::MovedOut);
        assert_eq!(known.answered(known.asked(), None), VmState::MovedOut);
        // The VM is let run, and does not say whether it does.
        known.note(VmState::Unknown);
        assert_eq!(known.answered(known.asked(), None), VmState::Unknown);
        assert_eq!(known.answered(known.asked(), Some(VmState::Running)), VmState::Running);
        assert_eq!(
            (known.last(), known.answered(known.asked(), None)),
            (VmState::Running, VmState::Unknown)
        );
    }

    /// Stopped is the one word that lets the target run.
    #[test]
    fn a_lost_session_is_followed_by_what_its_qemu_says() {
        let after = |guest, migration| after_loss(Some(Seen { guest, migration }));
        assert_eq!(after(Guest::FinishMigrate, Migration::Active), None);
        assert_eq!(after(Guest::Running, Migration::Active), None);
        assert!(matches!(after(Guest::Running, Migration::None), Some(Outcome::RolledBack(_))));
        let moved = after(Guest::PostMigrate, Migration::Completed);
        assert!(matches!(moved, Some(Outcome::Stopped(_))));
        assert!(matches!(after_loss(None), Some(Outcome::VmLost(_))));
    }
}
