//! The manager's hosts and VMs, and the cordons that it is to follow.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::manager::{
    ListScope, Listing, ManagedHost, ManagedHostState, ManagedVm, ManagerAnswer, ManagerCall,
};
use rackferry_model::{HostName, VmName};

use super::Answer;
use super::pace::{Pace, QUICK_NS};
use crate::records::Moment;
use crate::state::{KnownHost, Signal, State};

/// Hosts that are disabled or enabled at a time.
const SWITCHED: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Lister {
    pace: Pace,
    /// When the list that is under way was asked for.
    asked: Option<Moment>,
    /// Since when a plan waits for a list.
    pub(super) wanted: Option<Moment>,
    /// VMs, by UUID, of which something newer than that list is known.
    newer: BTreeSet<String>,
    /// Hosts whose calls are under way. No list begins meanwhile.
    switching: BTreeSet<HostName>,
    /// Those that got a call beside the list that is under way. It may be older than their answers.
    switched: BTreeSet<HostName>,
    /// While no list has come, the hosts alone are asked for, once for each list: these are those
    /// still enabled, by the manager's names and the agents'.
    enabled: Option<BTreeMap<HostName, HostName>>,
    /// Those that get no further call before the next list.
    tried: BTreeSet<HostName>,
    /// The agents' names of the manager's hosts.
    names: BTreeMap<HostName, HostName>,
    /// Hosts with agents at the last list.
    hosts: BTreeSet<HostName>,
}

impl Lister {
    /// Something has changed without Rackferry.
    pub(super) fn hurry(&mut self) {
        self.pace.hurry();
    }

    pub(super) fn want(&mut self, now: Moment) {
        self.wanted = self.pace.would_be_quick(now).then_some(now);
    }

    pub(super) fn calls(&mut self, state: &State) -> Vec<ManagerCall> {
        if !self.switching.is_empty() {
            return Vec::new();
        }
        let wrong = self.wrong_hosts(state);
        if wrong.is_empty() {
            let scope = self.next_list(state).or_else(|| self.hosts_alone(state));
            return scope.map(ManagerCall::List).into_iter().collect();
        }
        self.switching.extend(wrong.iter().map(|(host, _)| host.clone()));
        self.switched.extend(self.switching.iter().cloned());
        self.enabled.iter_mut().for_each(|all| all.retain(|it, _| !self.switching.contains(it)));
        wrong.into_iter().map(|(host, disabled)| ManagerCall::Disable { host, disabled }).collect()
    }

    /// The next hosts to disable or enable. Cordons wait neither for a list nor for its success.
    fn wrong_hosts(&self, state: &State) -> Vec<(HostName, bool)> {
        let known = state.manager.hosts.iter().map(|(ours, it)| (&it.name, ours, it.state));
        let enabled = self.enabled.iter().flatten();
        known
            .chain(enabled.map(|(name, ours)| (name, ours, ManagedHostState::Enabled)))
            .filter(|(name, ..)| !self.tried.contains(*name))
            .filter_map(|(name, ours, is)| switch(state, ours, is).map(|to| (name.clone(), to)))
            .filter(|(_, disabled)| *disabled || state.manager.silence().is_none())
            .take(SWITCHED)
            .collect()
    }

    fn next_list(&mut self, state: &State) -> Option<ListScope> {
        if self.asked.is_some() {
            return None;
        }
        let open = || state.store.evacuations().values().filter(|it| it.ended.is_none());
        let is_needed = self.wanted.is_some()
            || !self.hosts.iter().eq(state.store.hosts().keys())
            || open().any(|it| state.needs_newer_list(it));
        if !self.pace.is_due(state.now, is_needed) {
            return None;
        }
        (self.asked, self.hosts) = (Some(state.now), state.store.hosts().keys().cloned().collect());
        self.newer.clear();
        self.switched.clear();
        let is_silent = state.manager.silence().is_some();
        let waiting = open().filter(|it| is_silent || state.needs_newer_list(it));
        Some(ListScope {
            hosts: self.hosts.clone(),
            sources: waiting.flat_map(|it| it.source_hosts.iter().cloned()).collect(),
            is_thorough: is_needed || open().next().is_some(),
            is_without_vms: false,
        })
    }

