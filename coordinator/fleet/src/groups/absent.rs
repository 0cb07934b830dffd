//! Members that are not alive on their hosts. `virsh migrate` ends a domain on one host just as a
//! shutdown does, but its guest lives on with its connections to the others.

use std::fmt;

use rackferry_model::{HostName, RunState, VmName};

use super::guests::run_state_of;
use crate::{
    hosts::cordoned,
    ownership::{astray, dead},
    records::{Moment, OwnerState},
    state::State,
};

/// Why a member that is absent from its host has not ended for certain.
#[derive(Clone, Copy, Debug)]
pub(super) enum Doubt<'a> {
    /// The member runs there.
    RunsOn(&'a HostName),
    /// The agent of that host is not connected, and the member may have come there since.
    Silent(&'a HostName),
    /// The agent of that host has not listed its VMs since.
    AwaitsList(&'a HostName),
}

impl fmt::Display for Doubt<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RunsOn(host) => write!(f, "runs on {host}, where it is not on record"),
            Self::Silent(host) => write!(
                f,
                "may have been moved to {host}, whose agent is not connected; start that agent, or \
                 cordon {host} if it is switched off"
            ),
            Self::AwaitsList(host) => {
                write!(f, "may have been moved to {host}, whose agent does not list its VMs")
            }
        }
    }
}

pub(super) fn has_ended(state: &State, name: &VmName) -> bool {
    is_absent(state, name) && doubt(state, name).is_none()
}

/// None for a member that is alive on its host, too.
pub(super) fn doubt<'a>(state: &'a State, name: &'a VmName) -> Option<Doubt<'a>> {
    if !is_absent(state, name) {
        return None;
    }
    if let Some(host) = astray::alive_beside(state, name, &[]) {
        return Some(Doubt::RunsOn(host));
    }
    let since = absent_since(state, name)?;
    let hosts = state.store.hosts().keys();
    let unheard = hosts.filter(|host| !state.reports.has_listed_since(host, since));
    let (connected, silent): (Vec<_>, Vec<_>) = unheard.partition(|host| state.is_connected(host));
    // Hosts are switched off after an evacuation, which must not hold up a group.
    let silent = silent.into_iter().find(|host| !cordoned::is_cordoned(state, host));
    silent.map(Doubt::Silent).or_else(|| connected.first().copied().map(Doubt::AwaitsList))
}

fn is_absent(state: &State, name: &VmName) -> bool {
    let Some(vm) = state.store.vm(name) else { return true };
    // A migration may still find another copy.
    vm.standing == OwnerState::Stable
        && match run_state_of(state, name) {
            Some(run_state) => run_state == RunState::Dead,
            None => dead::is_lost_with_its_host(state, vm),
        }
}

/// None unless the member is a domain, which others than its agent can move.
fn absent_since(state: &State, name: &VmName) -> Option<Moment> {
    let Some(vm) = state.store.vm(name) else { return state.reports.vanished.get(name).copied() };
    let agent = state.reports.agents.get(&vm.owner).filter(|_| vm.is_domain())?;
    Some(agent.state_since(name))
}
