//! Lower bounds of bytes and time for any way to move the VMs.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::{
    content::{PoolId, Way},
    network::Network,
    population::Population,
    scenario::Scenario,
};

/// The least of everything.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Floor {
    /// Distinct contents, compressed, once for each pair of racks; nothing that guests write
    /// meanwhile.
    pub bytes: u64,
    /// Those bytes over the link that is short, or all contents through the host that is.
    pub seconds: f64,
    /// What decides about the time.
    pub by: String,
}

/// The bounds for VMs that take these ways.
pub fn floor(
    scenario: &Scenario,
    population: &Population,
    ways: &[Way],
    network: &mut Network,
) -> Floor {
    let crossings = crossings(population, ways);
    let mut lanes: BTreeMap<u32, f64> = BTreeMap::new();
    for (&(from, to), bytes) in &crossings {
        for (lane, part) in network.route(from, to).unwrap_or_default() {
            *lanes.entry(lane).or_default() += bytes * part;
        }
    }
    let mut hosts: BTreeMap<u32, f64> = BTreeMap::new();
    for (vm, way) in population.vms.iter().zip(ways) {
        for host in [way.source, way.target] {
            *hosts.entry(host).or_default() +=
                vm.contents().map(|(it, _)| it.filled()).sum::<u64>() as f64;
        }
    }
    let of_lanes = lanes
        .into_iter()
        .map(|(lane, bytes)| (bytes / network.allowed(lane), network.lane_name(lane)));
    let of_hosts = hosts.into_iter().map(|(host, bytes)| {
        let name = population.hosts[host as usize].name.clone();
        (bytes / scenario.hosts.per_host as f64, name)
    });
    let longest = of_lanes.chain(of_hosts).max_by(|a, b| a.0.total_cmp(&b.0));
    let (seconds, by) = longest.unwrap_or_default();
    Floor { bytes: crossings.values().sum::<f64>() as u64, seconds, by }
}

/// Compressed distinct bytes for each pair of racks.
fn crossings(population: &Population, ways: &[Way]) -> BTreeMap<(u32, u32), f64> {
    let mut crossings: BTreeMap<(u32, u32), f64> = BTreeMap::new();
    // The part of a class that no VM has, and what compression leaves of it.
    let mut absent: BTreeMap<(u32, u32, PoolId), (f64, f64)> = BTreeMap::new();
    let vms = population.vms.iter().zip(ways).filter(|(_, way)| way.from != way.to);
    for ((content, zstd), way) in vms.flat_map(|(vm, way)| vm.contents().map(move |it| (it, way))) {
        let [own, ratio] = [zstd.own, zstd.common].map(|percent| percent as f64 / 100.0);
        *crossings.entry((way.from, way.to)).or_default() += content.unique as f64 * own;
        let lacks = |pool| !population.served.contains(&(way.to, pool));
        for &(pool, held) in content.held.iter().filter(|(pool, _)| lacks(*pool)) {
            let share = held as f64 / population.pools.0[pool as usize].max(1) as f64;
            absent.entry((way.from, way.to, pool)).or_insert((1.0, ratio)).0 *= 1.0 - share;
        }
    }
    for ((from, to, pool), (absent, ratio)) in absent {
        let bytes = population.pools.0[pool as usize] as f64 * (1.0 - absent) * ratio;
        *crossings.entry((from, to)).or_default() += bytes;
    }
    crossings
}
