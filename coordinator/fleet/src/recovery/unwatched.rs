//! Hosts that have outlived their agents (decision 138). Somebody may have given their domains other
//! disks, and the saved definitions would not show that.
//!
//! A host without power closes no connection. So an agent that has closed its own has ended first.
//! After a crash, its host may have died a moment later, but only an operator can know that
//! (decision 156).

use rackferry_model::{Connection, HostName, VmName};

use crate::{
    protection::shared,
    records::{AgentEnd, VmRecord},
    state::State,
};

/// The time in which a dead host may have run without its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unwatched {
    /// The age of its beginning.
    pub began_ns_ago: u64,
    /// The host was dead by then.
    pub ended_ns_ago: u64,
    /// The host counts as having outlived its agent. Otherwise only its disks can show that.
    pub is_certain: bool,
}

/// The agent's own VMs change only through their agent, and those of a manager are not restarted.
fn domains<'a>(state: &'a State, host: &'a HostName) -> impl Iterator<Item = &'a VmName> {
    let is_domain = |vm: &&VmName| state.store.vm(vm).is_some_and(VmRecord::is_domain);
    state.store.index().vms_of_host(host).filter(is_domain).filter(|vm| !state.store.is_managed(vm))
}

/// An agent has closed its connection, and its host is not shutting down.
pub(crate) fn begin(state: &mut State, connection: Connection, was_stopped: bool) {
    let Some(host) = state.reports.agents.host_of(connection).cloned() else { return };
    if domains(state, &host).next().is_some() && !planted!(state, AgentEndForgotten) {
        let end = AgentEnd { at: state.now, was_stopped, host_dead_at: None, is_checked: false };
        state.store.change_host(&host, |host| host.agent_end = Some(end));
    }
}

fn change(state: &mut State, host: &HostName, change: impl FnOnce(&mut AgentEnd)) {
    state.store.change_host(host, |host| _ = host.agent_end.as_mut().map(change));
}

/// A recovery begins. An operator's earlier word has expired if the host may have run since.
pub(super) fn forget_check(state: &mut State, host: &HostName) {
    if !state.is_declared_dead(host) {
        change(state, host, |end| end.is_checked = false);
    }
}

/// A repeated recovery keeps the time of the first one.
pub(super) fn note_death(state: &mut State, host: &HostName) {
    let now = state.now;
    change(state, host, |end| _ = end.host_dead_at.get_or_insert(now));
    if of(state, host).is_some_and(|it| !it.is_certain) {
        let warning = format!(
            "the agent of {host} has crashed before its host was declared dead: a domain whose \
             images do not show later writes is restarted without any disk that it has got since"
        );
        state.note(true, warning);
    }
}

/// An operator has made sure that the saved definitions of a host are current.
pub(crate) fn trust_saved(state: &mut State, host: &HostName) {
    change(state, host, |end| end.is_checked = true);
}

fn end_of(state: &State, host: &HostName) -> Option<AgentEnd> {
    state.store.host(host)?.agent_end
}

fn is_automatic(state: &State, host: &HostName) -> bool {
    super::of(state, host).is_some_and(|recovery| recovery.is_automatic)
}

/// What the host of a restart is told. The images may show nothing although the host has run on, so
/// only an operator's recovery leaves the verdict to them.
pub(super) fn of(state: &State, host: &HostName) -> Option<Unwatched> {
    let end = end_of(state, host).filter(|end| !end.is_checked)?;
    Some(Unwatched {
        began_ns_ago: state.now.since(end.at),
        ended_ns_ago: state.now.since(end.host_dead_at.unwrap_or(state.now)),
        is_certain: end.was_stopped || is_automatic(state, host),
    })
}

/// Whether a fence might end domains that run, and that no host would then restart by itself.
pub(crate) fn fence_may_harm(state: &State, host: &HostName) -> bool {
    let must_boot =
        |vm: &VmName| state.store.pair(vm).is_none() || shared::is_ahead_of_backup(state, vm);
    end_of(state, host).is_some() && domains(state, host).any(must_boot)
}
