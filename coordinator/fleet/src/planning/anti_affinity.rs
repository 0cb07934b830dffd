//! Memory headroom and anti-affinity groups of the inventory.

use std::collections::BTreeMap;

use crate::{Fleet, HostName, MigrationId, MigrationRecord, Topology, VmName};

impl Fleet {
    pub(crate) fn topology(&self) -> Option<&Topology> {
        self.store.inventory().map(|inventory| &inventory.topology)
    }

    /// Memory a host can still take without its headroom. Moves on their way to it are off,
    /// `except` one.
    pub(crate) fn room_bytes(&self, host: &HostName, except: Option<MigrationId>) -> u64 {
        let percent = self.topology().and_then(|topology| topology.headroom.get(host)).copied();
        let whole = self.store.hosts().get(host).map_or(0, |record| record.memory_bytes);
        let headroom = u128::from(whole) * u128::from(percent.unwrap_or(0)) / 100;
        let headroom = u64::try_from(headroom).unwrap_or(u64::MAX);
        self.free_bytes(host, except).saturating_sub(headroom)
    }

    /// The group of a VM, if it must not share a host with others.
    pub(crate) fn group_of(&self, vm: &VmName) -> Option<&String> {
        if planted!(self, AntiAffinityOverlooked) {
            return None;
        }
        self.topology()?.groups.get(vm)
    }

    /// By host, the groups that have a VM there, or one that shall come there.
    pub(crate) fn groups_at_hosts(&self) -> BTreeMap<HostName, BTreeMap<String, VmName>> {
        let mut found: BTreeMap<HostName, BTreeMap<String, VmName>> = BTreeMap::new();
        let Some(topology) = self.topology().filter(|topology| !topology.groups.is_empty()) else {
            return found;
        };
        for (vm, group) in &topology.groups {
            if self.group_of(vm).is_some() {
                for host in self.hosts_of_vm(vm, |_| true) {
                    found.entry(host).or_default().insert(group.clone(), vm.clone());
                }
            }
        }
        found
    }

    /// The other VMs of the group of one, each with the hosts where it is or shall come.
    pub(crate) fn mates_with_hosts(&self, vm: &VmName) -> Vec<(VmName, Vec<HostName>)> {
        let group = self.group_of(vm).map(|group| self.store.kept_apart(group));
        let mates = group.into_iter().flatten().filter(|mate| *mate != vm);
        mates.map(|mate| (mate.clone(), self.hosts_of_vm(mate, |_| true))).collect()
    }

    /// The owner of a VM, and the targets of its moves that are of a kind.
    fn hosts_of_vm(
        &self,
        vm: &VmName,
        of_kind: impl Fn(&MigrationRecord) -> bool,
    ) -> Vec<HostName> {
        let owner = self.store.vms().get(vm).map(|vm| vm.owner.clone());
        let moves = self.store.index().attempts_of_vm(vm);
        let moves = moves.filter_map(|id| self.store.migrations().get(&id));
        let targets = moves.filter(|one| one.is_active() && of_kind(one));
        owner.into_iter().chain(targets.map(|one| one.target.clone())).collect()
    }

    /// The group of a VM and another VM of it that is on a host, or comes by a move of a kind.
    pub(crate) fn mate_on(
        &self,
        vm: &VmName,
        host: &HostName,
        of_kind: fn(&MigrationRecord) -> bool,
    ) -> Option<(String, VmName)> {
        let group = self.group_of(vm)?;
        let there = |mate: &&VmName| *mate != vm && self.hosts_of_vm(mate, of_kind).contains(host);
        Some((group.clone(), self.store.kept_apart(group).iter().find(there)?.clone()))
    }
}
