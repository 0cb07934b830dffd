//! The manager's hosts and VMs, and the cordons that it is to follow.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::manager::{
    Listing, ManagedHost, ManagedHostState, ManagedVm, ManagerAnswer, ManagerCall,
};
use rackferry_model::{HostName, VmName};

use super::{Answer, SECOND_NS};
use crate::records::Moment;
use crate::state::{KnownHost, Signal, State};

const LIST_EVERY_NS: u64 = 10 * SECOND_NS;
/// The pause after a list is so many times as long as the list took, up to a limit.
const REST: u64 = 10;
const REST_MAX_NS: u64 = 300 * SECOND_NS;
/// No plan waits for a list that takes longer.
const QUICK_NS: u64 = 4 * SECOND_NS;
/// Hosts that are disabled or enabled at a time.
const SWITCHED: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Lister {
    due: Option<Moment>,
    /// Of the list that is under way.
    asked: Option<Moment>,
    /// Since when a plan waits for a list.
    pub(super) wanted: Option<Moment>,
    /// The last list came within [`QUICK_NS`].
    is_quick: bool,
    /// VMs, by UUID, of which something newer than that list is known.
    newer: BTreeSet<String>,
    /// Hosts whose calls are under way. No list is: it could be older than their answers.
    switching: BTreeSet<HostName>,
    /// Those that get no further call before the next list.
    tried: BTreeSet<HostName>,
    /// The agents' names of the manager's hosts.
    names: BTreeMap<HostName, HostName>,
    /// Hosts with agents at the last list.
    hosts: usize,
}

impl Lister {
    /// Something has changed without Rackferry.
    pub(super) fn hurry(&mut self) {
        self.due = self.due.map(|due| Moment(due.0.saturating_sub(LIST_EVERY_NS)));
    }

    pub(super) fn want(&mut self, now: Moment) {
        self.wanted = self.is_quick.then_some(now);
    }

    pub(super) fn calls(&mut self, state: &State) -> Vec<ManagerCall> {
        if self.asked.is_some() || !self.switching.is_empty() {
            return Vec::new();
        }
        let wrong = state.manager.hosts.iter().filter(|(_, it)| !self.tried.contains(&it.name));
        let wrong =
            wrong.filter_map(|(host, it)| Some((it.name.clone(), switch(state, host, it.state)?)));
        let wrong: Vec<_> =
            wrong.take(if state.manager.silence().is_none() { SWITCHED } else { 0 }).collect();
        let has_new_host = self.hosts != state.store.hosts().len();
        let is_needed = self.wanted.is_some()
            || state.store.evacuations().values().any(|it| state.needs_newer_list(it));
        if wrong.is_empty() && (is_needed || has_new_host || self.due <= Some(state.now)) {
            (self.asked, self.hosts) = (Some(state.now), state.store.hosts().len());
            self.newer.clear();
            return vec![ManagerCall::List];
        }
        self.switching.extend(wrong.iter().map(|(host, _)| host.clone()));
        wrong.into_iter().map(|(host, disabled)| ManagerCall::Disable { host, disabled }).collect()
    }

    pub(super) fn answered(&mut self, state: &mut State, call: &ManagerCall, answer: Answer) {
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
        state.manager.listed_at = self.asked;
        self.wanted.take_if(|since| Some(*since) <= self.asked);
        let took =
            self.asked.take().filter(|_| answer.is_ok()).map_or(0, |asked| state.now.since(asked));
        self.is_quick = answer.is_ok() && took <= QUICK_NS;
        self.due = Some(Moment(state.now.0 + (took * REST).clamp(LIST_EVERY_NS, REST_MAX_NS)));
        let down = state.manager.down.clone();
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
        self.tried.clear();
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
        self.names = pair(hosts.iter().map(|host| &host.name), state.store.hosts().keys());
        let mut before = std::mem::take(&mut state.manager.hosts);
        state.manager.without_agent.clear();
        for ManagedHost { name, state: its, arriving, leaving } in hosts {
            let Some(ours) = self.names.get(&name) else {
                state.manager.without_agent.push(name);
                continue;
            };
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
        let closed = state
            .store
            .hosts()
            .keys()
            .filter(|host| !state.manager.hosts.get(*host).is_some_and(is_open));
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
