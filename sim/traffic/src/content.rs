//! Memory contents of VMs in classes, with exact bytes, and the part that crosses links.
//!
//! A class ([`Pool`](Pools)) is content that VMs of one image have in common. Its pages are
//! exchangeable, and each costs the core once per scope of claims; so a class needs one number: how
//! much of it is not claimed yet. Which VM pays when is an expected value, for VMs meet the same
//! pages in different orders; the sum does not depend on it.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::Dedup;

/// Bytes of a page.
pub const PAGE: u64 = 4096;
/// A first pass is looked at in so many steps: claims of VMs that move side by side are divided by
/// them.
pub const STEPS: u64 = 8;

/// A class of contents.
pub type PoolId = u32;

/// How many distinct bytes each class has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pools(pub Vec<u64>);

/// Guest memory by what it is, bytes; all multiples of [`PAGE`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Zeros, or never touched.
    pub zero: u64,
    /// Contents that no other VM has.
    pub unique: u64,
    /// Further copies of contents within the VM.
    pub repeated: u64,
    /// Contents of classes: how much of each the VM has.
    pub held: Vec<(PoolId, u64)>,
}

impl Memory {
    /// All but zeros.
    pub fn filled(&self) -> u64 {
        self.unique + self.repeated + self.held.iter().map(|(_, bytes)| bytes).sum::<u64>()
    }

    /// Everything.
    pub fn total(&self) -> u64 {
        self.zero + self.filled()
    }

    /// The target has all but so many bytes, so the rest costs what further copies cost.
    pub fn prepare(&mut self, changed: u64) {
        let filled = self.filled();
        let unique = changed.min(filled) / PAGE * PAGE;
        *self = Self { zero: self.zero, unique, repeated: filled - unique, held: Vec::new() };
    }
}

/// What zstd leaves of contents, percent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Zstd {
    /// The percentage for contents that no other VM has, and for what the guest writes.
    pub own: u64,
    /// The percentage for contents that other VMs have, too.
    pub common: u64,
}

impl Zstd {
    /// Compression that leaves the same percentage of all contents.
    pub const fn even(percent: u64) -> Self {
        Self { own: percent, common: percent }
    }
}

/// Where a content is claimed: it crosses once for each of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// From a rack to a rack.
    Crossing(u32, u32),
    /// From a host to a rack.
    Host(u32, u32),
}

impl Scope {
    /// The rack that they come to.
    pub const fn target(self) -> u32 {
        match self {
            Self::Crossing(_, to) | Self::Host(_, to) => to,
        }
    }
}

/// Where one VM leaves and arrives, by numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    /// The host it leaves.
    pub source: u32,
    /// That host's rack.
    pub from: u32,
    /// The host it reaches.
    pub target: u32,
    /// That host's rack.
    pub to: u32,
}

impl Way {
    /// Where contents that take this way are claimed; nowhere without deduplication.
    pub fn scope(&self, dedup: Dedup) -> Option<Scope> {
        match dedup {
            Dedup::Off => None,
            Dedup::Host => Some(Scope::Host(self.source, self.to)),
            Dedup::Rack => Some(Scope::Crossing(self.from, self.to)),
        }
    }
}

/// A part of a first pass by what becomes of its pages, bytes of guest memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Part {
    pub zero: u64,
    /// Sent as content.
    pub content: u64,
    /// The part of `content` that other VMs have, too.
    pub common: u64,
    /// Sent as references.
    pub referred: u64,
    /// The part of `referred` that is fetched from another host of the target rack.
    pub fetched: u64,
}

impl Part {
    /// Everything in it.
    pub fn total(&self) -> u64 {
        self.zero + self.content + self.referred
    }
}

/// What a VM has claimed of classes.
pub type Claimed = Vec<(Scope, PoolId, u64)>;

/// Claims of all scopes, and what target hosts have.
#[derive(Clone, Debug, Default)]
pub struct Claims {
    unclaimed: BTreeMap<(Scope, PoolId), u64>,
    /// Classes that racks have from the beginning.
    served: BTreeSet<(u32, PoolId)>,
    arrived: BTreeMap<(u32, PoolId), u64>,
}

/// The part of an amount that belongs to one of [`STEPS`] steps; all steps together are the amount,
/// in whole pages.
fn slice(bytes: u64, step: u64) -> u64 {
    let upto = |step: u64| bytes / PAGE * step / STEPS * PAGE;
    upto(step + 1) - upto(step)
}

impl Claims {
    /// No claims; some racks have classes already.
    pub fn new(served: BTreeSet<(u32, PoolId)>) -> Self {
        Self { served, ..Self::default() }
    }

    /// Takes a VM through one step of its first pass, `step` below [`STEPS`]. Adds to what it has
    /// claimed.
    pub fn scan(
        &mut self,
        pools: &Pools,
        memory: &Memory,
        scope: Option<Scope>,
        target: u32,
        step: u64,
        claimed: &mut Claimed,
    ) -> Part {
        let mut part = Part {
            zero: slice(memory.zero, step),
            content: slice(memory.unique, step),
            ..Part::default()
        };
        let repeated = slice(memory.repeated, step);
        let Some(scope) = scope else {
            part.common = memory.held.iter().map(|&(_, held)| slice(held, step)).sum();
            part.content += repeated + part.common;
            return part;
        };
        part.referred += repeated;
        for &(pool, held) in &memory.held {
            let size = pools.0[pool as usize];
            let is_there = self.served.contains(&(scope.target(), pool));
            let left =
                self.unclaimed.entry((scope, pool)).or_insert(if is_there { 0 } else { size });
            let scanned = slice(held, step);
            let paid = claim(*left, size, held, step).min(scanned);
            *left -= paid;
            if paid > 0 {
                claimed.push((scope, pool, paid));
            }
            part.content += paid;
            part.common += paid;
            part.referred += scanned - paid;
            let here = self.arrived.entry((target, pool)).or_default();
            // The part that no VM of the target host has brought yet comes from neighbours.
            let absent = size.saturating_sub(*here) as f64 / size.max(1) as f64;
            part.fetched += ((scanned - paid) as f64 * absent) as u64 / PAGE * PAGE;
            if step + 1 == STEPS {
                *here = (*here).max(held);
            }
        }
        part
    }

