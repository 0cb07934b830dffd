//! The site from a balancer's point of view: loads and movable VMs.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{HostName, VmName};

use super::{
    rebalance::{LoadedHost, LoadedSite, LoadedVm},
    usage,
};
use crate::{
    hosts::{capacity, cordoned, places, reserve::Reserve},
    planning::movable::movable,
    refusal::Refusal,
    state::State,
};

/// What of the site is to be balanced.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SiteRequest {
    /// Racks or hosts; empty: all.
    pub places: Vec<String>,
    /// Processors that VMs keep busy.
    pub loads: BTreeMap<VmName, f64>,
    /// Processors that hosts have.
    pub cpus: BTreeMap<HostName, f64>,
    /// VMs that stay.
    pub hold: BTreeSet<VmName>,
}

/// A host without known processors has so much more than the mean load of a host.
const ASSUMED: f64 = 2.0;

/// How many more moves a balancer may have now.
pub(crate) fn moves_left(state: &State, origin: &str) -> usize {
    let usage = usage::usage(state);
    state.limits.balance.moves_per_origin.saturating_sub(usage.under_way(origin)) as usize
}

/// Hosts that take VMs with their loads, the VMs that a balancer may move now, and hosts that
/// have others.
pub(crate) fn loaded_site(
    state: &State,
    request: &SiteRequest,
) -> Result<(LoadedSite, Vec<HostName>), Refusal> {
    let emptied = cordoned::emptied(state);
    let reserve = Reserve::of(state);
    let usage = usage::usage(state);
    let mut names: Vec<HostName> = match request.places.is_empty() {
        true => state.store.hosts().keys().cloned().collect(),
        false => places::resolve(state, &request.places)?,
    };
    names.retain(|host| {
        let open = state.connection_of(host).is_some() && !cordoned::is_cordoned(state, host);
        // What has had its moves for this hour takes and gives none.
        let full = usage.over_host(host, &state.limits.balance).is_some();
        let is_disabled =
            state.manager.closed.contains(host) && state.manager.hosts.contains_key(host);
        open && !full && !is_disabled && !emptied.contains_key(host)
    });
    let cpus_of = |vm: &VmName| request.loads.get(vm).copied().unwrap_or(0.0);
    let mut site = LoadedSite::default();
    let mut others = Vec::new();
    for (at, name) in names.into_iter().enumerate() {
        let mut used = [0.0, 0.0];
        let mut all_move = true;
        for vm in state.owned_by(std::slice::from_ref(&name)) {
            let uses = [vm.memory_bytes as f64, cpus_of(&vm.name)];
            (used[0], used[1]) = (used[0] + uses[0], used[1] + uses[1]);
            if request.hold.contains(&vm.name) || !is_free(state, &vm.name) {
                all_move = false;
                continue;
            }
            let name = vm.name.clone();
            site.vms.push(LoadedVm { name, host: at, uses, memory_bytes: vm.memory_bytes });
        }
        if !all_move {
            others.push(name.clone());
        }
        let whole = state.store.host(&name).map_or(0, |host| host.memory_bytes);
        site.hosts.push(LoadedHost {
            rack: state.rack_of(&name),
            has: [whole as f64, request.cpus.get(&name).copied().unwrap_or(0.0)],
            used,
            free_bytes: capacity::unpromised_bytes(state, &name, reserve),
            name,
        });
    }
    let busy: f64 = site.hosts.iter().map(|host| host.used[1]).sum();
    let assumed = ASSUMED * busy / site.hosts.len().max(1) as f64;
    for host in site.hosts.iter_mut().filter(|host| host.has[1] <= 0.0) {
        host.has[1] = assumed;
    }
    Ok((site, others))
}

/// A balancer may move a VM now, as far as the VM is concerned.
fn is_free(state: &State, vm: &VmName) -> bool {
    let cools = state.store.recent().get(vm);
    let cools = cools.and_then(|one| one.cools_until(state.now, &state.limits.balance));
    state.move_of(vm).is_none()
        && cools.is_none()
        && !state.store.is_protected(vm)
        && movable(state, vm) == Ok(None)
}
