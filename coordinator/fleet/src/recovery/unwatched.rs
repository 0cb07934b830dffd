//! Hosts that have outlived their agents (decision 138). Somebody may have given their domains other
//! disks, and the saved definitions would not show that.
//!
//! **Invariant:** once an agent has ended or frozen before its host, a domain boots by its saved
//! definition only after an agent has saved that anew, or at an operator's word.

use std::sync::Arc;

use rackferry_model::{Connection, HostName, VmName};

use crate::{
    protection::shared,
    records::{Restart, VmRecord, span},
    state::State,
};

/// The agent's own VMs change only through their agent, and those of a manager are not restarted.
fn is_saved_domain(state: &State, vm: &VmRecord) -> bool {
    vm.is_domain() && vm.saved.is_some() && !state.store.is_managed(&vm.name)
}

fn is_unwatched(vm: &VmRecord) -> bool {
    vm.saved.as_ref().is_some_and(|saved| saved.is_unwatched())
}

/// An agent has ended or is frozen, and its host is not shutting down.
pub(crate) fn begin(state: &mut State, connection: Connection) {
    let Some(host) = state.reports.agents.host_of(connection).cloned() else { return };
    if !planted!(state, AgentEndForgotten) {
        let vms = Vec::from_iter(state.store.index().vms_of_host(&host).cloned());
        vms.iter().for_each(|vm| doubt(state, vm));
    }
}

/// Nobody vouches for the saved definition of a VM any more.
pub(super) fn doubt(state: &mut State, name: &VmName) {
    if state.store.vm(name).is_some_and(|vm| is_saved_domain(state, vm) && !is_unwatched(vm)) {
        state.store.change_vm(name, |vm| {
            if let Some(saved) = &mut vm.saved {
                Arc::make_mut(saved).set_unwatched();
            }
        });
    }
}

/// An operator has made sure that the saved definitions of a host are current.
pub(crate) fn trust_saved(state: &mut State, host: &HostName) {
    super::change(state, host, |recovery| recovery.is_as_saved = true);
}

/// A VM without a packed definition boots from a kept copy, which has its own.
pub(super) fn must_not_boot(state: &State, vm: &VmRecord, dead: &HostName) -> bool {
    is_unwatched(vm)
        && vm.saved.as_ref().is_some_and(|saved| !saved.packed.is_empty())
        && !is_as_saved(state, dead)
}

fn is_as_saved(state: &State, host: &HostName) -> bool {
    super::of(state, host).is_some_and(|recovery| recovery.is_as_saved)
}

/// What nobody can rule out after a domain has booted by its saved definition, unless its operator has.
pub(super) fn describe_boot(state: &State, restart: &Restart, dead: &HostName) -> Option<String> {
    let silent = span(state.silent_for(dead).unwrap_or(0));
    (restart.uuid.is_some() && !is_as_saved(state, dead)).then(|| {
        format!(
            "booted with the disks that were saved when {dead} was last heard, over {silent} ago; a \
             later snapshot or change is not in them"
        )
    })
}

/// Whether a fence might end domains that run, and that no host would then restart by itself. One
/// definition that stays unread after its agent's return does not hold up the other domains.
pub(crate) fn fence_may_harm(state: &State, host: &HostName) -> bool {
    let vms = state.store.index().vms_of_host(host).filter_map(|vm| state.store.vm(vm));
    let domains = Vec::from_iter(vms.filter(|vm| is_saved_domain(state, vm)));
    let must_boot = |vm: &&VmRecord| {
        state.store.pair(&vm.name).is_none() || shared::is_ahead_of_backup(state, &vm.name)
    };
    domains.iter().all(|vm| is_unwatched(vm)) && domains.iter().any(must_boot)
}
