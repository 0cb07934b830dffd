//! Which VMs an evacuation is asked to move, and where to if it names no target.

use std::collections::BTreeSet;

use rackferry_model::{
    EvacuationOptions, HostName, VmName,
    label::{Labels, selects},
};

use crate::{
    hosts::{claims, cordoned},
    records::StayingVm,
    refusal::Refusal,
    state::State,
};

/// Why the request leaves a VM out, if it does.
pub(crate) fn why_unwanted(
    state: &State,
    options: &EvacuationOptions,
    vm: &VmName,
) -> Option<&'static str> {
    let labels = state.topology().and_then(|known| known.labels.get(vm));
    if options.exclude.contains(vm) {
        Some(StayingVm::EXCLUDED)
    } else if selects(&options.selector, labels.map_or(&Labels::new(), |labels| labels)) {
        None
    } else {
        Some("its labels in the inventory do not match the selector")
    }
}

/// The open hosts of all other racks; in a site without another rack, the other open hosts. Unlike
/// named targets, hosts that an earlier evacuation has emptied stay cordoned.
pub(super) fn default_targets(
    state: &State,
    sources: &[HostName],
) -> Result<Vec<HostName>, Refusal> {
    let racks: BTreeSet<_> = sources.iter().map(|host| state.rack_of(host)).collect();
    let (near, far): (Vec<_>, Vec<_>) =
        state.store.hosts().values().partition(|host| racks.contains(&host.rack));
    let emptied = cordoned::emptied(state);
    let is_open = |host: &HostName| {
        sources.binary_search(host).is_err()
            && !emptied.contains_key(host)
            && !cordoned::is_cordoned(state, host)
            && !claims::is_misplaced(state, host)
    };
    let hosts = if far.is_empty() { near } else { far };
    let hosts: Vec<_> = hosts.into_iter().map(|host| host.name.clone()).filter(is_open).collect();
    if hosts.is_empty() { Err(Refusal::NoTargets) } else { Ok(hosts) }
}
