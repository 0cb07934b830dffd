//! No round of a preparation runs on a host that is an end of a migration under way.

use rackferry_model::preparation::PreparedState;

use super::limits_kept::under_way;
use crate::world::World;

pub(super) fn check(world: &World, node: usize) -> Option<String> {
    let fleet = world.nodes[node].leader()?.fleet()?;
    let prepared = fleet.preparations().into_iter().flat_map(|view| view.vms);
    prepared.filter(|it| it.state == PreparedState::Sending).find_map(|round| {
        let ends = [&round.step.source, &round.step.target];
        let mut all = under_way(fleet).into_iter();
        let met = all.find(|it| ends.contains(&&it.source) || ends.contains(&&it.target))?;
        Some(format!("a round of {} runs beside {}", round.vm, met.id))
    })
}
