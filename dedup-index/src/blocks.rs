//! Finds blocks of disk images of any size in fixed memory.
//!
//! A file beside each image lists the fingerprints of its blocks. Memory has a sample of them, the
//! hooks. Blocks that are neighbours on one disk mostly are so on others, so a hook that is hit has
//! its segment of the file cached (sparse indexing: Lillibridge et al., FAST 2009). The sample
//! begins as all blocks, and is halved whenever it fills its room.

use std::num::NonZeroU64;

use hashbrown::{HashMap, HashSet};

use crate::Digest;

/// Blocks whose fingerprints are cached together: 4 MiB of a disk.
pub const SEGMENT_BLOCKS: u32 = 1024;
/// A question waits for them.
const SEGMENTS_AT_ONCE: usize = 32;

/// Half of a content's [token](crate::PageHasher::tokens). It is a hint, and fetches nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub NonZeroU64);

impl Fingerprint {
    pub fn of(token: Digest) -> Self {
        Self(NonZeroU64::new(token.to_u128() as u64).unwrap_or(NonZeroU64::MIN))
    }

    fn is_sampled(self, halvings: u32) -> bool {
        self.0.leading_zeros() >= halvings
    }
}

/// 4 KiB of a disk, as its guest sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Block {
    pub image: u32,
    pub number: u32,
}

impl Block {
    /// The first block of its segment.
    fn segment(self) -> Self {
        Self { number: self.number - self.number % SEGMENT_BLOCKS, ..self }
    }
}

#[derive(Debug, Default)]
struct Cache {
    blocks: HashMap<Fingerprint, Block>,
    segments: HashSet<Block>,
}

#[derive(Debug, Default)]
pub struct BlockIndex {
    /// The most hooks that the index keeps. Each cache has half as many entries.
    capacity: usize,
    halvings: u32,
    hooks: HashMap<Fingerprint, Block>,
    young: Cache,
    old: Cache,
    /// Images whose entries count as absent.
    removed: HashSet<u32>,
}

impl BlockIndex {
    /// Includes the copy that a table makes when it grows.
    pub fn with_ceiling(bytes: usize) -> Self {
        let buckets = bytes / 3 / (size_of::<(Fingerprint, Block)>() + 1);
        // Tables have a power of two of buckets, and grow unless removed entries leave them room.
        Self { capacity: (1 << buckets.max(8).ilog2()) / 4 * 3, ..Self::default() }
    }

    pub fn get(&self, print: Fingerprint) -> Option<Block> {
        let tables = [&self.hooks, &self.young.blocks, &self.old.blocks];
        tables.into_iter().find_map(|table| {
            table.get(&print).copied().filter(|it| !self.removed.contains(&it.image))
        })
    }

    /// Adds a block if the sample has it. The first place of a content stays: it has lasted longest.
    pub fn hook(&mut self, print: Fingerprint, block: Block) {
        if self.hooks.len() >= self.capacity {
            self.halvings += 1;
            let all = std::mem::take(&mut self.hooks).into_iter();
            self.hooks = all.filter(|(print, _)| print.is_sampled(self.halvings)).collect();
        }
        if print.is_sampled(self.halvings) {
            let first = self.hooks.entry(print).or_insert(block);
            if self.removed.contains(&first.image) {
                *first = block;
            }
        }
    }

    /// Adds any block for a while.
    pub fn cache(&mut self, print: Fingerprint, block: Block) {
        if self.young.blocks.len() >= self.capacity / 2 {
            self.old = std::mem::take(&mut self.young);
        }
        if self.halvings > 0 {
            self.young.blocks.insert(print, block);
        }
    }

    /// The first blocks of the segments to [cache](Self::cache_segment) for these contents: those
    /// that were hit, and the one that a sequential copy reaches next.
    pub fn missing_segments(&self, prints: &[Fingerprint]) -> Vec<Block> {
        if self.halvings == 0 {
            return Vec::new();
        }
        let mut segments: Vec<_> =
            prints.iter().filter_map(|print| self.get(*print)).map(Block::segment).collect();
        let next =
            |it: &Block| Some(Block { number: it.number.checked_add(SEGMENT_BLOCKS)?, ..*it });
        segments.extend(segments.last().and_then(next));
        segments.sort_unstable();
        segments.dedup();
        segments.retain(|segment| !self.young.segments.contains(segment));
        segments.truncate(SEGMENTS_AT_ONCE);
        segments
    }

