//! No VM of a group loses its devices while it is connected to a guest that belongs to the group;
//! and every suspension ends, with all guests connected to each other.

use rackferry_fleet::{SuspensionStage, VmName};
use rackferry_guest_core::Posture;

use crate::operator::vm_name;
use crate::world::World;

/// When the source of this VM goes on.
pub(crate) fn detaches(world: &World, vm: usize) -> Option<String> {
    let own = world.guests.get(vm).filter(|guest| guest.is_in)?;
    let is_left_out = |other: usize| {
        world.suspension().is_some_and(|one| one.left_out.contains(&VmName::new(vm_name(other))))
    };
    let mut others = world.guests.iter().enumerate().filter(|(n, other)| *n != vm && other.is_in);
    let (n, _) = others.find(|(n, other)| {
        let to_it = other.peers.get(&vm) == Some(&own.address);
        !is_left_out(*n) && (to_it || own.peers.get(n) == Some(&other.address))
    })?;
    Some(format!("v{vm} loses its devices while it is connected to v{n}"))
}

pub(super) fn resumed(world: &World) -> Option<String> {
    if let Some(record) = world.suspension().filter(|one| one.stage != SuspensionStage::Over) {
        return Some(format!("the suspension goes on: {record:?}"));
    }
    let running = || world.guests.iter().enumerate().filter(|(vm, _)| world.runs_on(*vm).is_some());
    if let Some((vm, _)) = running().find(|(_, one)| one.member.posture() != Posture::Working) {
        return Some(format!("v{vm} is still suspended"));
    }
    if let Some((vm, _)) = running().find(|(_, one)| one.is_called) {
        return Some(format!("the application of v{vm} is still in a call"));
    }
    let working = || running().filter(|(_, guest)| guest.is_in);
    working().find_map(|(vm, guest)| {
        let (n, _) = working().find(|(n, other)| guest.peers.get(n) != Some(&other.address))?;
        Some(format!("v{vm} is not connected to v{n}"))
    })
}
