//! Hosts that have outlived their agents (decision 138). Somebody may have given their domains other
//! disks, and the saved definitions would not show that.
//!
//! A host without power closes no connection. So an agent that has closed its own has ended first.

use rackferry_model::{Connection, HostName, VmName};

use crate::{
    protection::kept,
    records::{AgentEnd, MINUTE_NS, Moment, VmRecord},
    state::State,
};

/// A host that is dead so soon after a crash of its agent may have died of the same cause.
const TOGETHER_NS: u64 = MINUTE_NS / 2;

/// The time in which a dead host may have run without its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unwatched {
    /// The age of its beginning.
    pub began_ns_ago: u64,
    /// The host was dead by then.
    pub ended_ns_ago: u64,
    /// The host has outlived its agent. Otherwise only its disks can show that.
    pub is_certain: bool,
}

impl Unwatched {
    fn since(end: AgentEnd, now: Moment) -> Self {
        let dead = end.host_dead_at.unwrap_or(now);
        Self {
            began_ns_ago: now.since(end.at),
            ended_ns_ago: now.since(dead),
            is_certain: end.was_stopped || dead.since(end.at) > TOGETHER_NS,
        }
    }
}

/// The agent's own VMs change only through their agent, and those of a manager are not restarted.
fn domains<'a>(state: &'a State, host: &'a HostName) -> impl Iterator<Item = &'a VmName> {
    let is_domain = |vm: &&VmName| state.store.vm(vm).is_some_and(VmRecord::is_domain);
    state.store.index().vms_of_host(host).filter(is_domain).filter(|vm| !state.store.is_managed(vm))
}

/// An agent has closed its connection, and its host is not shutting down.
pub(crate) fn begin(state: &mut State, connection: Connection, was_stopped: bool) {
    let Some(host) = state.reports.agents.host_of(connection).cloned() else { return };
    if domains(state, &host).next().is_some() {
        let end = AgentEnd { at: state.now, was_stopped, host_dead_at: None };
        state.store.change_host(&host, |host| host.agent_end = Some(end));
    }
}

/// A repeated recovery keeps the time of the first one.
pub(super) fn note_death(state: &mut State, host: &HostName) {
    let now = state.now;
    state.store.change_host(host, |host| {
        if let Some(end) = &mut host.agent_end {
            end.host_dead_at.get_or_insert(now);
        }
    });
}

/// An operator has made sure that the saved definitions of a host are current.
pub(crate) fn trust_saved(state: &mut State, host: &HostName) {
    state.store.change_host(host, |host| host.agent_end = None);
}

pub(super) fn of(state: &State, host: &HostName) -> Option<Unwatched> {
    Some(Unwatched::since(state.store.host(host)?.agent_end?, state.now))
}

/// Whether a fence might end domains that run, and that no host would then restart by itself.
pub(super) fn fence_may_harm(state: &State, host: &HostName) -> bool {
    let has_no_copy =
        |vm: &VmName| state.store.pair(vm).is_none() && kept::usable(state, vm).is_none();
    of(state, host).is_some() && domains(state, host).any(has_no_copy)
}
