//! Converts a snapshot of the fleet and memory statistics to a planning problem.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::VmContent;
use rackferry_fleet::{
    HostName, Leaving, LinkDirection, RackName, Route, Survey, VmName, placement::Room,
};

use crate::{Load, Pace, Problem, Rack, Vm};

/// What agents say of memories.
pub trait Memories {
    /// What a VM's memory holds, if that is known.
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>>;
}

impl Memories for BTreeMap<VmName, Arc<VmContent>> {
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.get(vm).cloned()
    }
}

impl Problem {
    /// What there is to plan. Hosts go through `host_rate` bytes of guest memory per second;
    /// `diverges` says of a VM whether it is not expected to converge.
    pub fn new(
        survey: &Survey,
        memories: &impl Memories,
        host_rate: f64,
        diverges: impl Fn(&Leaving, &VmContent) -> bool,
    ) -> Self {
        let mut rooms: BTreeMap<&RackName, Vec<Room>> = BTreeMap::new();
        for (rack, room) in &survey.rooms {
            rooms.entry(rack).or_default().push(room.clone());
        }
        let racks = rooms.into_iter().map(|(name, rooms)| Rack {
            name: name.clone(),
            served: survey
                .residents
                .get(name)
                .into_iter()
                .flatten()
                .filter_map(|vm| memories.vm(vm))
                .collect(),
            rooms,
        });
        let vms = survey.leaving.iter().map(|one| {
            let content = memories.vm(&one.demand.vm);
            let is_last = content.as_deref().is_some_and(|content| diverges(one, content));
            let demand = one.demand.clone();
            let source = one.rack.clone();
            let disk_bytes = one.disk_bytes;
            Vm { demand, disk_bytes, source, content, priority: one.manner.priority, is_last }
        });
        Self {
            vms: vms.collect(),
            racks: racks.collect(),
            together: survey.together(),
            pace: pace(survey, host_rate),
            prefer_bytes: false,
        }
    }
}

fn pace(survey: &Survey, host_rate: f64) -> Pace {
    let lanes: Vec<&LinkDirection> = survey.lanes.keys().collect();
    let route = |route: &Route| -> Vec<(usize, f64)> {
        let number = |lane: &LinkDirection| lanes.binary_search(&lane).ok();
        route.iter().filter_map(|(lane, part)| Some((number(lane)?, *part))).collect()
    };
    let mut leaving: BTreeMap<&HostName, Load> = BTreeMap::new();
    for one in &survey.leaving {
        let load = leaving.entry(&one.source).or_default();
        load.vms += 1;
        load.bytes += one.demand.memory_bytes + one.disk_bytes;
    }
    Pace {
        host_rate,
        outgoing: survey.limits.outgoing_per_host,
        incoming: survey.limits.incoming_per_host,
        lanes: survey.lanes.values().map(|rate| *rate as f64).collect(),
        routes: survey.routes.iter().map(|(ends, way)| (ends.clone(), route(way))).collect(),
        leaving: leaving.into_values().collect(),
        ..Pace::default()
    }
}