    /// A VM stays where it is: nothing of what it claimed is at the target.
    pub fn revoke(&mut self, claimed: &mut Claimed) {
        for (scope, pool, bytes) in claimed.drain(..) {
            *self.unclaimed.entry((scope, pool)).or_default() += bytes;
        }
    }
}

/// What a VM claims of a class in one step. Unclaimed pages of the class lie in the part that this
/// VM has not scanned: it comes upon them in proportion.
fn claim(left: u64, size: u64, held: u64, step: u64) -> u64 {
    let left = u128::from(left);
    let size = u128::from(size);
    let held = u128::from(held);
    let unscanned = size * u128::from(STEPS) - held * u128::from(step);
    if unscanned == 0 {
        return 0;
    }
    // Upwards: the last step of a VM that has the whole class leaves nothing unclaimed.
    let page = u128::from(PAGE);
    let pages = (left / page * held).div_ceil(unscanned);
    (pages * page).min(left) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn way(source: u32, target: u32) -> Way {
        Way { source, from: 0, target, to: 1 }
    }

    fn scan(claims: &mut Claims, vm: &Memory, dedup: Dedup, way: Way, step: u64) -> Part {
        let pools = Pools(vec![64 * MIB]);
        claims.scan(&pools, vm, way.scope(dedup), way.target, step, &mut Claimed::new())
    }

    fn memory(unique: u64, held: u64) -> Memory {
        Memory { zero: MIB, unique, repeated: MIB, held: vec![(0, held)] }
    }

    #[test]
    fn a_class_crosses_once_whatever_the_order() {
        let vms: Vec<Memory> = (0..5).map(|n| memory(n * MIB, 64 * MIB)).collect();
        for stagger in 0..4 {
            let mut claims = Claims::default();
            let mut content = 0;
            for time in 0..STEPS + 4 * stagger {
                for (n, vm) in vms.iter().enumerate() {
                    let step = time.checked_sub(n as u64 * stagger).filter(|step| *step < STEPS);
                    let Some(step) = step else { continue };
                    let way = way(n as u32, n as u32 + 10);
                    content += scan(&mut claims, vm, Dedup::Rack, way, step).content;
                }
            }
            assert_eq!(content, (64 + 1 + 2 + 3 + 4) * MIB, "stagger {stagger}");
        }
    }

    #[test]
    fn every_page_of_a_pass_is_told_once() {
        let vm = memory(7 * PAGE, 13 * PAGE);
        for dedup in [Dedup::Off, Dedup::Host, Dedup::Rack] {
            let mut claims = Claims::default();
            let parts = (0..STEPS).map(|step| scan(&mut claims, &vm, dedup, way(0, 1), step));
            assert_eq!(parts.map(|part| part.total()).sum::<u64>(), vm.total(), "{dedup:?}");
        }
    }

    #[test]
    fn claims_of_a_host_are_its_own() {
        let vm = memory(0, 64 * MIB);
        let mut claims = Claims::default();
        let mut content = |source, dedup| -> u64 {
            let one = |step| scan(&mut claims, &vm, dedup, way(source, 9), step).content;
            (0..STEPS).map(one).sum()
        };
        assert_eq!([0, 0, 1].map(|host| content(host, Dedup::Host)), [64 * MIB, 0, 64 * MIB]);
        assert_eq!([0, 1].map(|host| content(host, Dedup::Rack)), [64 * MIB, 0]);
        assert_eq!(content(0, Dedup::Off), 65 * MIB, "copies within the VM, too");
    }

    #[test]
    fn the_host_that_has_a_class_fetches_nothing_of_it() {
        let vm = memory(0, 64 * MIB);
        let mut claims = Claims::default();
        let mut fetched = |target| -> u64 {
            let one = |step| scan(&mut claims, &vm, Dedup::Rack, way(0, target), step).fetched;
            (0..STEPS).map(one).sum()
        };
        assert_eq!([5, 5, 6, 6].map(&mut fetched), [0, 0, 64 * MIB, 0]);
    }

    #[test]
    fn what_a_vm_claimed_that_stays_is_sent_by_the_next() {
        let (pools, vm, way) = (Pools(vec![64 * MIB]), memory(0, 64 * MIB), way(0, 1));
        let (mut claims, mut claimed) = (Claims::default(), Claimed::new());
        for step in 0..STEPS / 2 {
            claims.scan(&pools, &vm, way.scope(Dedup::Rack), way.target, step, &mut claimed);
        }
        claims.revoke(&mut claimed);
        let next = (0..STEPS).map(|step| scan(&mut claims, &vm, Dedup::Rack, way, step).content);
        assert_eq!(next.sum::<u64>(), 64 * MIB);
    }
}
