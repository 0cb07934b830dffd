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

/// Why a VM cannot move whose agent may not be believed.
pub const OTHER_SPEC: &str =
    "its agent reports another spec than the registered one (rackferry vm spec)";

/// Why a VM cannot move that could without its protection.
pub const PAUSED_AND_PROTECTED: &str = "it is paused, so its backup gets no last checkpoint";

/// Why a VM with a second copy does not move.
pub(super) const ASTRAY: &str = "it runs on a host that does not own it";
/// Why a VM does not move whose second copy is silent.
pub(super) const UNCLEAR: &str = "another copy of it, whose QEMU does not answer, may run";
/// Why a VM cannot move whose QEMU died.
pub(crate) const DEAD: &str = "its QEMU is gone";

/// Why a VM cannot move, if so; refused at once if it moves already or its agent is away.
pub(crate) fn movable(state: &State, name: &VmName) -> Result<Option<&'static str>, Refusal> {
    if let Some(migration) = state.move_of(name).filter(|&id| !capacity::gives_way(state, id)) {
        return Err(Refusal::VmBusy { vm: name.clone(), migration });
    }
    why_immovable(state, name)
}

/// The same for a client that asks for this VM alone, and so need not wait for its job.
pub(super) fn movable_alone(state: &State, name: &VmName) -> Result<Option<&'static str>, Refusal> {
    if held_by_job(state, name).is_some() {
        why_immovable(state, name)
    } else {
        movable(state, name)
    }
}

fn why_immovable(state: &State, name: &VmName) -> Result<Option<&'static str>, Refusal> {
    let vm = state.known_vm(name)?;
    if state.is_declared_dead(&vm.owner) {
        return Ok(Some(DEAD));
    }
    if !state.is_connected(&vm.owner) {
        return Err(Refusal::Disconnected(vm.owner.clone()));
    }
    if let Some(vm) = state.manager.vms().get(name) {
        let is_off = vm.state == ManagedVmState::Off && state.manager.silence().is_none();
        return match state.manager.why_stuck(vm) {
            _ if is_off => Ok(Some(DEAD)),
            Some(why) => Err(Refusal::NotMovable(vec![(name.clone(), why)])),
            None => Ok(None),
        };
    }
    if state.reports.astray.contains(name)
        || unmanaged::unmanaged_copies(state, name).any(|host| *host != vm.owner)
    {
        return Ok(Some(ASTRAY));
    }
    if unanswered::has_unclear_copy(state, name) {
        return Ok(Some(UNCLEAR));
    }
    let Some(listed) = state.listed_vm(&vm.owner, name) else {
        return Ok(Some(DEAD));
    };
    if listed.lacks_pages() {
        return Ok(Some("its post-copy is not complete"));
    }
    // A paused VM gets no last checkpoint.
    let leaves = can_leave(listed) && !state.store.is_protected(name);
    let run_state = if leaves { RunState::Running } else { listed.run_state };
    Ok(match run_state {
        RunState::Running if listed.spec_toml.is_empty() => {
            Some("its agent has no spec to start it elsewhere")
        }
        RunState::Running if spec::spec_differs(state, &vm.owner, listed) => Some(OTHER_SPEC),
        RunState::Running => None,
        RunState::Paused if can_leave(listed) => Some(PAUSED_AND_PROTECTED),
        RunState::Paused => Some("it is paused"),
        RunState::Dead => Some(DEAD),
        // Hosts that are overloaded answer late, and are the ones to be emptied: the move waits
        // for the answer.
        RunState::Unknown if !unanswered::is_unanswered(state, &vm.owner, name) => None,
        RunState::Unknown => Some("its QEMU does not answer"),
        RunState::Incoming | RunState::Loaded | RunState::MovedOut => Some("it does not run yet"),
    })
}

/// The migration of a VM that waits for its job, in an evacuation that is not paused.
pub(super) fn held_by_job<'a>(state: &'a State, vm: &VmName) -> Option<&'a MigrationRecord> {
    let migration = state.store.migration(state.move_of(vm)?)?;
    jobs::busy_job(state, migration)?;
    (!pause::is_paused(state, migration.evacuation?)).then_some(migration)
}
