//! Free capacity of hosts: concurrent migrations and memory.

use rackferry_model::{BatchPriority, HostName, MigrationId, VmName, control::Devices};

use super::{anti_affinity, claims, cordoned, reserve::Reserve, rules};
use crate::{
    placement::{Demand, Placer, Room, Spread, take_devices},
    records::{MigrationRecord, Stage},
    state::State,
};

/// Moves under way. One whose source is silent does not count here and below: it must not hold
/// up the others.
pub(crate) fn under_way(state: &State) -> u32 {
    state.store.index().begun().filter(|&id| counts(state, id)).count() as u32
}

/// Moves leaving a host.
pub(crate) fn busy_from(state: &State, host: &HostName) -> u32 {
    state.store.index().begun_from(host).filter(|&id| counts(state, id)).count() as u32
}

/// Moves reaching a host.
pub(crate) fn busy_to(state: &State, host: &HostName) -> u32 {
    state.store.index().begun_to(host).filter(|&id| counts(state, id)).count() as u32
}

pub(crate) fn counts(state: &State, id: MigrationId) -> bool {
    let migration = state.store.migration(id);
    migration.is_some_and(|one| one.may_send() && state.is_connected(&one.source))
}

/// Memory a host can still take. Moves on their way to it are off, `except` one.
pub(crate) fn free_bytes(state: &State, host: &HostName, except: Option<MigrationId>) -> u64 {
    let (Some(agent), Some(record)) = (state.reports.agents.get(host), state.store.host(host))
    else {
        return 0;
    };
    let free = agent.memory_free_bytes.unwrap_or_else(|| {
        let used: u64 = agent.vms.values().map(|vm| vm.memory_bytes).sum();
        record.memory_bytes.saturating_sub(used)
    });
    let managed: u64 = state.managed_on(host).map(|vm| vm.memory_bytes).sum();
    let free = claims::believable_bytes(state, host, free).saturating_sub(managed);
    let coming = state.store.index().reaching(host).filter(|&id| Some(id) != except);
    // What the host lists, it has already taken off by itself. What only a balancer wants keeps
    // no others away.
    let reserved: u64 = coming
        .filter(|&id| !gives_way(state, id))
        .filter_map(|id| state.store.migration(id))
        .filter(|migration| !agent.vms.contains_key(&migration.vm))
        .filter(|migration| {
            state.manager.vms().get(&migration.vm).is_none_or(|vm| vm.host != *host)
        })
        .filter(|migration| !state.store.has_backup_on(&migration.vm, host))
        .map(|migration| migration.memory_bytes)
        .sum();
    free.saturating_sub(reserved)
}

/// Memory a host can still take without its headroom, its share of the reserve, and what
/// balancers have queued for it.
pub(crate) fn unpromised_bytes(state: &State, host: &HostName, reserve: Reserve) -> u64 {
    let queued = state.store.index().reaching(host).filter(|&id| gives_way(state, id));
    let queued = queued.filter_map(|id| state.store.migration(id));
    let promised: u64 = queued.map(|migration| migration.memory_bytes).sum();
    let room = anti_affinity::room_bytes(state, host, None);
    room.saturating_sub(promised).saturating_sub(reserve.share_bytes(state, host))
}

/// Devices that a host can still hand out. Those for moves on their way to it are off, `except`
/// one.
fn free_devices(state: &State, host: &HostName, except: Option<MigrationId>) -> Devices {
    let Some(agent) = state.reports.agents.get(host) else { return Devices::new() };
    let mut free = agent.free_devices.clone();
    if !free.is_empty() {
        let coming = state.store.index().reaching(host).filter(|&id| Some(id) != except);
        let coming = coming.filter(|&id| !gives_way(state, id));
        let coming = coming.filter_map(|id| state.store.migration(id));
        for migration in coming.filter(|one| !agent.vms.contains_key(&one.vm)) {
            take_devices(&mut free, &devices_of(state, &migration.vm));
        }
    }
    free
}

/// The free devices of a host, without those for the moves that balancers have queued.
pub(crate) fn unpromised_devices(state: &State, host: &HostName) -> Devices {
    let mut free = free_devices(state, host, None);
    let queued = state.store.index().reaching(host).filter(|&id| gives_way(state, id));
    for migration in queued.filter_map(|id| state.store.migration(id)) {
        take_devices(&mut free, &devices_of(state, &migration.vm));
    }
    free
}

