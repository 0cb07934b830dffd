//! May an operator start a VM on a host? A second copy would write to the same disks. What has been
//! started is on record once its host lists it; until then the host that has asked keeps the name.

use std::collections::BTreeMap;

use rackferry_model::{
    HostName, RunState, VmName,
    control::{STRANGERS_NAMED, VmReport},
};

use super::{Ownership, astray, dead, unmanaged};
use crate::{
    records::{Moment, Store, VmRecord},
    state::State,
};

/// A start takes no longer: files are opened, and QEMU answers.
const STARTED_WITHIN_NS: u64 = 60_000_000_000;
/// Names that are kept at a time, whoever asks.
const NAMES: usize = 10_000;

/// The host that has a VM, and what an operator does who wants the VM on another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedElsewhere {
    /// Its owner, or the host that is starting it.
    pub host: HostName,
    /// What to do.
    pub advice: String,
}

/// A host where somebody may have run a domain that an agent is about to start unasked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rival {
    /// It has the domain, perhaps shut off or under another name.
    Has(HostName),
    /// It does not list all its domains.
    Unheard(HostName),
}

/// VMs that hosts are starting, and since when. A new leader knows those that are on record.
#[derive(Debug, Default)]
pub(crate) struct Starting(BTreeMap<VmName, (HostName, Moment)>);

impl Starting {
    /// Another host that is starting a VM; none: this one is, from now on.
    fn keep(&mut self, vm: &VmName, host: &HostName, now: Moment) -> Option<HostName> {
        self.0.retain(|_, (_, since)| now.since(*since) <= STARTED_WITHIN_NS);
        if let Some((other, _)) = self.0.get(vm).filter(|(other, _)| other != host) {
            return Some(other.clone());
        }
        if self.0.len() < NAMES {
            self.0.insert(vm.clone(), (host.clone(), now));
        }
        None
    }

    /// A host has started what it lists as running or paused.
    pub(super) fn end(&mut self, host: &HostName, listed: &BTreeMap<VmName, VmReport>) {
        let lives = |vm: &VmReport| matches!(vm.run_state, RunState::Running | RunState::Paused);
        self.0.retain(|vm, (by, _)| by != host || !listed.get(vm).is_some_and(lives));
    }
}

impl Ownership {
    pub(crate) fn new(store: &Store, now: Moment) -> Self {
        let start = |vm: &VmRecord| Some((vm.name.clone(), (vm.starting_on.clone()?, now)));
        let starting = Starting(store.vms().values().filter_map(start).collect());
        Self { starting, ..Self::default() }
    }

    /// A rival of `host`. One that has the domain comes first, because waiting does not end that doubt.
    pub(crate) fn rival(
        &self,
        state: &State,
        name: &VmName,
        uuid: &str,
        host: &HostName,
    ) -> Option<Rival> {
        let others = || state.store.hosts().keys().filter(|other| *other != host);
        let is_owner = state.store.vm(name).is_some_and(|vm| vm.owner == *host);
        let has = |other: &&HostName| {
            let Some(agent) = state.reports.agents.get(other) else { return false };
            // The other end of a migration keeps its barred copy until the domain runs on its owner.
            let is_left = |copy: &VmReport| {
                let is_stopped = matches!(copy.run_state, RunState::MovedOut | RunState::Dead);
                is_owner && is_stopped && copy.migration.is_some()
            };
            if agent.vms.get(name).is_some_and(is_left) {
                return false;
            }
            let is_it = |(vm, its): (&str, Option<&String>)| {
                vm == name.as_str() || its.is_some_and(|its| its == uuid)
            };
            let managed = agent.vms.values().map(|vm| (vm.name.as_str(), vm.uuid.as_ref()));
            let strangers = agent.strangers.iter().flat_map(|all| {
                let off = all.off.iter().map(|vm| (vm.as_str(), all.off_uuids.get(vm)));
                off.chain(all.names.iter().map(|vm| (vm.as_str(), all.uuids.get(vm))))
            });
            managed.chain(strangers).any(is_it)
        };
        // An operator's word for a silent host says nothing of what that had before it fell silent.
        let is_unheard = |other: &&HostName| {
            let listed = state.reports.agents.get(other).and_then(|agent| agent.strangers.as_ref());
            let is_given_up = self.given_up.get(name).is_some_and(|(backup, since)| {
                backup == *other && state.reports.silent_since.get(backup) == Some(since)
            });
            !is_given_up
                && listed.is_none_or(|all| {
                    all.domains_unknown || all.off.len().max(all.names.len()) >= STRANGERS_NAMED
                })
        };
        let found = others().find(has).cloned().map(Rival::Has);
        found.or_else(|| others().find(is_unheard).cloned().map(Rival::Unheard))
    }

    /// An operator has chosen a VM's own disks over whatever this host has. That word lasts for the
    /// host's present silence, and a new leader does not know of it.
    pub(crate) fn give_up_backup(&mut self, state: &State, name: &VmName, backup: HostName) {
        let silent = &state.reports.silent_since;
        self.given_up.retain(|vm, (host, since)| {
            state.store.vm(vm).is_some() && silent.get(host) == Some(since)
        });
        if let Some(&since) = silent.get(&backup) {
            self.given_up.insert(name.clone(), (backup, since));
        }
    }

