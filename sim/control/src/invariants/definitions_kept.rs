//! A domain always has a definition, and at most one that would start it. At rest a domain that
//! runs is defined on its host alone: whole, and with its autostart. It runs on its own disk only.

use crate::host::Host;
use crate::host::qemu::Qemu;
use crate::world::World;

fn domains(world: &World) -> std::ops::Range<usize> {
    0..if world.plan.definitions { world.plan.vms } else { 0 }
}

pub(super) fn check(world: &World) -> Option<String> {
    domains(world).find_map(|vm| {
        let all = || world.hosts.iter().filter_map(|host| host.domains[vm].definition);
        if all().next().is_none() && !world.watch.definition_lost[vm] {
            return Some(format!("no host has a definition of v{vm}"));
        }
        let starting = all().filter(|definition| definition.autostart).count();
        (starting > 1).then(|| format!("v{vm} would start with {starting} hosts"))
    })
}

pub(super) fn at_rest(world: &World) -> Option<String> {
    domains(world).find_map(|vm| {
        let runs = |host: &&Host| {
            host.domains[vm].unmanaged
                || host.copies[vm].as_ref().is_some_and(|copy| copy.qemu == Qemu::Running)
        };
        let Some(host) = world.hosts.iter().find(runs) else {
            return (!world.watch.definition_lost[vm]).then(|| format!("v{vm} cannot be started"));
        };
        let name = &host.name;
        let domain = host.domains[vm];
        if domain.unmanaged || !domain.definition.is_some_and(|it| it.whole && it.autostart) {
            return Some(format!("v{vm} runs on {name} as {domain:?}"));
        }
        let has_one = |other: &&Host| other.name != *name && other.domains[vm].definition.is_some();
        let other = world.hosts.iter().find(has_one)?;
        Some(format!("v{vm} runs on {name}, and {} has a definition of it", other.name))
    })
}

pub(super) fn own_disk(world: &World) -> Option<String> {
    domains(world).find_map(|vm| {
        let host = &world.hosts[world.watch.ran_last[vm]];
        (host.domains[vm].other_disk && host.domains[vm].definition.is_some())
            .then(|| format!("v{vm} runs on another disk on {}", host.name))
    })
}
