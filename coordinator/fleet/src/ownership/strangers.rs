//! What else has a VM's name: a copy that no agent manages, or another domain.
//!
//! Records are kept by name, so one domain of a name is on record. Two with different UUIDs are
//! namesakes. Whatever cannot be told apart from the VM counts as its copy.

use crate::{Fleet, HostName, RunState, Strangers, VmName, VmRecord, VmReport};

/// Whether two domains are known to be different ones.
pub(crate) fn differ(one: Option<&String>, other: Option<&String>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

impl Fleet {
    /// An agent reports what is on its host beside its VMs.
    pub(crate) fn see_strangers(&mut self, host: &HostName, strangers: Strangers) {
        self.forget_strangers(host);
        let blind = planted!(self, StrangersOverlooked);
        let Some(agent) = self.ownership.agents.get_mut(host) else { return };
        let is_free = |name: &&String| {
            !blind
                && !strangers.contained.contains(*name)
                && !strangers.managers.contains_key(*name)
        };
        for name in strangers.names.iter().filter(is_free) {
            self.ownership.unmanaged.insert(name.as_str().into(), host.clone());
        }
        for name in &strangers.off {
            self.ownership.shut_off.insert(name.as_str().into(), host.clone());
        }
        agent.strangers = Some(strangers);
    }

    pub(super) fn forget_strangers(&mut self, host: &HostName) {
        self.ownership.unmanaged.take(host);
        self.ownership.shut_off.take(host);
    }

    /// Whether a host lists another domain than the one of that name on record.
    pub(crate) fn is_namesake(&self, host: &HostName, listed: &VmReport) -> bool {
        let is_other = |record: &VmRecord| {
            record.owner != *host && differ(record.uuid.as_ref(), listed.uuid.as_ref())
        };
        listed.uuid.is_some() && self.store.vms().get(&listed.name).is_some_and(is_other)
    }

    /// The record of what a host lists. A namesake has none.
    pub(crate) fn record_of(&self, host: &HostName, listed: &VmReport) -> Option<&VmRecord> {
        self.store.vms().get(&listed.name).filter(|_| !self.is_namesake(host, listed))
    }

    /// Hosts that run a QEMU of this name which their agents do not manage, each with its UUID.
    pub(crate) fn unmanaged_of<'a>(
        &'a self,
        vm: &'a VmName,
    ) -> impl Iterator<Item = (&'a HostName, Option<&'a String>)> {
        self.ownership.unmanaged.hosts_of(vm).filter_map(move |host| {
            let agent = self.ownership.agents.get(host)?;
            // An agent does not know the process of a domain that arrives, or whose libvirt does
            // not answer.
            let is_listed = agent.vms.get(vm).is_some_and(|vm| vm.run_state != RunState::Dead);
            let uuid = agent.strangers.as_ref()?.uuids.get(vm.as_str());
            (!is_listed).then_some((host, uuid))
        })
    }

    /// Those of them that may be copies of the VM on record.
    pub(crate) fn unmanaged_copies<'a>(
        &'a self,
        vm: &'a VmName,
    ) -> impl Iterator<Item = &'a HostName> {
        let own = move || self.store.vms().get(vm).and_then(|record| record.uuid.as_ref());
        self.unmanaged_of(vm).filter(move |(_, uuid)| !differ(own(), *uuid)).map(|(host, _)| host)
    }

    /// Hosts that run another domain with the name of a VM.
    pub(crate) fn namesakes_of(&self, vm: &VmRecord) -> Vec<HostName> {
        let unmanaged = self.unmanaged_of(&vm.name);
        let unmanaged = unmanaged.filter(|(_, uuid)| differ(vm.uuid.as_ref(), *uuid));
        let listed = self.ownership.namesakes.hosts_of(&vm.name);
        listed.chain(unmanaged.map(|(host, _)| host)).cloned().collect()
    }

    /// Hosts that have a definition of a domain that is shut off there.
    pub(crate) fn definitions_of<'a>(
        &'a self,
        vm: &'a VmName,
        uuid: Option<&'a String>,
    ) -> impl Iterator<Item = &'a HostName> {
        self.ownership.shut_off.hosts_of(vm).filter(move |host| {
            let strangers = self.ownership.agents.get(host).and_then(|one| one.strangers.as_ref());
            !differ(uuid, strangers.and_then(|all| all.off_uuids.get(vm.as_str())))
        })
    }
}