/// Devices that a VM has, as its owner's agent last said.
pub(crate) fn devices_of(state: &State, vm: &VmName) -> Devices {
    let owner = state.store.vm(vm).map(|record| &record.owner);
    let listed = owner.and_then(|owner| state.listed_vm(owner, vm));
    listed.map(|listed| listed.devices.clone()).unwrap_or_default()
}

/// Those of the hosts that a request names as its targets which are connected and take VMs,
/// with what they can take.
pub(crate) fn rooms(state: &State, hosts: &[HostName]) -> Vec<Room> {
    let connected = hosts.iter().filter(|host| state.is_connected(host));
    let connected = connected.filter(|host| !cordoned::is_closed(state, host));
    let mut groups = anti_affinity::groups_at_hosts(state);
    connected
        .map(|host| Room {
            groups: groups.remove(host).unwrap_or_default(),
            devices: free_devices(state, host, None),
            ..Room::new(host.clone(), anti_affinity::room_bytes(state, host, None))
        })
        .collect()
}

/// What a host has for one VM, whose `own` move is not in its way. Others of its group are if
/// they come by a move of a kind.
pub(crate) fn room_for(
    state: &State,
    demand: &Demand,
    host: &HostName,
    own: Option<MigrationId>,
    of_kind: fn(&MigrationRecord) -> bool,
) -> Room {
    // To count devices takes a look at every move to the host, and few VMs have any.
    let devices =
        if demand.devices.is_empty() { Devices::new() } else { free_devices(state, host, own) };
    let groups = anti_affinity::mate_on(state, &demand.vm, host, of_kind).into_iter().collect();
    Room { groups, devices, ..Room::new(host.clone(), anti_affinity::room_bytes(state, host, own)) }
}

/// What a VM needs of a host, without its manager's rules.
pub(crate) fn demand(state: &State, vm: &VmName, memory_bytes: u64) -> Demand {
    let group = anti_affinity::group_of(state, vm).cloned();
    let devices = devices_of(state, vm);
    let avoid =
        if state.store.is_managed(vm) { state.manager.closed.clone() } else { Default::default() };
    Demand { group, avoid, devices, ..Demand::new(vm.clone(), memory_bytes) }
}

/// What a VM needs of a host, with its manager's rules for these hosts.
pub(crate) fn demand_among<'a>(
    state: &State,
    vm: &VmName,
    memory_bytes: u64,
    hosts: impl IntoIterator<Item = &'a HostName>,
) -> Demand {
    let rules = rules::of(state, vm, hosts, MigrationRecord::is_active);
    Demand { rules, ..demand(state, vm, memory_bytes) }
}

/// What a VM needs of this host, where its backup may have its memory already.
pub(crate) fn demand_at(state: &State, vm: &VmName, memory_bytes: u64, host: &HostName) -> Demand {
    let need = if state.store.has_backup_on(vm, host) { 0 } else { memory_bytes };
    demand_among(state, vm, need, [host])
}

/// A place for one VM among hosts, if there is one.
pub(crate) fn place_one(
    state: &State,
    vm: &VmName,
    need: u64,
    hosts: &[HostName],
) -> Option<HostName> {
    let demand = demand_among(state, vm, need, hosts);
    let open = hosts.iter().filter(|host| state.is_connected(host));
    let rooms: Vec<Room> = open
        .filter(|host| !cordoned::is_cordoned(state, host))
        .map(|host| room_for(state, &demand, host, None, MigrationRecord::is_active))
        .collect();
    Spread.place(&[demand], &rooms).ok()?.pop()
}

/// A queued migration that only a balancer wants: other work takes its place.
pub(crate) fn gives_way(state: &State, id: MigrationId) -> bool {
    let Some(migration) = state.store.migration(id) else { return false };
    let batch = migration.batch.and_then(|id| state.store.batch(id));
    migration.stage == Stage::Queued
        && migration.evacuation.is_none()
        && batch.is_some_and(|batch| batch.request.priority == BatchPriority::Balance)
}
