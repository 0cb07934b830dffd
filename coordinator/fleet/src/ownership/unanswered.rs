//! VMs whose QEMU does not answer its agent. A migration that waits for one ends with that reason
//! while the source certainly owns the VM; after the commit, only an answer or the end of the QEMU
//! settles which copy runs.

use rackferry_model::{HostName, MigrationId, RunState, VmName};

use super::{reconcile, table::Passed};
use crate::{
    records::MigrationRecord,
    state::{Source, State},
};

/// The QEMU of a VM has not answered its agent for longer than hosts may be silent.
pub(crate) fn is_unanswered(state: &State, host: &HostName, vm: &VmName) -> bool {
    let Some(agent) = state.reports.agents.get(host) else { return false };
    let unknown = agent.vms.get(vm).is_some_and(|vm| vm.run_state == RunState::Unknown);
    let since = agent.state_since(vm);
    unknown && state.now.since(since) > state.limits.host_silence_timeout_ns
}

/// A host that does not own a VM has a copy of it which has not answered for as long, and may
/// run: no commit of the VM is granted meanwhile.
pub(crate) fn has_unclear_copy(state: &State, vm: &VmName) -> bool {
    state.reports.unclear.hosts_of(vm).any(|host| is_unanswered(state, host, vm))
}

/// Why a move waits no longer, if one of its QEMUs has not answered for too long.
pub(crate) fn unanswered(state: &State, migration: &MigrationRecord) -> Option<String> {
    let ends = [&migration.source, &migration.target];
    let silent = ends.into_iter().find(|host| is_unanswered(state, host, &migration.vm))?;
    Some(format!("the VM's QEMU on {silent} does not answer its agent"))
}

/// Ends a move that waits for a QEMU, if no session lives that would end it by itself.
pub(super) fn give_up_unanswered(state: &mut State, id: MigrationId) {
    let Some(migration) = state.store.migration(id) else { return };
    let Some(why) = unanswered(state, migration) else { return };
    let cancelled = migration.cancelled;
    let passed = reconcile::passed(state, id);
    let Some(live) = state.live.get_mut(&id) else { return };
    let waits = match passed {
        Some(Passed::Preparing) => true,
        Some(Passed::Copying) => cancelled || live.source == Source::Unknown,
        _ => false,
    };
    if waits {
        live.reason.get_or_insert(why);
        return reconcile::roll_back(state, id);
    }
    // The migration is shown as one that needs a person by now.
    state.touch(id);
}
