//! Adoption of QEMUs that an earlier agent left: first classified, then changed.
//!
//! | left | seen | done |
//! |---|---|---|
//! | it belongs here | a migration that is not over | cancel it: its session died with the agent, so it can only end |
//! | it belongs here | never let run | let it run: the agent died just before it did |
//! | it was leaving | stopped by its migration, which has failed | let it run: its target was never told to |
//! | it was leaving | it runs or is paused, and its migration is over and has not completed | write down that it stays: no session is left to do that |
//! | it arrives | it runs | write down that it belongs here: only the owner lets a VM go |
//! | anything | anything else | adopt it |
//!
//! After each step it is looked at again, until it can be adopted.

use crate::{LocalRole, Role, VmState, Writing};

/// What QEMU says of its guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guest {
    Running,
    /// The guest has suspended itself.
    Suspended,
    /// Stopped for the last pass of a migration.
    FinishMigrate,
    /// Stopped for good after a migration.
    PostMigrate,
    /// QEMU waits for its migration stream, or reads it.
    InMigrate,
    /// The guest has never been let run.
    Prelaunch,
    /// Stopped in some other way.
    Stopped,
}

/// What QEMU says of its migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Migration {
    /// There was none, or it failed, or was cancelled.
    None,
    /// Under way.
    Active,
    /// The migration succeeded.
    Completed,
}

/// What QEMU says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    pub guest: Guest,
    pub migration: Migration,
}

/// What a VM does, by its role and by what its QEMU says.
pub fn classify(role: Role, seen: Seen) -> VmState {
    match (seen.guest, role) {
        // Its migration has failed, and QEMU has left it stopped: it was paused before, or its
        // disks were out of reach.
        (Guest::PostMigrate | Guest::FinishMigrate, Role::Run)
            if seen.migration == Migration::None =>
        {
            VmState::Paused
        }
        (Guest::PostMigrate, _) => VmState::MovedOut,
        // Nothing but postmigrate follows, in a moment.
        (Guest::FinishMigrate, Role::Run) if seen.migration == Migration::Completed => {
            VmState::MovedOut
        }
        (Guest::InMigrate, _) => VmState::Incoming,
        (Guest::Running | Guest::FinishMigrate, _) => VmState::Running,
        // Wakes by itself, unless it has never been let go.
        (Guest::Suspended, Role::Run) => VmState::Running,
        (_, Role::Run) => VmState::Paused,
        (_, Role::Incoming) if seen.migration == Migration::Completed => VmState::Loaded,
        (_, Role::Incoming) => VmState::Incoming,
    }
}

/// What is done about a VM that an earlier agent has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adoption {
    /// Cancel its migration and wait until it is over.
    Cancel,
    LetRun,
    /// Write this down.
    Write(Writing),
    /// The VM has settled in this state: manage it.
    Adopt(VmState),
}

/// What is done next about a VM that an earlier agent has left.
///
/// `attached`: its QEMU was started by its operator, who lets it run as well.
pub fn adoption(standing: &LocalRole, attached: bool, seen: Seen) -> Adoption {
    let state = classify(standing.role, seen);
    match (standing.role, seen.guest) {
        (Role::Run, _) if seen.migration == Migration::Active && !planted!(AdoptsMoving) => {
            Adoption::Cancel
        }
        (Role::Run, Guest::Prelaunch) if !attached => Adoption::LetRun,
        (Role::Run, Guest::FinishMigrate)
            if seen.migration == Migration::None && standing.mark.is_some() =>
        {
            Adoption::LetRun
        }
        // Its operator has yet to let it run.
        (Role::Run, Guest::Prelaunch) => Adoption::Adopt(state),
        (Role::Run, _)
            if matches!(state, VmState::Running | VmState::Paused)
                && seen.migration != Migration::Active
                && standing.mark.is_some() =>
        {
            Adoption::Write(Writing::Unmarked)
        }
        (Role::Incoming, _) if state == VmState::Running => {
            let generation = standing.mark.map_or(standing.generation, |mark| mark.generation);
            Adoption::Write(Writing::Owned(generation))
        }
        _ => Adoption::Adopt(state),
    }
}
