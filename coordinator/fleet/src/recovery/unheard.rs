//! Hosts that may run a dead host's domain, because `virsh migrate` has moved it there unseen
//! (decision 222).
//!
//! **Invariant:** an order to restart a domain names a host that has not reported since the last death
//! of a host, if there is one that nothing [rules out](crate::hosts::vouched).

use std::collections::BTreeMap;

use rackferry_model::HostName;

use super::restarts::AGENTS_BACK_NS;
use crate::{
    hosts::vouched::is_ruled_out,
    protection::can_protect,
    records::{Moment, VmRecord},
    state::State,
};

/// An agent reports a QEMU that it does not manage after 2 s of its life, from a look that is up to
/// 1 s old.
const REPORTED_NS: u64 = 3_000_000_000;
/// A restart leaves the agents so long to report. Only a domain without locks waits longer.
const AWAITED_NS: u64 = REPORTED_NS + 2_000_000_000;

/// Asks all agents for a report after a host's death.
#[derive(Debug, Default)]
pub(super) struct RollCall {
    /// All dead hosts were off then.
    off_at: Moment,
    /// When the open question was put to each host.
    asked: BTreeMap<HostName, Moment>,
    /// The same for its last answered one.
    answered: BTreeMap<HostName, Moment>,
}

impl RollCall {
    /// A host was off at that moment. A new leader does not know when a fence has ended.
    pub(super) fn note_death(&mut self, state: &State, at: Moment) {
        let at = at.max(state.reports.began);
        if at > self.off_at {
            self.off_at = at;
            self.answered.clear();
        }
    }

    pub(super) fn is_awaited(&self, state: &State) -> bool {
        state.now.since(self.off_at) < AWAITED_NS
    }

    fn has_reported(&self, host: &HostName) -> bool {
        self.answered.get(host).is_some_and(|at| at.since(self.off_at) >= REPORTED_NS)
    }

    /// The connected hosts that owe a report, if it is not too early for one.
    pub(super) fn due(&self, state: &State) -> Vec<HostName> {
        if state.now.since(self.off_at) < REPORTED_NS {
            return Vec::new();
        }
        let owes = |host: &&HostName| can_protect(state, host) && !self.has_reported(host);
        state.reports.agents.iter().map(|(host, _)| host).filter(owes).cloned().collect()
    }

    pub(super) fn ask(&mut self, state: &State, host: &HostName) {
        self.asked.insert(host.clone(), state.now);
    }

    /// The open question of a host has ended, with or without its report.
    pub(super) fn end(&mut self, host: &HostName, has_reported: bool) {
        self.answered.extend(self.asked.remove_entry(host).filter(|_| has_reported));
    }

    /// A host other than `new` that may run a domain of the `dead` one.
    pub(super) fn unheard(
        &self,
        state: &State,
        dead: &HostName,
        new: &HostName,
    ) -> Option<HostName> {
        let is_heard = |host: &HostName| {
            // A report ends with its connection. The oldest agents take no question, and report by
            // themselves.
            state.reports.agents.get(host).is_some_and(|agent| {
                let is_too_old = agent.strangers.is_some() && !can_protect(state, host);
                !agent.is_heard_in_part(state.now) && (is_too_old || self.has_reported(host))
            })
        };
        // A host that has died since may have booted the domain, and passed it on.
        let deaths = state.store.hosts().values().filter_map(|host| host.dead_since);
        let own = state.store.host(dead).and_then(|host| host.dead_since).unwrap_or(state.now);
        let off_at = deaths.fold(own, Moment::max);
        // A host that is about to answer gets the time.
        let is_excused = |host: &HostName| {
            let silent = state.silent_for(host).unwrap_or(0);
            (silent >= AGENTS_BACK_NS || state.is_declared_dead(host))
                && is_ruled_out(state, host, off_at)
        };
        let mut others = state.store.hosts().keys().filter(|it| *it != dead && *it != new);
        let found = others.find(|it| !is_heard(it) && !is_excused(it));
        found.filter(|_| !planted!(state, UnheardHostIgnored)).cloned()
    }
}

/// Whether an unheard host would hold back the restart of a VM.
pub(crate) fn has_no_lock(vm: &VmRecord) -> bool {
    vm.saved.as_ref().is_some_and(|saved| saved.is_unlocked)
}
