//! Learns from a manager's vetoes, and lets it choose the target after one.
//!
//! Invariant: the manager is offered only targets of the VM's evacuation that take the VM by
//! Rackferry's own rules.

use rackferry_model::manager::{ManagerAnswer, ManagerCall, ManagerError};
use rackferry_model::{HostName, MigrationId, RackName};

use super::{Answer, savings};
use crate::hosts::{capacity, cordoned};
use crate::records::{Delegation, MigrationRecord, Stage};
use crate::scheduling::begin;
use crate::state::{Reading, Signal, State};

/// The manager's names of the hosts among which it may choose; none before a veto.
pub(super) fn offer(state: &State, record: &MigrationRecord) -> Vec<HostName> {
    let known = &state.manager.rules;
    let demand = capacity::demand(state, &record.vm, record.memory_bytes);
    // Two members whose targets are both open could meet on one host.
    let is_free = |it: &Reading| it.rules.group.as_ref().is_none_or(|it| !it.policy.is_firm());
    let is_single = demand.group.is_none() && known.read.get(&record.vm).is_some_and(is_free);
    if !is_single || !known.vetoes.contains_key(&record.vm) {
        return Vec::new();
    }
    let emptied = cordoned::emptied(state);
    let takes = |host: &&HostName| {
        let room =
            capacity::room_for(state, &demand, host, Some(record.id), MigrationRecord::is_active);
        state.is_connected(host)
            && !cordoned::is_cordoned(state, host)
            && !emptied.contains_key(*host)
            && room.free_bytes >= demand.memory_bytes
            && savings::over_limit(state, record, host).is_none()
    };
    let open = choices(state, record).iter().filter(takes);
    open.filter_map(|host| Some(state.manager.hosts.get(host)?.name.clone())).collect()
}

/// The targets of its evacuation, if the manager may be left to choose for this attempt. A new
/// leader finds the same.
fn choices<'a>(state: &'a State, record: &MigrationRecord) -> &'a [HostName] {
    let id = record.placed_by().filter(|_| state.limits.manager_has_rules && record.attempt > 1);
    id.and_then(|id| state.store.evacuation(id)).map_or(&[], |it| &it.target_hosts)
}

/// A VM is seen on a host, or on its way to it. If the manager may have chosen that host, it
/// becomes the target.
pub(super) fn follow_choice(state: &mut State, uuid: &str, host: &HostName) {
    let id = state.manager.by_uuid(uuid).and_then(|vm| state.move_of(&vm.name));
    let is_chosen = |it: &&MigrationRecord| {
        matches!(it.stage, Stage::Managed(Delegation::Asked { .. }))
            && it.target != *host
            && choices(state, it).contains(host)
    };
    let Some(record) = id.and_then(|id| state.store.migration(id)).filter(is_chosen).cloned()
    else {
        return;
    };
    let crossing = begin::crossing(state, record.evacuation, &record.source, host);
    state
        .store
        .change_migration(record.id, |it| (it.target, it.crossing) = (host.clone(), crossing));
    state.raise(Signal::RoomFreed(record.target));
    state.raise(Signal::RoomTaken(host.clone()));
}

/// Takes what an answer about a migration tells of its target.
pub(super) fn hear(state: &mut State, id: MigrationId, call: &ManagerCall, answer: &Answer) {
    let Some((record, live)) = state.active(id) else { return };
    match (call, answer) {
        (_, Ok(ManagerAnswer::Chooses)) => live.manager_chooses = true,
        (_, Err(ManagerError::Apart(_))) => {
            let known = &mut state.manager.rules;
            let MigrationRecord { vm, source, target, .. } = record;
            known.vetoes.entry(vm).or_default().insert(target.clone(), state.now);
            known.apart.entry(source.clone()).or_default().insert(target, state.now);
            let vms: Vec<_> = state.managed_on(&source).map(|vm| vm.name.clone()).collect();
            vms.into_iter().for_each(|vm| state.raise(Signal::VmChanged(vm)));
        }
        (ManagerCall::Status { uuid }, Ok(_)) => {
            let host = state.manager.by_uuid(uuid).map(|vm| vm.host.clone());
            let Some(host) = host.filter(|host| *host != record.source) else { return };
            follow_choice(state, uuid, &host);
            if let Some(kind) = kind(state, &record) {
                state.manager.rules.vetoes_of_kind.entry(kind).or_default().remove(&host);
            }
        }
        _ => {}
    }
}

/// The manager's scheduler has vetoed an attempt's target, or every host that it was offered.
pub(super) fn learn(state: &mut State, record: &MigrationRecord) {
    if !state.limits.manager_has_rules {
        return;
    }
    let now = state.now;
    let mut hosts = vec![record.target.clone()];
    if state.live.get(&record.id).is_some_and(|live| live.manager_chooses) {
        hosts.extend_from_slice(choices(state, record));
    } else if let Some(kind) = kind(state, record) {
        let alike = state.manager.rules.vetoes_of_kind.entry(kind).or_default();
        alike.insert(record.target.clone(), now);
    }
    let own = state.manager.rules.vetoes.entry(record.vm.clone()).or_default();
    own.extend(hosts.into_iter().map(|host| (host, now)));
}

fn kind(state: &State, record: &MigrationRecord) -> Option<(u64, RackName)> {
    Some((state.manager.rules.read.get(&record.vm)?.rules.kind?, state.rack_of(&record.source)))
}