    pub fn cache_segment(&mut self, first: Block, blocks: &[(u32, Fingerprint)]) {
        self.young.segments.insert(first);
        blocks.iter().for_each(|&(number, print)| self.cache(print, Block { number, ..first }));
    }

    /// The block has another content by now.
    pub fn forget(&mut self, print: Fingerprint, block: Block) {
        for table in [&mut self.hooks, &mut self.young.blocks, &mut self.old.blocks] {
            if table.get(&print) == Some(&block) {
                table.remove(&print);
            }
        }
    }

    pub fn remove_image(&mut self, image: u32) {
        self.removed.insert(image);
    }

    /// Frees the entries of removed images, which reads the whole index. If there were some, the
    /// caller hooks the others again: they may have the same contents, and the sample more room.
    pub fn compact(&mut self) -> bool {
        let removed = std::mem::take(&mut self.removed);
        if removed.is_empty() {
            return false;
        }
        for table in [&mut self.hooks, &mut self.young.blocks, &mut self.old.blocks] {
            *table = std::mem::take(table)
                .into_iter()
                .filter(|(_, it)| !removed.contains(&it.image))
                .collect();
        }
        self.young.segments.clear();
        let spare = self.capacity / self.hooks.len().max(1);
        self.halvings = self.halvings.saturating_sub(spare.max(1).ilog2());
        true
    }

    pub fn bytes(&self) -> usize {
        [&self.hooks, &self.young.blocks, &self.old.blocks]
            .map(HashMap::allocation_size)
            .iter()
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CEILING: usize = 1 << 20;

    fn print(number: u32) -> Fingerprint {
        let hash = blake3::hash(&number.to_le_bytes());
        Fingerprint::of(Digest(*hash.as_bytes().first_chunk().unwrap()))
    }

    fn of_image(blocks: u32) -> BlockIndex {
        let mut index = BlockIndex::with_ceiling(CEILING);
        (0..blocks).for_each(|number| index.hook(print(number), Block { image: 1, number }));
        index
    }

    /// The part of these blocks that is found, in batches.
    fn found(index: &mut BlockIndex, numbers: &[u32]) -> f64 {
        let mut found = 0;
        for batch in numbers.chunks(256) {
            let prints: Vec<_> = batch.iter().copied().map(print).collect();
            for first in index.missing_segments(&prints) {
                let numbers = first.number..first.number + SEGMENT_BLOCKS;
                index.cache_segment(first, &numbers.map(|n| (n, print(n))).collect::<Vec<_>>());
            }
            let is_right = |n: &&u32| index.get(print(**n)).is_some_and(|it| it.number == **n);
            found += batch.iter().filter(is_right).count();
            assert!(index.bytes() <= CEILING);
        }
        found as f64 / numbers.len() as f64
    }

    #[test]
    fn an_image_far_larger_than_the_index_is_found_in_order_and_as_page_cache() {
        let mut index = of_image(1_000_000);
        assert!(index.halvings >= 7);
        assert!(found(&mut index, &(300_000..400_000).collect::<Vec<_>>()) > 0.99);
        let scattered: Vec<_> = (0..4096).map(|n| 700_000 + n * 1031 % 4096).collect();
        assert!(found(&mut index, &scattered) > 0.75);
    }

    #[test]
    fn the_index_is_exact_again_once_a_large_image_is_gone() {
        let mut index = of_image(100_000);
        index.remove_image(1);
        assert_eq!(found(&mut index, &(0..1000).collect::<Vec<_>>()), 0.0);
        assert!(index.compact());
        let block = Block { image: 2, number: 5 };
        (0..1000).for_each(|number| index.hook(print(number), Block { number, ..block }));
        assert!((0..1000).all(|number| index.get(print(number)).is_some()));
        index.forget(print(5), Block { image: 1, ..block });
        assert_eq!(index.get(print(5)), Some(block));
        index.forget(print(5), block);
        assert_eq!(index.get(print(5)), None);
    }
}
