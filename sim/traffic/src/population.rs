//! Hosts and VMs of a scenario, with all random choices.

use std::collections::BTreeSet;

use rackferry_forecast::Writes;
use rackferry_inventory::Rack;
use rand::RngExt;
use rand_xoshiro::{Xoshiro256PlusPlus, rand_core::SeedableRng};

use crate::{
    content::{Memory, PAGE, PoolId, Pools, Zstd},
    disks::{Class, Disks},
    mix::PoolTable,
    recorded::Recorded,
    scenario::Scenario,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    /// The number of its rack.
    pub rack: u32,
    /// Memory, bytes.
    pub memory: u64,
    /// Memory of VMs that do not leave it, bytes.
    pub staying: u64,
    /// Part of its memory that is kept free, percent.
    pub headroom: u8,
    /// The host takes VMs.
    pub takes: bool,
}

/// A VM that leaves.
#[derive(Clone, Debug, PartialEq)]
pub struct Vm {
    pub name: String,
    /// The number of its host.
    pub host: u32,
    /// What is in its memory.
    pub memory: Memory,
    /// What zstd leaves of its contents.
    pub zstd: Zstd,
    /// How its guest writes.
    pub writes: Writes,
    /// None on shared storage.
    pub disks: Option<Disks>,
}

impl Vm {
    /// Its memory, then its disks.
    pub fn contents(&self) -> impl Iterator<Item = (&Memory, Zstd)> {
        let disks = self.disks.iter().map(|disks| (&disks.blocks, disks.zstd));
        [(&self.memory, self.zstd)].into_iter().chain(disks)
    }

    pub fn disk_bytes(&self) -> u64 {
        self.disks.as_ref().map_or(0, |disks| disks.blocks.total())
    }
}

/// Hosts and VMs.
#[derive(Clone, Debug, Default)]
pub struct Population {
    /// Every host of the site, in the order of the inventory.
    pub hosts: Vec<Host>,
    /// Names of racks.
    pub racks: Vec<String>,
    /// VMs that leave, host by host.
    pub vms: Vec<Vm>,
    /// What they have in common.
    pub pools: Pools,
    /// What racks have of that already, by their numbers.
    pub served: BTreeSet<(u32, PoolId)>,
}

impl Population {
    /// Draws the hosts and VMs of a scenario. The same seed gives the same ones.
    pub fn new(scenario: &Scenario, seed: u64) -> Self {
        let mut chance = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut table = PoolTable::default();
        let racks = scenario.site.racks.iter().map(|rack| rack.name.clone()).collect();
        let mut found = Self { racks, ..Self::default() };
        for (number, rack) in scenario.site.racks.iter().enumerate() {
            for host in &rack.hosts {
                let leaves = listed(&scenario.empty, rack, &host.name);
                if leaves {
                    found.settle(scenario, &host.name, &mut chance, &mut table);
                }
                let used = scenario.vms.iter().map(|kind| kind.memory_on(&host.name)).sum();
                found.hosts.push(Host {
                    name: host.name.clone(),
                    rack: number as u32,
                    memory: host.mem.unwrap_or(0),
                    staying: if leaves { 0 } else { used },
                    headroom: host.mem_headroom.unwrap_or(0),
                    takes: !leaves && listed(&scenario.into, rack, &host.name),
                });
            }
        }
        found.pools = table.pools;
        found
    }

    /// Gives the targets what the VMs held so many seconds ago. Simulated guests write to no disk.
    pub fn prepare(&mut self, age_seconds: f64) {
        for vm in &mut self.vms {
            vm.memory.prepare((vm.writes.within(age_seconds) * PAGE as f64) as u64);
            vm.disks.iter_mut().for_each(|disks| disks.blocks.prepare(0));
        }
    }

    /// VMs of every kind on a host.
    fn settle(
        &mut self,
        scenario: &Scenario,
        host_name: &str,
        chance: &mut impl RngExt,
        table: &mut PoolTable,
    ) {
        let host = self.hosts.len() as u32;
        for (number, kind) in scenario.vms.iter().enumerate() {
            if let Some(recorded) = &kind.recorded {
                self.settle_recorded(scenario, number, recorded, host_name, chance, table);
                continue;
            }
            for n in 0..kind.per_host {
                let image = chance.random_range(0..kind.images);
                let mut pool = |of, level, bytes| table.number(number, of, level, bytes);
                let variety = scenario.variety;
                let mut memory = kind.mix.memory(kind.memory, image, variety, chance, &mut pool);
                // With a variety of 20 %: from half to twice as busy as its kind.
                let busy = (1.0 + variety as f64 / 20.0).powf(chance.random_range(-1.0..1.0));
                let writes = kind.writes.times(busy);
                let name = format!("{}-{host:04}-{n:02}", kind.name);
                let zstd = Zstd::even(kind.zstd);
                // Beside the classes of mixes.
                let classes = scenario.vms.len() + number;
                let disks = kind.disks.disks(&mut memory, zstd, |class, bytes| {
                    let of = match class {
                        Class::Image => image,
                        Class::PageCache => self.vms.len() as u32,
                    };
                    table.number(classes, Some(of), class as usize, bytes)
                });
                self.vms.push(Vm { name, host, memory, zstd, writes, disks });
            }
        }
    }

    /// VMs of a trace: those that were recorded on the host, or as many as every host has, drawn by
    /// chance.
    fn settle_recorded(
        &mut self,
        scenario: &Scenario,
        number: usize,
        recorded: &Recorded,
        host_name: &str,
        chance: &mut impl RngExt,
        table: &mut PoolTable,
    ) {
        let kind = &scenario.vms[number];
        let host = self.hosts.len() as u32;
        let all = &recorded.trace;
        let in_place = kind.in_place().into_iter().flat_map(|one| one.on(host_name));
        let mut vms: Vec<(usize, String)> =
            in_place.map(|vm| (vm, all.vms[vm].name.clone())).collect();
        vms.extend((0..kind.per_host).map(|n| {
            (chance.random_range(0..all.vms.len()), format!("{}-{host:04}-{n:02}", kind.name))
        }));
        // Beside the classes of mixes.
        let classes = scenario.vms.len() + number;
        for (vm, name) in vms {
            let mut pool = |class: u32, bytes| {
                // A VM that is drawn twice has other files each time.
                let of = recorded.is_private(class).then_some(self.vms.len() as u32);
                let pool = table.number(classes, of, class as usize, bytes);
                // At another site the targets are others.
                let racks = all.shared[class as usize].racks.iter().filter(|_| kind.per_host == 0);
                let known = racks.filter_map(|rack| self.racks.iter().position(|one| one == rack));
                self.served.extend(known.map(|rack| (rack as u32, pool)));
                pool
            };
            let memory = recorded.memory(vm, &mut pool);
            let disks = recorded.disks(vm, pool);
            let memory = memory.unwrap_or_else(|| {
                let mut pool = |of, level, bytes| table.number(number, of, level, bytes);
                let bytes = all.vms[vm].memory_bytes / PAGE * PAGE;
                kind.mix.memory(bytes, 0, scenario.variety, chance, &mut pool)
            });
            let zstd = recorded.zstd(vm).unwrap_or(Zstd::even(kind.zstd));
            let writes = recorded.writes(vm).unwrap_or(kind.writes);
            self.vms.push(Vm { name, host, memory, zstd, writes, disks });
        }
    }
}

fn listed(places: &[String], rack: &Rack, host: &String) -> bool {
    places.contains(&rack.name) || places.contains(host)
}
