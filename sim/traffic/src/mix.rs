//! Memory contents by kind of VM: presets from published measurements, with an adjustable shared
//! part.

use rand::RngExt;

use crate::content::{Memory, PAGE, PoolId, Pools};

/// Parts of guest memory, in millionths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mix {
    /// Contents that no other VM has.
    pub unique: u64,
    /// Further copies within the VM.
    pub repeated: u64,
    /// Contents in common with other VMs.
    pub shared: Vec<Shared>,
}

/// Contents in common with VMs of the same image, or with all of the site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shared {
    /// With VMs of the same image alone.
    pub of_image: bool,
    /// How much of it a VM has, in millionths of its memory.
    pub held: u64,
    /// How much there is of it, likewise.
    pub pool: u64,
}

/// A preset, what it stands for, and where its figures are from.
pub struct Preset {
    /// Its name in scenario files.
    pub name: &'static str,
    /// For people.
    pub about: &'static str,
    /// MB per GB of guest memory: unique, repeated within the VM, held of an image's pool, that
    /// pool, held in common by all images.
    parts: [u64; 5],
}

pub const PRESETS: [Preset; 6] = [
    Preset {
        name: "gmgd-idle",
        about: "idle VMs of one image (GMGD, CCGrid 2013)",
        parts: [62, 0, 124, 140, 0],
    },
    Preset {
        name: "irlm",
        about: "idle VMs of one image, more data of their own (IRLM, VTDC 2012)",
        parts: [221, 0, 196, 240, 0],
    },
    Preset {
        name: "template",
        about: "just started from a template, 92 % shared (TLM 2023)",
        parts: [40, 0, 460, 460, 0],
    },
    Preset {
        name: "barker",
        about: "machines of different owners: 15 % duplicates, nine tenths of them within one VM (Barker, ATC 2012)",
        parts: [680, 108, 12, 12, 0],
    },
    Preset {
        name: "cluster-tree",
        about: "images with a common base (after Sindelar, SPAA 2011)",
        parts: [250, 50, 200, 200, 100],
    },
    Preset { name: "unique", about: "no shared content", parts: [800, 0, 0, 0, 0] },
];

const MILLION: u64 = 1_000_000;

impl Mix {
    /// A preset by its name.
    pub fn preset(name: &str) -> Option<Self> {
        let found = PRESETS.iter().find(|preset| preset.name == name)?;
        let [unique, repeated, held, pool, common] = found.parts.map(|part| part * 1000);
        let image = Shared { of_image: true, held, pool };
        let site = Shared { of_image: false, held: common, pool: common };
        let shared = [image, site].into_iter().filter(|shared| shared.held > 0).collect();
        Some(Self { unique, repeated, shared })
    }

    /// As much memory in use, with this part of it (percent) the same in all VMs of an image.
    pub fn with_shared(&self, percent: u64) -> Self {
        let held: u64 = self.shared.iter().map(|shared| shared.held).sum();
        let filled = self.unique + self.repeated + held;
        let common = filled * percent / 100;
        let shared = Shared { of_image: true, held: common, pool: common };
        let shared = if common == 0 { Vec::new() } else { vec![shared] };
        Self { unique: filled - common, repeated: 0, shared }
    }

    /// The memory of one VM; `spread`: contents of its own are up to so many percent more or less.
    /// `pool` gives the number of a class, which is made if it is new.
    pub fn memory(
        &self,
        bytes: u64,
        image: u32,
        spread: u64,
        chance: &mut impl RngExt,
        pool: &mut impl FnMut(Option<u32>, usize, u64) -> PoolId,
    ) -> Memory {
        let part = |millionths: u64| {
            (u128::from(bytes) * u128::from(millionths) / u128::from(MILLION)) as u64 / PAGE * PAGE
        };
        let held = self.shared.iter().enumerate().map(|(level, shared)| {
            let of = shared.of_image.then_some(image);
            (pool(of, level, part(shared.pool)), part(shared.held))
        });
        let held: Vec<(PoolId, u64)> = held.collect();
        let repeated = part(self.repeated);
        let room = bytes - repeated - held.iter().map(|(_, held)| held).sum::<u64>();
        let factor = chance.random_range(100 - spread..=100 + spread);
        let unique = part(self.unique * factor / 100).min(room);
        Memory { zero: room - unique, unique, repeated, held }
    }
}

/// Gives classes their numbers.
#[derive(Debug, Default)]
pub struct PoolTable {
    numbers: std::collections::BTreeMap<(usize, Option<u32>, usize), PoolId>,
    /// Their sizes.
    pub pools: Pools,
}

impl PoolTable {
    /// The class of a kind of VMs, of one of its images or of all, at a level of the mix.
    pub fn number(&mut self, kind: usize, image: Option<u32>, level: usize, bytes: u64) -> PoolId {
        let pools = &mut self.pools.0;
        *self.numbers.entry((kind, image, level)).or_insert_with(|| {
            pools.push(bytes);
            pools.len() as PoolId - 1
        })
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::{Xoshiro256PlusPlus, rand_core::SeedableRng};

    use super::*;

    #[test]
    fn presets_fit_into_memory_and_are_whole_pages() {
        for preset in &PRESETS {
            let mix = Mix::preset(preset.name).unwrap();
            for mix in [mix.clone(), mix.with_shared(92), mix.with_shared(0)] {
                let mut table = PoolTable::default();
                let mut chance = Xoshiro256PlusPlus::seed_from_u64(1);
                let mut pool = |image, level, bytes| table.number(0, image, level, bytes);
                let memory = mix.memory(3 << 20, 0, 20, &mut chance, &mut pool);
                assert_eq!(memory.total(), 3 << 20, "{}", preset.name);
                assert!(memory.held.iter().all(|(pool, held)| {
                    *held <= table.pools.0[*pool as usize] && held % PAGE == 0
                }));
            }
        }
    }

    #[test]
    fn the_dial_keeps_what_is_in_use() {
        let mix = Mix::preset("cluster-tree").unwrap();
        let dialled = mix.with_shared(50);
        assert_eq!((dialled.unique, dialled.shared[0].held), (300_000, 300_000));
    }
}
