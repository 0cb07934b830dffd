//! Memory headroom and anti-affinity groups of the inventory.

use std::collections::BTreeMap;

use rackferry_model::{HostName, MigrationId, VmName};

use super::capacity;
use crate::{records::MigrationRecord, state::State};

/// Memory a host can still take without its headroom. Moves on their way to it are off,
/// `except` one.
pub(crate) fn room_bytes(state: &State, host: &HostName, except: Option<MigrationId>) -> u64 {
    let percent = state.topology().and_then(|topology| topology.headroom.get(host)).copied();
    let whole = state.store.host(host).map_or(0, |record| record.memory_bytes);
    let headroom = u128::from(whole) * u128::from(percent.unwrap_or(0)) / 100;
    let headroom = u64::try_from(headroom).unwrap_or(u64::MAX);
    capacity::free_bytes(state, host, except).saturating_sub(headroom)
}

/// The group of a VM, if it must not share a host with others.
pub(crate) fn group_of<'a>(state: &'a State, vm: &VmName) -> Option<&'a String> {
    if planted!(state, AntiAffinityOverlooked) {
        return None;
    }
    state.topology()?.groups.get(vm)
}

/// By host, the groups that have a VM there, or one that shall come there.
pub(super) fn groups_at_hosts(state: &State) -> BTreeMap<HostName, BTreeMap<String, VmName>> {
    let mut found: BTreeMap<HostName, BTreeMap<String, VmName>> = BTreeMap::new();
    let Some(topology) = state.topology().filter(|topology| !topology.groups.is_empty()) else {
        return found;
    };
    for (vm, group) in &topology.groups {
        if group_of(state, vm).is_some() {
            for host in hosts_of_vm(state, vm, |_| true) {
                found.entry(host).or_default().insert(group.clone(), vm.clone());
            }
        }
    }
    found
}

/// The other VMs of the group of one.
pub(crate) fn mates<'a>(state: &'a State, vm: &'a VmName) -> impl Iterator<Item = &'a VmName> {
    let group = group_of(state, vm).map(|group| state.store.kept_apart(group));
    group.into_iter().flatten().filter(move |mate| *mate != vm)
}

/// The other VMs of the group of one, each with the hosts where it is or shall come.
pub(crate) fn mates_with_hosts(state: &State, vm: &VmName) -> Vec<(VmName, Vec<HostName>)> {
    mates(state, vm).map(|mate| (mate.clone(), hosts_of_vm(state, mate, |_| true))).collect()
}

/// The owner of a VM, the source that it may yet return to, and the targets of its moves that are
/// of a kind.
fn hosts_of_vm(
    state: &State,
    vm: &VmName,
    of_kind: impl Fn(&MigrationRecord) -> bool,
) -> Vec<HostName> {
    let record = state.store.vm(vm);
    let owner = record.map(|vm| vm.owner.clone());
    let moving = record.and_then(|vm| state.store.migration(vm.standing.migration()?));
    let source = moving.map(|one| one.source.clone()).filter(|host| Some(host) != owner.as_ref());
    let moves = state.store.attempts(vm);
    let targets = moves.filter(|one| one.is_active() && of_kind(one));
    owner.into_iter().chain(source).chain(targets.map(|one| one.target.clone())).collect()
}

/// The group of a VM and another VM of it that is on a host, or comes by a move of a kind.
pub(super) fn mate_on(
    state: &State,
    vm: &VmName,
    host: &HostName,
    of_kind: fn(&MigrationRecord) -> bool,
) -> Option<(String, VmName)> {
    let group = group_of(state, vm)?;
    let there = |mate: &&VmName| *mate != vm && hosts_of_vm(state, mate, of_kind).contains(host);
    Some((group.clone(), state.store.kept_apart(group).iter().find(there)?.clone()))
}
