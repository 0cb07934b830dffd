//! VMs are paused without a limit only on request: by `force-switchover`, or after a deadline that
//! allows it.

use rackferry_fleet::{Disruption, Order};

use crate::world::World;

pub(super) fn check(world: &World, node: usize, order: &Order) -> Option<String> {
    let Order::ForceSwitchover(id) = order else { return None };
    let fleet = world.nodes[node].leader()?.fleet()?;
    let record = fleet.migration(*id)?.record;
    if record.forced {
        return None;
    }
    let evacuation = record.evacuation.and_then(|id| fleet.evacuation(id));
    let late = evacuation.and_then(|view| view.record.deadline);
    let late = late.is_some_and(|deadline| world.truth.earliest(deadline) <= world.clock.now);
    let asked = late && record.options.disruption == Disruption::Allow;
    (!asked).then(|| format!("{id} is told to force its switchover, and no client asked for it"))
}
