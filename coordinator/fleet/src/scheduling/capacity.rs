//! Free capacity of hosts: concurrent migrations and memory.

use crate::{
    Devices, Fleet, HostName, MigrationId, MigrationRecord, VmName,
    placement::{Demand, Placer, Room, Spread, take_devices},
};

impl Fleet {
    /// Moves under way. One whose source is silent does not count here and below: it must not hold
    /// up the others.
    pub(crate) fn under_way(&self) -> u32 {
        self.store.index().begun().filter(|&id| self.counts(id)).count() as u32
    }

    /// Moves leaving a host.
    pub(crate) fn busy_from(&self, host: &HostName) -> u32 {
        self.store.index().begun_from(host).filter(|&id| self.counts(id)).count() as u32
    }

    /// Moves reaching a host.
    pub(crate) fn busy_to(&self, host: &HostName) -> u32 {
        self.store.index().begun_to(host).filter(|&id| self.counts(id)).count() as u32
    }

    pub(crate) fn counts(&self, id: MigrationId) -> bool {
        let migration = self.store.migrations().get(&id);
        migration.is_some_and(|one| {
            one.is_ordered() && self.ownership.agents().contains_key(&one.source)
        })
    }

    /// Memory a host can still take. Moves on their way to it are off, `except` one.
    pub(crate) fn free_bytes(&self, host: &HostName, except: Option<MigrationId>) -> u64 {
        let (Some(agent), Some(record)) =
            (self.ownership.agents().get(host), self.store.hosts().get(host))
        else {
            return 0;
        };
        let free = agent.memory_free_bytes.unwrap_or_else(|| {
            let used: u64 = agent.vms.values().map(|vm| vm.memory_bytes).sum();
            record.memory_bytes.saturating_sub(used)
        });
        let free = self.believable_bytes(host, free);
        let coming = self.store.index().reaching(host).filter(|&id| Some(id) != except);
        // What the host lists, it has already taken off by itself. What only a balancer wants keeps
        // no others away.
        let reserved: u64 = coming
            .filter(|&id| !self.gives_way(id))
            .filter_map(|id| self.store.migrations().get(&id))
            .filter(|migration| !agent.vms.contains_key(&migration.vm))
            .map(|migration| migration.memory_bytes)
            .sum();
        free.saturating_sub(reserved)
    }

    /// Memory a host can still take without its headroom, and without what balancers have queued
    /// for it.
    pub(crate) fn unpromised_bytes(&self, host: &HostName) -> u64 {
        let queued = self.store.index().reaching(host).filter(|&id| self.gives_way(id));
        let queued = queued.filter_map(|id| self.store.migrations().get(&id));
        let promised: u64 = queued.map(|migration| migration.memory_bytes).sum();
        self.room_bytes(host, None).saturating_sub(promised)
    }

    /// Devices that a host can still hand out. Those for moves on their way to it are off, `except`
    /// one.
    pub(crate) fn free_devices(&self, host: &HostName, except: Option<MigrationId>) -> Devices {
        let Some(agent) = self.ownership.agents().get(host) else { return Devices::new() };
        let mut free = agent.free_devices.clone();
        if !free.is_empty() {
            let coming = self.store.index().reaching(host).filter(|&id| Some(id) != except);
            let coming = coming.filter(|&id| !self.gives_way(id));
            let coming = coming.filter_map(|id| self.store.migrations().get(&id));
            for migration in coming.filter(|one| !agent.vms.contains_key(&one.vm)) {
                take_devices(&mut free, &self.devices_of(&migration.vm));
            }
        }
        free
    }

    /// The same without those for what balancers have queued.
    pub(crate) fn unpromised_devices(&self, host: &HostName) -> Devices {
        let mut free = self.free_devices(host, None);
        let queued = self.store.index().reaching(host).filter(|&id| self.gives_way(id));
        for migration in queued.filter_map(|id| self.store.migrations().get(&id)) {
            take_devices(&mut free, &self.devices_of(&migration.vm));
        }
        free
    }

    /// Devices that a VM has, as its owner's agent last said.
    pub(crate) fn devices_of(&self, vm: &VmName) -> Devices {
        let owner = self.store.vms().get(vm).map(|record| &record.owner);
        let listed = owner.and_then(|owner| self.listed_vm(owner, vm));
        listed.map(|listed| listed.devices.clone()).unwrap_or_default()
    }

    /// Those of the hosts that a request names as its targets which are connected and take VMs,
    /// with what they can take.
    pub(crate) fn rooms(&self, hosts: &[HostName]) -> Vec<Room> {
        let connected = hosts.iter().filter(|host| self.ownership.agents().contains_key(host));
        let connected = connected.filter(|host| !self.is_closed(host));
        let mut groups = self.groups_at_hosts();
        connected
            .map(|host| Room {
                host: host.clone(),
                free_bytes: self.room_bytes(host, None),
                groups: groups.remove(host).unwrap_or_default(),
                devices: self.free_devices(host, None),
            })
            .collect()
    }

    /// What a host has for one VM, whose `own` move is not in its way. Others of its group are if
    /// they come by a move of a kind.
    pub(crate) fn room_for(
        &self,
        demand: &Demand,
        host: &HostName,
        own: Option<MigrationId>,
        of_kind: fn(&MigrationRecord) -> bool,
    ) -> Room {
        // To count devices takes a look at every move to the host, and few VMs have any.
        let devices =
            if demand.devices.is_empty() { Devices::new() } else { self.free_devices(host, own) };
        let groups = self.mate_on(&demand.vm, host, of_kind).into_iter().collect();
        Room { host: host.clone(), free_bytes: self.room_bytes(host, own), groups, devices }
    }

    /// What a VM needs of a host.
    pub(crate) fn demand(&self, vm: &VmName, memory_bytes: u64) -> Demand {
        let (group, devices) = (self.group_of(vm).cloned(), self.devices_of(vm));
        Demand { vm: vm.clone(), memory_bytes, group, avoid: Default::default(), devices }
    }

    /// A place for one VM among hosts, if there is one.
    pub(crate) fn place_one(&self, vm: &VmName, need: u64, hosts: &[HostName]) -> Option<HostName> {
        let demand = self.demand(vm, need);

        let open = hosts.iter().filter(|host| self.ownership.agents().contains_key(host));
        let rooms: Vec<Room> = open
            .filter(|host| !self.is_cordoned(host))
            .map(|host| self.room_for(&demand, host, None, MigrationRecord::is_active))
            .collect();
        Spread.place(&[demand], &rooms).ok()?.pop()
    }
}
