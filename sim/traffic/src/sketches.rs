//! Sketches of simulated VMs, as input of the production planner.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::{
    Digest, DirtyWindow, DomainKey, Sketch, SketchBuilder, SketchKey, VmContent, threshold_bits,
};
use rackferry_fleet::VmName;
use rackferry_forecast::{Measurements, Rung};
use rackferry_planner::Memories;
use rand::RngExt;
use rand_xoshiro::{Xoshiro256PlusPlus, rand_core::SeedableRng};

use crate::{
    content::{Memory, PAGE, Zstd},
    pages,
    population::{Population, Vm},
};

/// Samples of all VMs together. The planner would take a few more, and no better plans come of
/// them.
const SAMPLES: u64 = 4 << 20;
/// Windows in which agents count what guests write, milliseconds.
const WINDOWS: [u32; 2] = [1_000, 10_000];

/// Sketches of all VMs that leave. Targets have nothing to hand out.
#[derive(Debug, Default)]
pub struct Sketches {
    memories: BTreeMap<VmName, Arc<VmContent>>,
    disks: BTreeMap<VmName, Arc<VmContent>>,
}

impl Sketches {
    /// Samples the memories and disks of a population.
    pub fn new(population: &Population) -> Self {
        let bits = threshold(population);
        let key = SketchKey::new(&DomainKey([0; 32]), 0);
        let mut chance = Xoshiro256PlusPlus::seed_from_u64(0);
        let mut sample = |memory: &Memory, zstd: Zstd, number: u32| {
            let mut builder = SketchBuilder::new(key.clone(), bits);
            let size = |percent: u64| (percent * PAGE / 100) as usize;
            let own = size(zstd.own);
            let common = size(zstd.common);
            let mut add = |content, size| builder.insert(&sampled(&content, bits), size);
            let samples = |bytes: u64| (bytes / PAGE) >> bits;
            (0..samples(memory.unique)).for_each(|page| add(pages::own(number, page), own));
            for &(pool, held) in &memory.held {
                let all = population.pools.0[pool as usize];
                for page in 0..samples(all) {
                    if held == all || chance.random_range(0..all) < held {
                        add((pool.into(), page), common);
                    }
                }
            }
            content(memory, builder.finish())
        };
        let mut all = Self::default();
        for (vm, number) in population.vms.iter().zip(0..) {
            let memory =
                VmContent { dirty_windows: windows(vm), ..sample(&vm.memory, vm.zstd, number) };
            all.memories.insert(vm.name.as_str().into(), Arc::new(memory));
            if let Some(disks) = &vm.disks {
                // Their own blocks are no VM's own pages.
                let disks = sample(&disks.blocks, disks.zstd, u32::MAX - number);
                all.disks.insert(vm.name.as_str().into(), Arc::new(disks));
            }
        }
        all
    }
}

impl Measurements for Sketches {
    /// Simulated sessions compress to the size that their scenario gives, whatever the link is.
    fn only_rung(&self) -> Option<Rung> {
        Some(Rung::Zstd1)
    }
}

impl Memories for Sketches {
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.memories.get(vm).cloned()
    }

    fn disks(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.disks.get(vm).cloned()
    }
}

/// The highest threshold of any VM, as the planner compares them; higher if that would be too many
/// samples.
fn threshold(population: &Population) -> u8 {
    let memories = || population.vms.iter().flat_map(Vm::contents).map(|(content, _)| content);
    let own = memories().map(|memory| threshold_bits(memory.total() / PAGE)).max();
    let distinct: u64 = memories().map(|memory| (memory.filled() - memory.repeated) / PAGE).sum();
    let enough = (distinct / SAMPLES).checked_ilog2().map_or(0, |bits| bits as u8 + 1);
    own.unwrap_or(0).max(enough)
}

/// The digest of one of the contents that are sampled: others need not be made.
fn sampled(content: &pages::Content, bits: u8) -> Digest {
    Digest((u128::from_be_bytes(pages::digest(content).0) >> bits).to_be_bytes())
}

fn windows(vm: &Vm) -> Vec<DirtyWindow> {
    let pages = vm.memory.total() / PAGE;
    let windows = WINDOWS.map(|milliseconds| {
        let written = vm.writes.within(f64::from(milliseconds) / 1e3);
        DirtyWindow { milliseconds, pages: (written as u64).min(pages) }
    });
    windows.into()
}

fn content(memory: &Memory, sketch: Sketch) -> VmContent {
    VmContent {
        taken_unix_ms: 0,
        pages: memory.total() / PAGE,
        zero_pages: memory.zero / PAGE,
        distinct_pages: (memory.filled() - memory.repeated) / PAGE,
        sketch,
        dirty_windows: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::Estimate;

    use super::*;
    use crate::scenario::Scenario;

    #[test]
    fn sketches_say_what_vms_have_and_share() {
        let text = "version = 1\nempty = ['r01']\nvariety = '0%'\n\
                    [site]\nracks = 2\nhosts = 1\nnic = '1Gbit'\nmemory = '64GiB'\noversubscription = 1\n\
                    [[vms]]\nname = 'vm'\nper_host = 2\nmemory = '8GiB'\ncontent = 'irlm'\nzstd = '50%'\n";
        let scenario = Scenario::read("test", text, &|_| Err(String::new())).unwrap();
        let population = Population::new(&scenario, 1);
        let sketches = Sketches::new(&population);
        let [a, b] =
            [0, 1].map(|n| sketches.memories[&population.vms[n].name.as_str().into()].clone());
        // Parts of 8 GiB, each page at half its size.
        let bytes = |parts: f64| parts * 8.0 * 1.073_741_824e9 / 2.0;
        let holds = |told: Estimate, truth: f64| told.low <= truth && truth <= told.high;
        let off = |told: Estimate, truth: f64| (told.expected / truth - 1.0).abs();
        let own = a.sketch.bytes();
        assert!(holds(own, bytes(0.417)), "{own:?} {}", bytes(0.417));
        assert!(off(own, bytes(0.417)) < 0.03);
        // Each has 196 of 240.
        let shared = a.sketch.intersection(&b.sketch).unwrap().bytes();
        let truth = bytes(0.196 * 0.196 / 0.240);
        assert!(holds(shared, truth), "{shared:?} {truth}");
        assert!(off(shared, truth) < 0.10);
        assert_eq!(a.zero_pages + a.distinct_pages, a.pages);
    }
}
