//! What else has a VM's name: a copy that no agent manages, or another domain.
//!
//! Records are kept by name, so one domain of a name is on record. Two with different UUIDs are
//! namesakes. Whatever cannot be told apart from the VM counts as its copy.

use rackferry_model::{
    HostName, RunState, VmName,
    control::{Strangers, VmReport},
};

use crate::{records::VmRecord, state::State};

/// Whether two domains are known to be different ones.
pub(crate) fn differ(one: Option<&String>, other: Option<&String>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

/// An agent reports what is on its host beside its VMs.
pub(crate) fn see_strangers(state: &mut State, host: &HostName, strangers: Strangers) {
    forget_strangers(state, host);
    let blind = planted!(state, StrangersOverlooked);
    let Some(agent) = state.reports.agents.get_mut(host) else { return };
    let is_free = |name: &&String| {
        !blind && !strangers.contained.contains(*name) && !strangers.managers.contains_key(*name)
    };
    for name in strangers.names.iter().filter(is_free) {
        state.reports.unmanaged.insert(name.as_str().into(), host.clone());
    }
    for name in &strangers.off {
        state.reports.shut_off.insert(name.as_str().into(), host.clone());
    }
    if agent.strangers.as_ref().map_or(0, |all| all.left_images.bytes)
        != strangers.left_images.bytes
    {
        state.unpublished.host(host);
    }
    agent.strangers = Some(strangers);
}

pub(super) fn forget_strangers(state: &mut State, host: &HostName) {
    state.reports.unmanaged.take(host);
    state.reports.shut_off.take(host);
}

/// Whether a host lists another domain than the one of that name on record.
pub(crate) fn is_namesake(state: &State, host: &HostName, listed: &VmReport) -> bool {
    let is_other = |record: &VmRecord| {
        record.owner != *host && differ(record.uuid.as_ref(), listed.uuid.as_ref())
    };
    listed.uuid.is_some() && state.store.vm(&listed.name).is_some_and(is_other)
}

/// The record of what a host lists. A namesake has none.
pub(crate) fn record_of<'a>(
    state: &'a State,
    host: &HostName,
    listed: &VmReport,
) -> Option<&'a VmRecord> {
    state.store.vm(&listed.name).filter(|_| !is_namesake(state, host, listed))
}

/// Hosts that run a QEMU of this name which their agents do not manage, each with its UUID.
pub(crate) fn unmanaged_of<'a>(
    state: &'a State,
    vm: &'a VmName,
) -> impl Iterator<Item = (&'a HostName, Option<&'a String>)> {
    state.reports.unmanaged.hosts_of(vm).filter_map(move |host| {
        let agent = state.reports.agents.get(host)?;
        // An agent does not know the process of a domain that arrives, or whose libvirt does
        // not answer.
        let is_listed = agent.vms.get(vm).is_some_and(|vm| vm.run_state != RunState::Dead);
        let uuid = agent.strangers.as_ref()?.uuids.get(vm.as_str());
        (!is_listed).then_some((host, uuid))
    })
}

/// Those of them that may be copies of the VM on record.
pub(crate) fn unmanaged_copies<'a>(
    state: &'a State,
    vm: &'a VmName,
) -> impl Iterator<Item = &'a HostName> {
    let own = move || state.store.vm(vm).and_then(|record| record.uuid.as_ref());
    unmanaged_of(state, vm).filter(move |(_, uuid)| !differ(own(), *uuid)).map(|(host, _)| host)
}

/// Hosts that run another domain with the name of a VM.
pub(crate) fn namesakes_of(state: &State, vm: &VmRecord) -> Vec<HostName> {
    let unmanaged = unmanaged_of(state, &vm.name);
    let unmanaged = unmanaged.filter(|(_, uuid)| differ(vm.uuid.as_ref(), *uuid));
    let listed = state.reports.namesakes.hosts_of(&vm.name);
    listed.chain(unmanaged.map(|(host, _)| host)).cloned().collect()
}

/// Hosts that have a definition of a domain that is shut off there.
pub(crate) fn definitions_of<'a>(
    state: &'a State,
    vm: &'a VmName,
    uuid: Option<&'a String>,
) -> impl Iterator<Item = &'a HostName> {
    state.reports.shut_off.hosts_of(vm).filter(move |host| {
        let strangers = state.reports.agents.get(host).and_then(|one| one.strangers.as_ref());
        !differ(uuid, strangers.and_then(|all| all.off_uuids.get(vm.as_str())))
    })
}
