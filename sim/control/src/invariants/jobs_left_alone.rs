//! VMs of a job move only while it is idle, and it works again once they have moved.

use rackferry_fleet::Record;

use crate::world::World;

/// This holds only for evacuations: whoever moves a single VM has to know what runs in it.
pub(super) fn moved_idle(world: &World) -> Option<String> {
    if !world.plan.jobs || world.job.is_idle(world.clock.now) {
        return None;
    }
    world.truth.records.values().find_map(|record| match record {
        Record::Migration(one)
            if one.job.is_some() && one.request.is_none() && one.is_ordered() =>
        {
            Some(format!("{} moves {}, whose job works", one.id, one.vm))
        }
        _ => None,
    })
}

pub(super) fn resumed(world: &World) -> Option<String> {
    world.job.drained.then(|| "the job is still drained".to_owned())
}
