//! VMs that run on hosts that do not own them. Listing a VM does not make a host its owner: only a
//! person can decide which copy is right, by ending the other one or by declaring its host dead.

use std::collections::BTreeSet;

use rackferry_model::{
    HostName, RunState, VmName,
    control::{Order, VmReport},
};

use super::{dead, starting, unmanaged};
use crate::{
    message::Notice,
    records::{OwnerState, VmRecord},
    state::{Signal, State},
};

/// A host runs a VM that another one owns, and no migration explains it.
pub(super) fn running_elsewhere(state: &mut State, host: &HostName, record: &VmRecord) {
    let restarted = starting::was_let_start(state, host, record);
    let given_up = restarted || is_given_up_for_lost(state, record);
    #[cfg(feature = "planted-bugs")]
    let given_up = given_up || inherits(state, record);
    let given_up = given_up && record.standing == OwnerState::Stable;
    if !given_up || alive_beside(state, &record.name, &[host]).is_some() {
        return state.reports.astray.insert(record.name.clone(), host.clone());
    }
    let generation = state.store.next();
    state.note(false, format!("VM {} is now on {host}", record.name));
    state.store.change_vm(&record.name, |vm| {
        vm.owner = host.clone();
        vm.generation = generation;
        vm.starting_on = None;
    });
    if restarted {
        state.tell(&record.owner, Order::ForgetVm(record.name.clone()));
    }
    state.raise(Signal::VmChanged(record.name.clone()));
    state.raise(Signal::RoomFreed(record.owner.clone()));
}

/// The owner of a VM was declared dead, and no new installation there has started the VM again.
pub(super) fn is_given_up_for_lost(state: &State, record: &VmRecord) -> bool {
    dead::is_lost_with_its_host(state, record)
        && state.listed_vm(&record.owner, &record.name).is_none()
}

/// Reports the strays of a host that were not known before.
pub(super) fn report_strays(state: &mut State, host: &HostName, before: &BTreeSet<VmName>) {
    let here = state.reports.astray.iter().filter(|(vm, at)| *at == host && !before.contains(vm));
    let notices = here.map(|(vm, _)| Notice {
        urgent: true,
        text: format!("VM {vm} runs on {host}, which does not own it; see rackferry doctor"),
    });
    let notices: Vec<Notice> = notices.collect();
    state.outbox.notices.extend(notices);
}

/// A host, other than these, that has a copy of a VM which runs or may run, managed or not: no
/// other copy is resumed beside it.
pub(crate) fn alive_beside<'a>(
    state: &'a State,
    vm: &'a VmName,
    others: &[&HostName],
) -> Option<&'a HostName> {
    let unmanaged = || unmanaged::unmanaged_copies(state, vm).find(|host| !others.contains(host));
    copy_beside(state, vm, others, |_| true).or_else(unmanaged)
}

/// How many QEMUs a migration has left of a VM that do not run it, and keep no other copy from running.
pub(crate) fn stopped_copies(state: &State, vm: &VmName) -> usize {
    let copies = state.reports.agents.iter().filter_map(|(_, agent)| agent.vms.get(vm));
    let is_stopped = |it: &&VmReport| {
        matches!(it.run_state, RunState::Incoming | RunState::Loaded | RunState::MovedOut)
    };
    copies.filter(is_stopped).count()
}

/// A host that runs a domain under another name, as after `virsh migrate --dname`, and that name. It
/// looks at every VM of the site.
pub(crate) fn renamed<'a>(state: &'a State, vm: &VmRecord) -> Option<(&'a HostName, &'a str)> {
    let uuid = vm.uuid.as_ref()?;
    state.reports.agents.iter().find_map(|(host, agent)| {
        let alive = agent.vms.values().filter(|it| it.run_state != RunState::Dead);
        let managed = alive.filter_map(|it| Some((it.name.as_str(), it.uuid.as_ref()?)));
        let others = agent.strangers.iter().flat_map(|all| &all.uuids);
        let mut all = managed.chain(others.map(|(name, uuid)| (name.as_str(), uuid)));
        all.find(|it| it.1 == uuid && it.0 != vm.name.as_str()).map(|(name, _)| (host, name))
    })
}

/// A host, other than these, whose agent lists a copy of the VM that runs or may run, and that
/// `counts` accepts.
pub(super) fn copy_beside<'a>(
    state: &'a State,
    vm: &VmName,
    others: &[&HostName],
    counts: impl Fn(&VmReport) -> bool,
) -> Option<&'a HostName> {
    let blind = planted!(state, ResumesBeside);
    let alive = |copy: &VmReport| match copy.run_state {
        _ if blind => false,
        RunState::Running | RunState::Paused => true,
        RunState::Unknown => copy.may_have_run,
        RunState::Incoming | RunState::Loaded | RunState::MovedOut | RunState::Dead => false,
    };
    let mut agents = state.reports.agents.iter().filter(|(host, _)| !others.contains(host));
    let found = agents.find(|(host, agent)| {
        let copy = agent.vms.get(vm);
        copy.is_some_and(|copy| {
            alive(copy) && counts(copy) && !unmanaged::is_namesake(state, host, copy)
        })
    });
    found.map(|(host, _)| host)
}

/// Whoever lists a VM owns it, once its owner's copy is dead.
#[cfg(feature = "planted-bugs")]
fn inherits(state: &State, vm: &VmRecord) -> bool {
    let agent = state.reports.agents.get(&vm.owner);
    let died = agent.is_some_and(|agent| {
        agent.vms.get(&vm.name).is_none_or(|copy| copy.run_state == RunState::Dead)
    });
    planted!(state, StraysInherit) && died
}
