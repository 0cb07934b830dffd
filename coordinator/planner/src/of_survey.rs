//! Converts a snapshot of the fleet and memory statistics to a planning problem.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::{PAGE_SIZE, THRESHOLD_BITS, VmContent};
use rackferry_fleet::{
    HostName, Leaving, LinkDirection, RackName, Route, Survey, VmName, placement::Room,
};

use crate::{Load, Pace, Problem, Rack, Vm};

/// What agents say of memories and disks.
pub trait Memories {
    /// What a VM's memory holds, if that is known.
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>>;

    /// What the disks that go along with a VM hold, as far as they were read.
    fn disks(&self, _vm: &VmName) -> Option<Arc<VmContent>> {
        None
    }

    /// The images whose blocks a host offers.
    fn images(&self, _host: &HostName) -> Vec<Arc<VmContent>> {
        Vec::new()
    }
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
        let vms = survey.leaving.iter().map(|one| {
            let content = memories.vm(&one.demand.vm);
            let is_last = content.as_deref().is_some_and(|content| diverges(one, content));
            let demand = one.demand.clone();
            let source = one.rack.clone();
            let disk_bytes = one.disk_bytes;
            let (content, raw_disk_bytes) = match with_disks(one, content.as_deref(), memories) {
                Some((both, unread)) => (Some(Arc::new(both)), unread),
                None => (content, disk_bytes),
            };
            let priority = one.manner.priority;
            Vm { demand, disk_bytes, raw_disk_bytes, source, content, priority, is_last }
        });
        let vms: Vec<Vm> = vms.collect();
        // All sketches are compared at the highest threshold, so a huge image would blur small VMs.
        let contents = vms.iter().filter_map(|vm| vm.content.as_ref());
        let bits = contents.map(|it| it.sketch.threshold_bits()).fold(THRESHOLD_BITS, u8::max);
        let racks = rooms.into_iter().map(|(name, rooms)| {
            let residents = survey.residents.get(name).into_iter().flatten();
            let images = rooms.iter().flat_map(|room| memories.images(&room.host));
            let images = images.filter(|image| image.sketch.threshold_bits() <= bits);
            let served = residents.filter_map(|vm| memories.vm(vm)).chain(images).collect();
            Rack { name: name.clone(), served, rooms }
        });
        Self {
            vms,
            racks: racks.collect(),
            together: survey.together(),
            pace: pace(survey, host_rate),
            prefer_bytes: false,
        }
    }
}

/// A memory with the sketch of its VM's disks added, and the bytes of disks that were not read.
fn with_disks(
    vm: &Leaving,
    memory: Option<&VmContent>,
    memories: &impl Memories,
) -> Option<(VmContent, u64)> {
    let memory = memory.filter(|_| vm.disk_bytes > 0)?;
    let disks = memories.disks(&vm.demand.vm).filter(|disks| disks.pages > 0)?;
    let sketch = memory.sketch.union(&disks.sketch).ok()?;
    let unread = vm.disk_bytes.saturating_sub(disks.pages.saturating_mul(PAGE_SIZE as u64));
    Some((VmContent { sketch, ..memory.clone() }, unread))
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
