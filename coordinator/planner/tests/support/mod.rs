//! Generated fleets: VMs of several images with common, image-specific and own contents.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_dedup_index::{Digest, DomainKey, SketchBuilder, SketchKey, VmContent};
use rackferry_fleet::placement::{Demand, Room};
use rackferry_planner::{Load, Pace, Problem, Rack, Vm};

/// What a generated fleet is like.
#[derive(Clone, Debug)]
pub struct Fleet {
    /// Source racks.
    pub sources: usize,
    /// VMs of each.
    pub vms: usize,
    /// Images that VMs are made of.
    pub images: usize,
    /// Contents that all VMs have, that those of an image have, and that each has alone.
    pub contents: [u64; 3],
    /// Target racks.
    pub racks: usize,
    /// Hosts of each.
    pub hosts: usize,
    /// Free memory of the targets, in parts of what the VMs need.
    pub room: f64,
    /// How many racks have the contents of an image already.
    pub served: usize,
    /// Samples: one content in 2^bits.
    pub bits: u8,
    /// Whether it is known how fast links and hosts are: then time counts.
    pub timed: bool,
    /// Other VMs and contents.
    pub seed: u64,
}

/// Numbers that look random and are the same in every run.
pub fn mix(number: u64) -> u64 {
    let mixed = (number ^ (number >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed ^ (mixed >> 32)
}

/// Digests as dense as those that are sampled, so that no other ones need to be made.
fn digest(content: u64, bits: u8) -> Digest {
    let (high, low) = (mix(content), mix(content ^ 0x5555));
    Digest(((u128::from(high) << 64 | u128::from(low)) >> bits).to_be_bytes())
}

impl Fleet {
    fn content(&self, sets: &[(u64, u64)]) -> VmContent {
        let key = SketchKey::new(&DomainKey([1; 32]), 1);
        let mut builder = SketchBuilder::new(key, self.bits);
        let mut pages = 0;
        for &(set, count) in sets {
            for number in 0..count >> self.bits {
                let content = mix(self.seed) ^ mix(set) ^ number;
                builder.insert(&digest(content, self.bits), (mix(content) % 4096) as usize);
            }
            pages += count;
        }
        let sketch = builder.finish();
        VmContent { pages, distinct_pages: pages, sketch, ..VmContent::default() }
    }

    /// The problem of emptying its source racks.
    pub fn problem(&self) -> Problem {
        const GIB: u64 = 1 << 30;
        let [all, image, own] = self.contents;
        let images: Vec<u64> = (0..self.images as u64).map(|image| 1000 + image).collect();
        let first_hosts = || {
            (0..self.racks)
                .map(|rack| format!("t{rack}-0").as_str().into())
                .collect::<BTreeSet<_>>()
        };
        let mut vms = Vec::new();
        for number in 0..self.sources * self.vms {
            let random = mix(self.seed ^ mix(number as u64));
            let of = images[random as usize % images.len()];
            let content = self.content(&[(1, all), (of, image), (1 << 32 | number as u64, own)]);
            let demand = Demand {
                vm: format!("vm{number:05}").as_str().into(),
                memory_bytes: (1 << (random >> 32 & 1)) * 4 * GIB,
                group: (random >> 40 & 15 == 0).then(|| format!("g{}", random >> 44 & 3)),
                // Every 16th VM misses something on the first hosts of each rack.
                avoid: if self.hosts > 1 && random >> 48 & 15 == 0 {
                    first_hosts()
                } else {
                    BTreeSet::new()
                },
                // And every 16th has a device, as many as its host can take.
                devices: (random >> 52 & 15 == 0)
                    .then(|| ("gpu".to_owned(), 1))
                    .into_iter()
                    .collect(),
                rules: Default::default(),
            };
            // And every 16th takes a disk along.
            let disk_bytes = if random >> 56 & 15 == 0 { GIB } else { 0 };
            let source = format!("s{}", number % self.sources).as_str().into();
            // Of every 16th nothing is known.
            let content = (random >> 60 != 0).then(|| Arc::new(content));
            vms.push(Vm {
                demand,
                disk_bytes,
                raw_disk_bytes: disk_bytes,
                source,
                content,
                priority: 0,
                is_last: false,
            });
        }
        let needed: u64 = vms.iter().map(|vm| vm.demand.memory_bytes).sum();
        let hosts = (self.racks * self.hosts) as f64;
        let free_bytes = ((needed as f64 * self.room / hosts) as u64).max(8 * GIB);
        let racks = (0..self.racks).map(|rack| {
            let served = images.get(rack).filter(|_| rack < self.served);
            let room = |host| Room {
                host: format!("t{rack}-{host}").as_str().into(),
                free_bytes,
                groups: BTreeMap::new(),
                devices: BTreeMap::from([("gpu".to_owned(), self.vms as u32)]),
                placed: Default::default(),
            };
            Rack {
                name: format!("t{rack}").as_str().into(),
                rooms: (0..self.hosts).map(room).collect(),
                served: served
                    .map(|&of| Arc::new(self.content(&[(of, image)])))
                    .into_iter()
                    .collect(),
            }
        });
        let racks = racks.collect();
        let pace = if self.timed { self.pace() } else { Pace::default() };
        Problem { racks, vms, together: 64, pace, prefer_bytes: false }
    }

    /// A link to each rack, about as slow for the few contents as hosts are for the memory.
    fn pace(&self) -> Pace {
        let random = mix(self.seed ^ 9);
        let rack = |name: char, number: usize| format!("{name}{number}").as_str().into();
        let ends = (0..self.sources).flat_map(|from| (0..self.racks).map(move |to| (from, to)));
        Pace {
            vm_rates: Vec::new(),
            host_rate: 8e8,
            lanes: (0..self.racks).map(|to| 1e4 * f64::from(1 << (random >> to & 7))).collect(),
            routes: ends
                .map(|(from, to)| ((rack('s', from), rack('t', to)), vec![(to, 1.0)]))
                .collect(),
            leaving: vec![Load { vms: 1, bytes: random >> 30 }],
            fixed_seconds: (random >> 8 & 3) as f64,
            outgoing: 2,
            incoming: 2,
        }
    }
}