    /// Lets a host start a VM, or says why not.
    pub(crate) fn begin_start(
        &mut self,
        state: &mut State,
        name: &VmName,
        host: &HostName,
    ) -> Option<OwnedElsewhere> {
        let owned = state.store.vm(name).filter(|vm| !state.is_declared_dead(&vm.owner));
        let elsewhere = |host, advice| Some(OwnedElsewhere { host, advice });
        if let Some(pair) = state.store.pair(name) {
            if pair.is_rolling_back() {
                let advice = "that host rolls its block devices back; see rackferry doctor";
                return elsewhere(pair.backup.clone(), advice.into());
            }
            if let Some(there) = astray::alive_beside(state, name, &[]) {
                return elsewhere(
                    there.clone(),
                    format!("it runs there, with a backup on {}", pair.backup),
                );
            }
            let advice = format!(
                "that host has its backup; to continue from it: rackferry failover {name}; to \
                 start from the disks instead: rackferry unprotect --force {name}"
            );
            return elsewhere(pair.backup.clone(), advice);
        }
        if let Some(vm) = state.store.vm(name).filter(|_| state.store.is_fenced(host, name)) {
            return elsewhere(
                vm.owner.clone(),
                "it has failed over; its disks here are outdated".into(),
            );
        }
        if let Some(vm) = owned.filter(|vm| vm.owner != *host)
            && let Some(advice) = why_bound(state, vm, host)
        {
            return elsewhere(vm.owner.clone(), advice);
        }
        // Also one that is on no record, or on this host's.
        if let Some(other) = astray::alive_beside(state, name, &[host]).cloned() {
            let advice = if unmanaged::unmanaged_copies(state, name).any(|host| *host == other) {
                "a QEMU of that name runs there, which its agent does not manage; if that is another VM with other \
                 disks, choose another name"
                    .to_owned()
            } else {
                format!(
                    "a copy of it runs there, or may; if it is not needed, on {other}: rackferry-agent vm destroy {name}"
                )
            };
            return elsewhere(other, advice);
        }
        let allowed = state.store.vm(name).and_then(|vm| vm.starting_on.clone());
        if let Some(other) = allowed.filter(|other| other != host && is_silent(state, other)) {
            let advice = format!(
                "{other} was allowed to start it, and its agent is not connected; if {other} is \
                 dead for good: rackferry host declare-dead {other}"
            );
            return elsewhere(other, advice);
        }
        // The owner keeps the name, too: while it starts the VM it still lists it as dead.
        let Some(other) = self.starting.keep(name, host, state.now) else {
            record_start(state, name, Some(host));
            return None;
        };
        let advice =
            format!("{other} is starting it; if it does not run there in a minute, try again");
        elsewhere(other, advice)
    }

    /// A host that was let start a VM has failed to.
    pub(crate) fn give_up_start(&mut self, state: &mut State, name: &VmName, host: &HostName) {
        self.starting.0.retain(|vm, (by, _)| vm != name || by != host);
        if state.store.vm(name).is_some_and(|vm| vm.starting_on.as_ref() == Some(host)) {
            record_start(state, name, None);
        }
    }
}

/// The permission must outlive the leader and any silence of that host: the VM may run there.
fn record_start(state: &mut State, name: &VmName, host: Option<&HostName>) {
    let Some(vm) = state.store.vm(name) else { return };
    let other = host.filter(|host| **host != vm.owner).cloned();
    if vm.starting_on != other {
        state.store.change_vm(name, |vm| vm.starting_on = other);
    }
}

fn is_silent(state: &State, host: &HostName) -> bool {
    let is_known = state.store.hosts().contains_key(host) && !state.is_declared_dead(host);
    is_known && !state.is_connected(host)
}

/// A host was allowed to start a VM that is still dead at its owner.
pub(super) fn was_let_start(state: &State, host: &HostName, vm: &VmRecord) -> bool {
    vm.starting_on.as_ref() == Some(host) && is_dead_at_owner(state, vm)
}

/// What keeps a VM with its owner when another host wants to start it, and what to do.
fn why_bound(state: &State, vm: &VmRecord, host: &HostName) -> Option<String> {
    let VmRecord { name, owner, .. } = vm;
    if !state.is_connected(owner) {
        return Some(format!(
            "the agent of {owner} is not connected, and the VM may run there; if {owner} is \
             dead for good: rackferry host declare-dead {owner}"
        ));
    }
    if is_dead_at_owner(state, vm) {
        let other = dead::has_copy(state, name).or_else(|| dead::silent_end(state, name))?;
        return Some(format!("it is dead there, but {other} may have a copy: rackferry doctor"));
    }
    let is_dead = state.listed_vm(owner, name).is_some_and(|vm| vm.run_state == RunState::Dead);
    Some(if is_dead || astray::is_given_up_for_lost(state, vm) {
        format!("it is dead there; to start it here: rackferry vm forget {name}")
    } else {
        format!("to move it here: rackferry migrate {name} --to {host}")
    })
}

/// The owner reports a VM dead, and would ask before it starts it again. Libvirt would not.
fn is_dead_at_owner(state: &State, vm: &VmRecord) -> bool {
    let listed = state.listed_vm(&vm.owner, &vm.name);
    listed.is_some_and(|copy| copy.run_state == RunState::Dead && copy.migration.is_none())
        && !vm.is_domain()
        && state.move_of(&vm.name).is_none()
}
