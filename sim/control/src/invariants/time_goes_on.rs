//! The site's time never runs ahead of elapsed time, whatever the wall clocks show and whoever
//! leads.

use crate::world::World;

pub(super) fn check(world: &World) -> Option<String> {
    let (began, first) = world.truth.time_began?;
    let passed = world.clock.now - began;
    let counts = |node: &usize| {
        world.nodes[*node].leader().is_some_and(|leader| leader.term >= world.truth.time_term)
    };
    let leading = (0..world.nodes.len()).filter(counts);
    let times = leading.filter_map(|node| Some((node, world.site_time(node)?)));
    let mut ahead = times.filter(|(_, time)| time.since(first) > passed);
    let (node, time) = ahead.next()?;
    Some(format!("{passed} ns have passed, and for c{node} {}", time.since(first)))
}
