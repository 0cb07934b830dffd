//! Placement and order of VMs by the production planner, from sketches.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_fleet::{Dedup, LinkDirection, Plan, RackName, Route, Survey, Topology};
use rackferry_forecast::diverges;
use rackferry_planner::Problem;

use super::Impossible;
use crate::{
    population::Population,
    scenario::{Placement, Scenario},
    sketches::Sketches,
};

/// Plans what a fleet has surveyed, unless the scenario has a plan. The fleet may not have been
/// told of links: `topology` has them.
pub(super) fn plan(
    scenario: &Scenario,
    population: &Population,
    mut survey: Survey,
    topology: &Topology,
    dedup: Dedup,
) -> Result<Plan, Impossible> {
    if let Some(planned) = scenario.planned() {
        return given(&planned, survey);
    }
    survey.routes = routes(&survey, topology);
    let lanes: BTreeSet<&LinkDirection> = survey.routes.values().flat_map(Route::keys).collect();
    let rate = |lane: &LinkDirection| {
        let rate = topology.links.iter().find(|link| link.name == lane.link)?.rate;
        let limit = scenario.moves.limit(lane.link.as_str());
        let allowed = limit.map_or(rate, |limit| limit.of(rate).min(rate));
        Some((lane.clone(), allowed))
    };
    survey.lanes = lanes.into_iter().filter_map(rate).collect();
    let sketches = Sketches::new(population);
    let host_rate = scenario.hosts.per_host as f64;
    let mut problem = Problem::new(&survey, &sketches, host_rate, |one, content| {
        diverges(one.demand.memory_bytes, content, &one.manner.options)
    });
    problem.pace.vm_rates =
        survey.leaving.iter().map(|one| scenario.hosts.vm_rate(one.demand.memory_bytes)).collect();
    let solution = match (scenario.moves.placement, dedup) {
        (Placement::Content, Dedup::Rack) => rackferry_planner::plan(&problem),
        _ => rackferry_planner::plan_by_memory(&problem),
    };
    let solution = solution.map_err(|why| Impossible(why.to_string()))?;
    Ok(survey.plan(&solution.hosts, solution.order))
}

/// The plan that the scenario has: where each VM goes, and its turn.
fn given(planned: &BTreeMap<&str, (usize, &str)>, survey: Survey) -> Result<Plan, Impossible> {
    let find =
        |vm: &str| planned.get(vm).ok_or_else(|| Impossible(format!("VM {vm} has no target")));
    let vms = survey.leaving.iter().map(|one| find(one.demand.vm.as_str()));
    let vms: Vec<&(usize, &str)> = vms.collect::<Result<_, _>>()?;
    let hosts: Vec<_> = vms.iter().map(|(_, target)| (*target).into()).collect();
    let mut order: Vec<usize> = (0..vms.len()).collect();
    order.sort_unstable_by_key(|&vm| vms[vm].0);
    Ok(survey.plan(&hosts, order))
}

/// What moves cross from each rack that VMs leave to each that takes them.
fn routes(survey: &Survey, topology: &Topology) -> BTreeMap<(RackName, RackName), Route> {
    let from: BTreeSet<&RackName> = survey.leaving.iter().map(|one| &one.rack).collect();
    let to: BTreeSet<&RackName> = survey.rooms.iter().map(|(rack, _)| rack).collect();
    topology.routes(&from, &to)
}
