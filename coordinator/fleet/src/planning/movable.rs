//! Whether a VM can leave its host, as far as the coordinator knows.

use rackferry_model::{RunState, VmName, manager::ManagedVmState};

use crate::{
    hosts::capacity,
    ownership::{can_leave, spec, unanswered, unmanaged},
    records::MigrationRecord,
    refusal::Refusal,
    scheduling::{jobs, pause},
    state::State,
};

/// Why a VM cannot leave its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Immovable {
    #[error("its QEMU is gone")]
    Dead,
    #[error("it runs on a host that does not own it")]
    Astray,
    #[error("another copy of it, whose QEMU does not answer, may run")]
    UnclearCopy,
    #[error("its post-copy is not complete")]
    LacksPages,
    #[error("its agent has no spec to start it elsewhere")]
    NoSpec,
    /// The VM's agent may not be believed.
    #[error("its agent reports another spec than the registered one (rackferry vm spec)")]
    OtherSpec,
    /// The VM could move without its protection.
    #[error("it is paused, so its backup gets no last checkpoint")]
    PausedAndProtected,
    #[error("it is paused")]
    Paused,
    #[error("its QEMU does not answer")]
    Silent,
    #[error("it does not run yet")]
    NotRunning,
}

/// Why a VM cannot move, if so; refused at once if it moves already or its agent is away.
pub(crate) fn movable(state: &State, name: &VmName) -> Result<Option<Immovable>, Refusal> {
    if let Some(migration) = state.move_of(name).filter(|&id| !capacity::gives_way(state, id)) {
        return Err(Refusal::VmBusy { vm: name.clone(), migration });
    }
    why_immovable(state, name)
}

/// Like [`movable`], for a client that asks for this VM alone, and so need not wait for its job.
pub(super) fn movable_alone(state: &State, name: &VmName) -> Result<Option<Immovable>, Refusal> {
    if held_by_job(state, name).is_some() {
        why_immovable(state, name)
    } else {
        movable(state, name)
    }
}

fn why_immovable(state: &State, name: &VmName) -> Result<Option<Immovable>, Refusal> {
    let vm = state.known_vm(name)?;
    if state.is_declared_dead(&vm.owner) {
        return Ok(Some(Immovable::Dead));
    }
    if !state.is_connected(&vm.owner) {
        return Err(Refusal::Disconnected(vm.owner.clone()));
    }
    if let Some(vm) = state.manager.vms().get(name) {
        let is_off = vm.state == ManagedVmState::Off && state.manager.silence().is_none();
        return match state.manager.why_stuck(vm) {
            _ if is_off => Ok(Some(Immovable::Dead)),
            Some(why) => Err(Refusal::NotMovable(vec![(name.clone(), why)])),
            None => Ok(None),
        };
    }
    if state.reports.astray.contains(name)
        || unmanaged::unmanaged_copies(state, name).any(|host| *host != vm.owner)
    {
        return Ok(Some(Immovable::Astray));
    }
    if unanswered::has_unclear_copy(state, name) {
        return Ok(Some(Immovable::UnclearCopy));
    }
    let Some(listed) = state.listed_vm(&vm.owner, name) else {
        return Ok(Some(Immovable::Dead));
    };
    if listed.lacks_pages() {
        return Ok(Some(Immovable::LacksPages));
    }
    // A paused VM gets no last checkpoint.
    let leaves = can_leave(listed) && !state.store.is_protected(name);
    let run_state = if leaves { RunState::Running } else { listed.run_state };
    Ok(match run_state {
        RunState::Running if listed.spec_toml.is_empty() => Some(Immovable::NoSpec),
        RunState::Running if spec::spec_differs(state, &vm.owner, listed) => {
            Some(Immovable::OtherSpec)
        }
        RunState::Running => None,
        RunState::Paused if can_leave(listed) => Some(Immovable::PausedAndProtected),
        RunState::Paused => Some(Immovable::Paused),
        RunState::Dead => Some(Immovable::Dead),
        // Hosts that are overloaded answer late, and are the ones to be emptied: the move waits
        // for the answer.
        RunState::Unknown if !unanswered::is_unanswered(state, &vm.owner, name) => None,
        RunState::Unknown => Some(Immovable::Silent),
        RunState::Incoming | RunState::Loaded | RunState::MovedOut => Some(Immovable::NotRunning),
    })
}

/// The migration of a VM that waits for its job, in an evacuation that is not paused.
pub(super) fn held_by_job<'a>(state: &'a State, vm: &VmName) -> Option<&'a MigrationRecord> {
    let migration = state.store.migration(state.move_of(vm)?)?;
    jobs::busy_job(state, migration)?;
    (!pause::is_paused(state, migration.evacuation?)).then_some(migration)
}