    /// A leader's first list may take minutes, or fail, and a cordon needs the manager's names.
    fn hosts_alone(&mut self, state: &State) -> Option<ListScope> {
        let is_needed = self.enabled.is_none()
            && self.names.is_empty()
            && state.manager.silence().is_some()
            && self.asked.is_none_or(|asked| state.now.since(asked) > QUICK_NS)
            && state.store.hosts().values().any(|it| it.cordoned);
        is_needed.then(|| {
            self.enabled = Some(BTreeMap::new());
            ListScope { is_without_vms: true, ..ListScope::default() }
        })
    }

    pub(super) fn answered(&mut self, state: &mut State, call: &ManagerCall, answer: Answer) {
        if let ManagerCall::List(ListScope { is_without_vms: true, .. }) = call {
            if let (Ok(ManagerAnswer::Listing(all)), Some(enabled)) = (answer, &mut self.enabled) {
                *enabled = pair(all.hosts.iter().map(|it| &it.name), state.store.hosts().keys());
                for host in all.hosts.iter().filter(|it| it.state != ManagedHostState::Enabled) {
                    enabled.remove(&host.name);
                }
            }
            return;
        }
        if let ManagerCall::Disable { host, disabled } = call {
            self.switching.remove(host);
            let Some(known) = self.names.get(host).and_then(|it| state.manager.hosts.get_mut(it))
            else {
                return;
            };
            if answer.is_ok() && known.state != ManagedHostState::Down {
                state.manager.listed_at = None;
            }
            known.failure = answer.err().map(|error| error.text().to_owned());
            match (&known.failure, disabled) {
                (Some(_), _) => drop(self.tried.insert(host.clone())),
                // Its driver may go on reporting that.
                (None, _) if known.state == ManagedHostState::Down => {
                    _ = self.tried.insert(host.clone())
                }
                (None, true) => known.state = ManagedHostState::Cordoned,
                (None, false) => known.state = ManagedHostState::Enabled,
            }
            return;
        }
        state.manager.listed_at = self.asked.filter(|_| self.switched.is_empty());
        self.wanted.take_if(|since| answer.is_err() || Some(*since) <= self.asked);
        let took = self.asked.take().map_or(0, |asked| state.now.since(asked));
        self.pace.answered(state.now, took, answer.is_err());
        self.tried.clear();
        self.enabled = None;
        let (down, unreached) = (state.manager.down.clone(), state.manager.unreached.clone());
        let listed = match answer {
            Ok(ManagerAnswer::Listing(listing)) => {
                self.take(state, listing);
                Ok(())
            }
            Ok(_) => Err("it has sent no list".to_owned()),
            Err(error) => Err(error.text().to_owned()),
        };
        if state.manager.listed.as_ref().map(Result::is_ok) != Some(listed.is_ok())
            || down != state.manager.down
            || unreached != state.manager.unreached
        {
            state.republish();
            state.outbox.publish = true;
            let waiting = state
                .live
                .keys()
                .filter_map(|id| Some(state.store.migrations().get(id)?.vm.clone()));
            waiting
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|vm| state.raise(Signal::VmChanged(vm)));
        }
        state.manager.listed = Some(listed);
    }

    fn take(&mut self, state: &mut State, Listing { hosts, vms }: Listing) {
        self.take_hosts(state, hosts);
        state.store.hosts().keys().for_each(|host| state.unpublished.host(host));
        state.outbox.publish = true;
        let listed: BTreeSet<&String> = vms.iter().map(|vm| &vm.uuid).chain(&self.newer).collect();
        let gone = state
            .manager
            .vms()
            .values()
            .filter(|vm| !listed.contains(&vm.uuid) && !state.manager.down.contains(&vm.host));
        let gone: Vec<VmName> = gone.map(|vm| vm.name.clone()).collect();
        gone.iter().for_each(|name| state.drop_managed(name));
        for vm in vms.into_iter().filter(|vm| !self.newer.contains(&vm.uuid)) {
            self.put(state, vm);
        }
    }

    fn take_hosts(&mut self, state: &mut State, hosts: Vec<ManagedHost>) {
        // The list may lack the VMs of a host that has joined since.
        let asked = state.store.hosts().keys().filter(|host| self.hosts.contains(*host));
        self.names = pair(hosts.iter().map(|host| &host.name), asked);
        let mut before = std::mem::take(&mut state.manager.hosts);
        state.manager.without_agent.clear();
        state.manager.unreached.clear();
        for ManagedHost { name, state: its, is_down, arriving, leaving } in hosts {
            let Some(ours) = self.names.get(&name) else {
                state.manager.without_agent.push(name);
                continue;
            };
            if is_down || its == ManagedHostState::Down {
                state.manager.unreached.insert(ours.clone());
            }
            let is_outdated = self.switched.contains(&name) && its != ManagedHostState::Down;
            let its = before.get(ours).filter(|_| is_outdated).map_or(its, |known| known.state);
            let failure = switch(state, ours, its).and_then(|_| before.remove(ours)?.failure);
            state
                .manager
                .hosts
                .insert(ours.clone(), KnownHost { name, state: its, arriving, leaving, failure });
        }
        let down = state.manager.hosts.iter().filter(|(_, it)| it.state == ManagedHostState::Down);
        state.manager.down = down.map(|(host, _)| host.clone()).collect();
        let is_open = |it: &KnownHost| {
            matches!(it.state, ManagedHostState::Enabled | ManagedHostState::Cordoned)
        };
        let closed = state.store.hosts().keys().filter(|host| {
            !state.manager.hosts.get(*host).is_some_and(is_open)
                || state.manager.unreached.contains(*host)
        });
        let closed: BTreeSet<HostName> = closed.cloned().collect();
        for host in std::mem::replace(&mut state.manager.closed, closed.clone()).difference(&closed)
        {
            state.raise(Signal::RoomFreed(host.clone()));
        }
    }

    /// Takes what the manager reports of one VM.
    pub(super) fn see_vm(&mut self, state: &mut State, uuid: &str, vm: Option<ManagedVm>) {
        self.newer.insert(uuid.to_owned());
        match vm {
            Some(vm) => self.put(state, vm),
            None => state.forget_managed(uuid),
        }
    }

    fn put(&self, state: &mut State, vm: ManagedVm) {
        match self.names.get(&vm.host) {
            Some(host) => state.put_managed(ManagedVm { host: host.clone(), ..vm }),
            None => state.forget_managed(&vm.uuid),
        }
    }
}

