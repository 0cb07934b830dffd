//! Hosts that may run a dead host's domain, because `virsh migrate` has moved it there unseen
//! (decision 222).
//!
//! **Invariant:** an order to restart a domain names a host that has not reported since the dead one
//! was off, if there is one. An operator vouches for a silent host by its cordon.

use std::collections::BTreeMap;

use rackferry_model::HostName;

use crate::{hosts::cordoned::is_cordoned, protection::can_protect, records::Moment, state::State};

/// An agent reports a QEMU that it does not manage after 2 s of its life, from a look that is up to
/// 1 s old.
const REPORTED_NS: u64 = 3_000_000_000;
/// A restart leaves the agents so long to report. Only a domain without locks waits longer.
const AWAITED_NS: u64 = REPORTED_NS + 2_000_000_000;

/// Asks all agents for a report after a host's death.
#[derive(Debug, Default)]
pub(super) struct RollCall {
    /// When the fence program has last answered for each host.
    fenced: BTreeMap<HostName, Moment>,
    /// When the open question was put to each host.
    asked: BTreeMap<HostName, Moment>,
    /// The same for its last answered one.
    answered: BTreeMap<HostName, Moment>,
}

impl RollCall {
    /// Forgets the hosts that have left the site.
    pub(super) fn prune(&mut self, state: &State) {
        self.fenced.retain(|host, _| state.store.host(host).is_some());
        self.answered.retain(|host, _| state.store.host(host).is_some());
    }

    pub(super) fn note_fence(&mut self, state: &State, host: &HostName) {
        self.fenced.insert(host.clone(), state.now);
    }

    /// A moment at which the host was off. A new leader does not know when a fence has ended.
    fn off_at(&self, state: &State, dead: &HostName) -> Moment {
        let began = super::of(state, dead).map(|recovery| recovery.since);
        began.into_iter().chain(self.fenced.get(dead).copied()).fold(state.reports.began, Ord::max)
    }

    pub(super) fn is_awaited(&self, state: &State, dead: &HostName) -> bool {
        state.now.since(self.off_at(state, dead)) < AWAITED_NS
    }

    fn has_reported(&self, state: &State, host: &HostName, dead: &HostName) -> bool {
        self.answered.get(host).is_some_and(|at| at.since(self.off_at(state, dead)) >= REPORTED_NS)
    }

    /// The connected hosts that owe a report, if it is not too early for one.
    pub(super) fn due(&self, state: &State, dead: &HostName) -> Vec<HostName> {
        if state.now.since(self.off_at(state, dead)) < REPORTED_NS {
            return Vec::new();
        }
        let owes =
            |host: &&HostName| can_protect(state, host) && !self.has_reported(state, host, dead);
        state.reports.agents.iter().map(|(host, _)| host).filter(owes).cloned().collect()
    }

    pub(super) fn ask(&mut self, state: &State, host: &HostName) {
        self.asked.insert(host.clone(), state.now);
    }

    /// The open question of a host has ended, with or without its report.
    pub(super) fn end(&mut self, host: &HostName, has_reported: bool) {
        self.answered.extend(self.asked.remove_entry(host).filter(|_| has_reported));
    }

    /// A host other than `new` that may run a domain of `dead`.
    pub(super) fn unheard(
        &self,
        state: &State,
        dead: &HostName,
        new: &HostName,
    ) -> Option<HostName> {
        let is_unheard = |host: &HostName| match state.reports.agents.get(host) {
            // A report ends with its connection.
            None => !is_cordoned(state, host),
            Some(agent) if agent.is_heard_in_part(state.now) => true,
            // An agent that takes no such question reports by itself.
            Some(_) => can_protect(state, host) && !self.has_reported(state, host, dead),
        };
        let alive = state.store.hosts().values().filter(|it| !it.declared_dead && it.name != *new);
        let found = alive.map(|host| &host.name).find(|host| is_unheard(host));
        found.filter(|_| !planted!(state, UnheardHostIgnored)).cloned()
    }
}
