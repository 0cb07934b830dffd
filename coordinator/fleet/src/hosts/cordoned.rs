//! Whether hosts take VMs at all.

use rackferry_model::{EvacuationId, HostName};

use super::places;
use crate::{refusal::Refusal, state::State};

/// Hosts that evacuations empty by now.
pub(crate) fn emptied(state: &State) -> std::collections::BTreeMap<HostName, EvacuationId> {
    let running = state.store.running_evacuations();
    let hosts = running.flat_map(|one| one.source_hosts.iter().map(|host| (host.clone(), one.id)));
    hosts.collect()
}

/// Hosts of racks and hosts that take VMs again once a request names them as its targets.
pub(crate) fn reopened_as(state: &State, targets: &[String]) -> Vec<HostName> {
    let mut hosts = places::resolve(state, targets).unwrap_or_default();
    hosts.retain(|host| is_left_cordoned(state, host));
    hosts
}

/// Whether an evacuation that is over has cordoned a host, and nothing else keeps VMs away.
pub(crate) fn is_left_cordoned(state: &State, host: &HostName) -> bool {
    let Some(record) = state.store.host(host) else { return false };
    let is_left = record.cordoned_by.is_some() && !record.declared_dead;
    // The one that runs may be another than the one that has cordoned it: a rack is emptied
    // again if something was left.
    let mut running = state.store.running_evacuations();
    is_left
        && !running.any(|one| !one.evacuation_options.no_cordon && one.source_hosts.contains(host))
}

/// Whether a host takes no VMs, not even of a request that names it as its target.
pub(crate) fn is_closed(state: &State, host: &HostName) -> bool {
    is_cordoned(state, host) && !is_left_cordoned(state, host)
}

pub(crate) fn is_cordoned(state: &State, host: &HostName) -> bool {
    state.store.host(host).is_some_and(|record| record.cordoned || record.declared_dead)
}

/// The evacuation that has cordoned a host, if an evacuation has.
pub(crate) fn cordoned_by(state: &State, host: &HostName) -> Option<EvacuationId> {
    state.store.host(host)?.cordoned_by
}

/// Why no VM can go to any of these hosts.
pub(crate) fn no_rooms(state: &State, hosts: &[HostName]) -> Refusal {
    let cordoned: Vec<HostName> =
        hosts.iter().filter(|host| is_closed(state, host)).cloned().collect();
    match hosts.iter().find(|host| !is_closed(state, host)) {
        Some(away) => Refusal::Disconnected(away.clone()),
        None => Refusal::Cordoned(cordoned),
    }
}
