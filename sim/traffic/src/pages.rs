//! Page-by-page variant of [`content`](crate::content) with the production index, for small sites
//! and to check the classes.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_dedup_index::{ClaimAnswer, Digest, Holder, IndexShard};
use rand::seq::SliceRandom;
use rand_xoshiro::{Xoshiro256PlusPlus, rand_core::SeedableRng};

use crate::content::{Memory, PAGE, Part, PoolId, Pools, STEPS, Scope};

/// Memory of an index. Page by page is for at most 512 GiB of guests.
const INDEX_BYTES: usize = 8 << 30;
/// Digests that are claimed together, as sessions do.
const BATCH: usize = 256;
/// The class of contents that no other VM has.
const OWN: u64 = u32::MAX as u64;

/// One page of a VM: its class, and its number there.
pub(crate) type Content = (u64, u64);

/// The index of every scope, and the VMs that are scanned.
pub struct PageClaims {
    seed: u64,
    index: IndexShard,
    scopes: BTreeMap<Scope, u64>,
    /// Pages that a VM has not scanned yet, in its own order.
    orders: BTreeMap<u32, Vec<Content>>,
    /// What target hosts have.
    arrived: BTreeMap<u32, BTreeSet<Content>>,
}

impl PageClaims {
    /// An empty index; the seed decides in which order VMs come upon their pages.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            index: IndexShard::with_ceiling(INDEX_BYTES),
            scopes: BTreeMap::new(),
            orders: BTreeMap::new(),
            arrived: BTreeMap::new(),
        }
    }

    /// Takes a VM through one step of its first pass.
    pub fn scan(
        &mut self,
        vm: u32,
        pools: &Pools,
        memory: &Memory,
        scope: Option<Scope>,
        target: u32,
        step: u64,
    ) -> Part {
        if step == 0 {
            self.orders.insert(vm, order(self.seed, vm, pools, memory));
        }
        let Some(order) = self.orders.get_mut(&vm) else { return Part::default() };
        let scanned = order.len().div_ceil((STEPS - step) as usize);
        let pages = order.split_off(order.len() - scanned);
        let zeros = memory.zero / PAGE;
        let zero = (zeros * (step + 1) / STEPS - zeros * step / STEPS) * PAGE;
        let Some(scope) = scope else {
            let common = pages.iter().filter(|page| is_common(page)).count() as u64 * PAGE;
            return Part { zero, content: pages.len() as u64 * PAGE, common, ..Part::default() };
        };
        let next = self.scopes.len() as u64 + 1;
        let crossing = *self.scopes.entry(scope).or_insert(next);
        let here = self.arrived.entry(target).or_default();
        let mut part = Part { zero, ..Part::default() };
        let claimant = Holder { host: target, session: u64::from(vm) };
        let mut answers = Vec::new();
        for batch in pages.chunks(BATCH) {
            let digests: Vec<Digest> = batch.iter().map(digest).collect();
            answers.clear();
            self.index.claim(crossing, claimant, &digests, &mut answers);
            for (content, answer) in batch.iter().zip(&answers) {
                let new = here.insert(*content);
                match answer {
                    ClaimAnswer::Yours => {
                        part.content += PAGE;
                        part.common += if is_common(content) { PAGE } else { 0 };
                    }
                    ClaimAnswer::Taken(_) => {
                        part.referred += PAGE;
                        part.fetched += if new { PAGE } else { 0 };
                    }
                }
            }
        }
        part
    }

    /// A VM stays where it is: all its claims are undone.
    pub fn revoke(&mut self, vm: u32) {
        self.orders.remove(&vm);
        self.index.revoke(u64::from(vm));
    }
}

/// Every page of a VM but zeros, as it comes upon them from the end to the beginning.
fn order(seed: u64, vm: u32, pools: &Pools, memory: &Memory) -> Vec<Content> {
    let mut chance = Xoshiro256PlusPlus::seed_from_u64(seed ^ (u64::from(vm) << 32));
    let mut order: Vec<Content> = (0..memory.unique / PAGE).map(|page| own(vm, page)).collect();
    for &(pool, held) in &memory.held {
        order.extend(some_of(pool, pools.0[pool as usize] / PAGE, held / PAGE, &mut chance));
    }
    // Copies of whatever the VM has.
    let kinds = order.len().max(1);
    let copies =
        (0..memory.repeated / PAGE).map(|n| *order.get(n as usize % kinds).unwrap_or(&own(vm, 0)));
    let copies: Vec<Content> = copies.collect();
    order.extend(copies);
    order.shuffle(&mut chance);
    order
}

/// So many pages of a class.
fn some_of(
    pool: PoolId,
    size: u64,
    held: u64,
    chance: &mut Xoshiro256PlusPlus,
) -> impl Iterator<Item = Content> {
    let mut pages: Vec<u64> = (0..size).collect();
    if held < size {
        pages.shuffle(chance);
    }
    pages.into_iter().take(held as usize).map(move |page| (u64::from(pool), page))
}

/// Others have it, too.
fn is_common(page: &Content) -> bool {
    page.0 < OWN
}

/// A page that no other VM has.
pub(crate) fn own(vm: u32, page: u64) -> Content {
    ((OWN << 32) | u64::from(vm), page)
}

/// A digest for a page; uniform, and the same for the same one.
pub(crate) fn digest(content: &Content) -> Digest {
    // The finalizer of SplitMix64: the index expects uniform bits.
    let mix = |mut z: u64| {
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    let low = mix(content.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ mix(content.1 + 1));
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&low.to_le_bytes());
    bytes[8..].copy_from_slice(&mix(low ^ content.1).to_le_bytes());
    Digest(bytes)
}
