//! When the source of a migration may remove its copy. A domain's definition goes with it, and must
//! not be the last one.

use rackferry_model::{End, HostName, MigrationId, VmName, control::VmReport};

use super::{adopt, dead, unmanaged};
use crate::{
    records::{MigrationRecord, Stage, VmRecord},
    state::{Agent, State},
};

/// An agent removes a definition, and reports that, within this.
const REMOVED_WITHIN_NS: u64 = 10_000_000_000;

/// Whether another host is known to have all of the VM that the source of this migration lists.
pub(crate) fn is_superseded(state: &State, migration: &MigrationRecord, copy: &VmReport) -> bool {
    let record = unmanaged::record_of(state, &migration.source, copy);
    let runs_elsewhere = |record: &VmRecord| {
        record.owner != migration.source && adopt::runs_at_owner(state, &record.name)
    };
    let definition_lost = copy.is_domain()
        && match record {
            Some(record) => dead::is_lost_with_its_host(state, record),
            None => state.store.lost(&migration.target, migration.generation),
        };
    // A VM that was lost in post-copy has run on its target, too.
    let has_run_there = migration.has_moved() || migration.result.pages.is_some();
    record.is_some_and(runs_elsewhere) || has_run_there && !definition_lost
}

/// A migration has just ended that leaves nothing of its VM on a host: what the agent still
/// reports of it is about to go.
pub(crate) fn is_being_removed(state: &State, host: &HostName, agent: &Agent, vm: &VmName) -> bool {
    let mut attempts = state.store.attempts(vm).rev();
    let last = attempts.find_map(|one| match one.stage {
        Stage::Ended { at, .. } if one.source == *host => Some((one.has_moved(), at)),
        Stage::Ended { at, .. } if one.target == *host => Some((!one.has_moved(), at)),
        _ => None,
    });
    last.is_some_and(|(goes, at)| {
        goes && state.now.since(at.max(agent.connected)) <= REMOVED_WITHIN_NS
    })
}

/// Whether any domain of a host is about to go because its migration has just ended.
pub(crate) fn removes_domains(state: &State, host: &HostName, agent: &Agent) -> bool {
    let listed = agent.vms.values().filter(|vm| vm.is_domain()).map(|vm| vm.name.clone());
    let others = agent.strangers.iter().flat_map(|all| all.off.iter().chain(&all.names));
    let mut all = listed.chain(others.map(|name| VmName::from(name.as_str())));
    all.any(|vm| is_being_removed(state, host, agent, &vm))
}

/// A move that lost its VM, which is still as that move left it: started again, it needs no
/// trace of the move.
pub(crate) fn is_loss(state: &State, id: MigrationId) -> bool {
    let Some(migration) = state.store.migration(id) else { return false };
    let lost = matches!(migration.stage, Stage::Ended { end: End::Lost, .. });
    let vm = state.store.vm(&migration.vm).filter(|_| lost && migration.managed.is_none());
    vm.is_some_and(|vm| {
        vm.generation <= migration.generation && !adopt::runs_at_owner(state, &vm.name)
    })
}

/// The move that lost a VM: what is left of it is on that move's hosts.
pub(super) fn loss_of<'a>(state: &'a State, vm: &VmName) -> Option<&'a MigrationRecord> {
    let lost = state.store.index().attempts_of_vm(vm).rev().find(|&id| is_loss(state, id))?;
    state.store.migration(lost)
}