/// Whether a host is to be disabled or enabled. What others have disabled stays so.
fn switch(state: &State, host: &HostName, is: ManagedHostState) -> Option<bool> {
    match (state.store.host(host)?.cordoned, is) {
        (true, ManagedHostState::Enabled | ManagedHostState::Down) => Some(true),
        (false, ManagedHostState::Cordoned) => Some(false),
        _ => None,
    }
}

/// Pairs equal names, and a name with its domain with the same name without, if no other has it.
fn pair<'a>(
    theirs: impl Iterator<Item = &'a HostName>,
    ours: impl Iterator<Item = &'a HostName>,
) -> BTreeMap<HostName, HostName> {
    let mut by_label: BTreeMap<String, [Vec<&HostName>; 2]> = BTreeMap::new();
    for (side, name) in theirs.map(|name| (0, name)).chain(ours.map(|name| (1, name))) {
        let label = name.as_str().split('.').next().unwrap_or_default();
        by_label.entry(label.to_ascii_lowercase()).or_default()[side].push(name);
    }
    let mut pairs = BTreeMap::new();
    for [theirs, ours] in by_label.into_values() {
        let is_unique = theirs.len() == 1 && ours.len() == 1;
        for name in theirs {
            let is_it = |our: &&&HostName| {
                let both = [our.as_str(), name.as_str()];
                both[0].eq_ignore_ascii_case(both[1])
                    || is_unique && both.iter().any(|it| !it.contains('.'))
            };
            pairs.extend(ours.iter().find(is_it).map(|our| (name.clone(), (*our).clone())));
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_paired_only_where_that_is_certain() {
        let theirs = ["a.dc1", "B", "c.dc1", "c.dc2", "d.dc1", "e.dc1", "e.dc2"].map(HostName::new);
        let ours = ["a", "b.dc1", "c", "d.dc2", "e.dc2"].map(HostName::new);
        let pairs: Vec<_> =
            pair(theirs.iter(), ours.iter()).iter().map(|(a, b)| format!("{a}={b}")).collect();
        assert_eq!(pairs, ["B=b.dc1", "a.dc1=a", "e.dc2=e.dc2"]);
    }
}
