//! Verification of agents' claims against the inventory: a certificate lets an agent speak for its
//! host, not attract the VMs of others.

use rackferry_model::{HostName, RunState};

use super::places;
use crate::{refusal::Refusal, state::State};

/// The hosts that VMs may go to, of racks and hosts. One that claims another rack than the
/// inventory has it in is no part of a rack; a person can still name it.
pub(crate) fn resolve_targets(state: &State, places: &[String]) -> Result<Vec<HostName>, Refusal> {
    let hosts = places::resolve(state, places)?;
    let named = |host: &HostName| places.iter().any(|place| place == host.as_str());
    let (hosts, misplaced): (Vec<_>, Vec<_>) =
        hosts.into_iter().partition(|host| !is_misplaced(state, host) || named(host));
    if hosts.is_empty() { Err(Refusal::Misplaced(misplaced)) } else { Ok(hosts) }
}

/// The inventory has a host in another rack than its agent says.
pub(crate) fn is_misplaced(state: &State, host: &HostName) -> bool {
    let listed = state.topology().and_then(|known| known.rack_of(host));
    listed.is_some_and(|rack| *rack != state.rack_of(host))
}

/// Memory that a host has free, as far as the inventory lets it have so much.
pub(super) fn believable_bytes(state: &State, host: &HostName, free: u64) -> u64 {
    let listed = state.topology().and_then(|known| known.memory.get(host));
    let (Some(whole), Some(agent)) = (listed, state.reports.agents.get(host)) else {
        return free;
    };
    let alive = agent.vms.values().filter(|vm| vm.run_state != RunState::Dead);
    let used: u64 = alive.map(|vm| vm.memory_bytes).sum();
    free.min(whole.saturating_sub(used))
}
