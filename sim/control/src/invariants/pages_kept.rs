//! While a VM runs without all its pages, no agent ends, resumes or closes its source, or gives
//! the VM up although that source lives; and its migration does not count as done.

use rackferry_agent_core::{Side, Step};
use rackferry_fleet::{Change, End, Record, Stage};

use crate::host::qemu::{Copy, Qemu};
use crate::world::World;

fn copies(world: &World) -> impl Iterator<Item = &Copy> {
    world.hosts.iter().flat_map(|host| host.copies.iter().flatten())
}

/// The migration that has stopped this copy.
fn stopped_by(copy: &Copy) -> Option<u64> {
    let mark = copy.standing.mark?;
    (mark.side == Side::Source && copy.qemu == Qemu::Postmigrate).then_some(mark.migration.0)
}

/// The source of a copy that lacks pages still has them.
pub(crate) fn has_source(world: &World, copy: &Copy) -> bool {
    copy.lacks().is_some_and(|id| copies(world).any(|other| stopped_by(other) == Some(id)))
}

/// An agent is about to do this to a copy.
pub(crate) fn steps(world: &World, copy: &Copy, step: Step) -> Option<String> {
    let is_needed = |id| copies(world).any(|other| other.qemu.runs() && other.lacks() == Some(id));
    let harms = match step {
        Step::Cont | Step::Quit | Step::Kill | Step::EndLoan => {
            stopped_by(copy).is_some_and(is_needed)
        }
        Step::Crash => copy.qemu.runs() && (copy.lacks().is_none() || has_source(world, copy)),
        Step::Write(_) | Step::Announce => false,
    };
    harms.then(|| format!("{step:?} of {copy:?} loses its VM"))
}

pub(super) fn ends(world: &World, change: &Change) -> Option<String> {
    let Change::Put(Record::Migration(record)) = change else { return None };
    let is_early = matches!(record.stage, Stage::Ended { end: End::Moved, .. })
        && copies(world).any(|copy| copy.lacks() == Some(record.id.0));
    is_early.then(|| format!("{} is done, and its target lacks pages", record.id))
}

pub(super) fn at_rest(world: &World) -> Option<String> {
    let id = copies(world).filter(|copy| copy.qemu.runs()).find_map(Copy::lacks)?;
    Some(format!("the target of mig-{id} still lacks pages"))
}
