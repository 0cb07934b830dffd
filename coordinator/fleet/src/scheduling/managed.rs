//! When a migration that a manager makes may begin.

use rackferry_model::{End, EvacuationId, HostName, WaitCode, manager::ManagedVmState};

use super::{Scheduling, harm, queue::Blocker};
use crate::{
    hosts::{capacity, rules},
    records::MigrationRecord,
    state::{State, Wait},
};

impl Scheduling {
    pub(crate) fn stream_ended(&mut self, source: &HostName) {
        self.queue.release(&Blocker::Manager(source.clone()));
    }
}

/// A manager queues what it cannot begin, in an order of its own.
pub(super) fn may_start(state: &State, migration: &MigrationRecord) -> Result<(), (Wait, Blocker)> {
    let source = &migration.source;
    let vm = state.manager.vms().get(&migration.vm);
    let busy = vm.filter(|vm| vm.state == ManagedVmState::Busy).map(|_| "it is working on the VM");
    let down = state.manager.unreached.get(source).map(|_| "it reports the source as down");
    let is_unread =
        state.limits.manager_has_rules && !state.manager.rules.read.contains_key(&migration.vm);
    let unread = is_unread.then_some("its placement rules are being read");
    if let Some(why) = state.manager.silence().or(down).or(busy).or(unread) {
        let wait = Wait::new(WaitCode::Manager, why);
        return Err((wait, Blocker::Host(source.clone())));
    }
    // The manager checks the next migration while it cleans up after one whose stream has arrived,
    // unless that may have harmed its VM.
    let is_open = |id: &_| {
        capacity::counts(state, *id)
            && !state.live.get(id).is_some_and(|live| live.arrived && !live.is_suspect)
    };
    let used = state.store.index().begun_from(source).filter(is_open).count() as u32;
    let limit = state.limits.manager_per_host;
    if used >= limit && !planted!(state, ManagerLimitOverlooked) {
        return Err((
            Wait::full(WaitCode::SourceBusy, source, limit, used),
            Blocker::Manager(source.clone()),
        ));
    }
    harm::caution(state, migration).map_or(Ok(()), |wait| Err((wait, Blocker::SlowStart)))
}

/// Another target of its evacuation that has room, and that the manager is less likely to veto, or
/// that has fewer members of a group that is to stay apart.
pub(super) fn less_doubted(
    state: &State,
    migration: &MigrationRecord,
    target: &HostName,
) -> Option<(EvacuationId, HostName)> {
    let MigrationRecord { vm, memory_bytes, .. } = migration;
    let rank = |host: &HostName| rules::at(state, vm, host).rank(host, 0);
    let its = Some(rank(target)).filter(|its| *its > (0, 0))?;
    let evacuation = state.store.evacuation(migration.placed_by()?)?;
    let best = capacity::place_one(state, vm, *memory_bytes, &evacuation.target_hosts)?;
    (rank(&best) < its).then_some((evacuation.id, best))
}

/// Why the manager is not to be asked any more.
pub(crate) fn vm_gone(state: &State, migration: &MigrationRecord) -> Option<(End, String)> {
    match state.manager.by_uuid(migration.managed.as_ref()?) {
        _ if state.manager.silence().is_some() => None,
        None => {
            Some((End::Ended, format!("its manager no longer lists it on {}", migration.source)))
        }
        Some(vm) if vm.host != migration.source => {
            Some((End::Ended, format!("its manager has it on {} now", vm.host)))
        }
        Some(vm) => Some((End::RolledBack, state.manager.why_stuck(vm)?)),
    }
}
