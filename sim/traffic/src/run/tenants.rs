//! Other traffic: a fixed part of each link's capacity; if a link fails, the other links of its
//! rack get its traffic.

use std::collections::BTreeMap;

use crate::{
    fair::Flow,
    network::Network,
    scenario::{Priority, Tenants},
};

/// The traffic on each of some lanes, in their order.
pub fn flows(tenants: &Tenants, network: &Network, lanes: &[u32]) -> Vec<Flow> {
    let load = tenants.load as f64 / 100.0;
    // Rates of the lanes of a rack in one direction: all of them, and those that are up.
    let mut racks: BTreeMap<(&str, bool), (f64, f64)> = BTreeMap::new();
    for &lane in lanes {
        let (all, up) = racks.entry(network.rack_end(lane)).or_default();
        *all += network.rate(lane);
        *up += network.capacities()[lane as usize];
    }
    let flow = |&lane: &u32| {
        let (all, up) = racks[&network.rack_end(lane)];
        // Without any way out the traffic is there all the same, and lost.
        let carried = if up > 0.0 {
            network.capacities()[lane as usize] / up * all
        } else {
            network.rate(lane)
        };
        Flow {
            uses: vec![(lane, 1.0)],
            // Weights are positive, also where there is no other traffic.
            weight: f64::from(tenants.connections.max(1)),
            cap: carried * load,
            priority: if tenants.priority == Priority::First { 0 } else { 1 },
        }
    };
    lanes.iter().map(flow).collect()
}
