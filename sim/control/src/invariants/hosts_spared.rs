//! No VM needs a host that an evacuation reports as empty, and no VM elsewhere needs a host whose
//! agent lets it shut down.

use rackferry_agent_core::Side;

use crate::host::qemu::{Copy, Qemu};
use crate::world::World;

/// The copy on the target of the migration that has stopped a VM on this host.
fn successor(world: &World, host: usize, vm: usize) -> Option<&Copy> {
    let source = world.hosts[host].copies[vm].as_ref().filter(|it| it.qemu == Qemu::Postmigrate)?;
    let id = source.standing.mark.filter(|mark| mark.side == Side::Source)?.migration.0;
    let target = world.hosts.iter().find(|other| {
        other.copy_in(id, Side::Target) == Some(vm)
            || other.copies[vm].as_ref().is_some_and(|copy| copy.lacks() == Some(id))
    })?;
    target.copies[vm].as_ref()
}

fn lends(world: &World, host: usize) -> Option<String> {
    let lacks = |copy: &Copy| copy.qemu.runs() && copy.lacks().is_some();
    let vm = (0..world.plan.vms).find(|&vm| successor(world, host, vm).is_some_and(lacks))?;
    Some(format!("v{vm} still needs its pages from {}", world.hosts[host].name))
}

fn hands_over(world: &World, host: usize) -> Option<String> {
    let waits = |copy: &Copy| copy.qemu == Qemu::Loaded;
    let vm = (0..world.plan.vms).find(|&vm| successor(world, host, vm).is_some_and(waits))?;
    Some(format!("{} has not finished handing v{vm} over", world.hosts[host].name))
}

fn runs(world: &World, host: usize) -> Option<String> {
    let host = &world.hosts[host];
    let vm = (0..world.plan.vms).find(|&vm| host.runs(vm))?;
    Some(format!("v{vm} runs on {}", host.name))
}

/// `is_patient`: the time that a shutdown gives to handovers is not over.
pub(crate) fn shuts_down(world: &World, host: usize, is_patient: bool) -> Option<String> {
    let what = lends(world, host).or_else(|| hands_over(world, host).filter(|_| is_patient))?;
    Some(format!("{what}, and that host shuts down"))
}

pub(crate) fn is_called_empty(world: &World, host: usize) -> Option<String> {
    let what = [runs, lends, hands_over].iter().find_map(|needs| needs(world, host))?;
    Some(format!("{what}, and that host is reported as empty"))
}
