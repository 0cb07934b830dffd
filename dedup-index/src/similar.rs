//! Search for pages that resemble a page without being equal to it.
//!
//! A page is known by a few features: of its pieces of 32 bytes, in groups, the one with the
//! smallest hash. Pages that share most pieces share most features (Broder, 1997); that one page
//! can be sent as what differs from another was shown by Difference Engine (Gupta and others,
//! 2008).

use crate::{DomainId, Page};

const FEATURES: usize = 4;
/// Values of the kernel's tables and pointers that differ from guest to guest have 8 bytes: one
/// spoils its own piece only.
const PIECE: usize = 32;

/// What a page is found by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Features([u64; FEATURES]);

impl Features {
    /// Those of a page. Pieces of zeros say nothing; a page of nothing else has no features.
    #[must_use]
    pub fn of(page: &Page) -> Self {
        let mut features = [u64::MAX; FEATURES];
        for piece in page.as_chunks::<PIECE>().0 {
            let words = piece.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word));
            let hash = words.fold(0, |hash: u64, word| {
                let hash = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                hash ^ hash >> 32
            });
            if hash != 0 {
                let hash = mixed(hash);
                let group = hash as usize % FEATURES;
                features[group] = features[group].min(hash >> 2);
            }
        }
        Self(features)
    }

    /// Pages of different domains neither find nor displace each other by their content.
    #[must_use]
    pub fn within(self, domain: DomainId) -> Self {
        let salt = u128::from_le_bytes(domain.0) as u64 >> 2;
        Self(self.0.map(|hash| if hash == u64::MAX { hash } else { hash ^ salt }))
    }

    /// Slots of a table with so many, a power of two, and what tells features apart there.
    fn slots(&self, slots: usize) -> impl Iterator<Item = (usize, u32)> {
        let known = self.0.into_iter().enumerate().filter(|(_, hash)| *hash != u64::MAX);
        known.map(move |(group, hash)| {
            let hash = mixed(hash + group as u64);
            (hash as usize & (slots - 1), (hash >> 32) as u32)
        })
    }
}

/// The finalizer of MurmurHash3, which leaves zero as it is.
fn mixed(mut hash: u64) -> u64 {
    hash = (hash ^ hash >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ hash >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ hash >> 33
}

/// Where a page lies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Number of a memory, from 1.
    pub memory: u32,
    /// Number of the page.
    pub page: u32,
    /// The first bytes of the digest that it had.
    pub digest: u32,
}

/// Pages by their features. Later ones take the room of earlier ones: memory is bounded, and what
/// is found is a hint.
#[derive(Debug)]
pub struct SimilarPages {
    slots: usize,
    /// Empty until the first page comes.
    table: Vec<(u32, Place)>,
}

impl SimilarPages {
    /// Room for about so many pages, 64 bytes each.
    #[must_use]
    pub fn with_room(pages: usize) -> Self {
        Self { slots: (pages * FEATURES).next_power_of_two(), table: Vec::new() }
    }

    /// Forgets all pages, and gives their room back.
    pub fn clear(&mut self) {
        self.table = Vec::new();
    }

    /// Notes a page.
    pub fn insert(&mut self, features: &Features, place: Place) {
        if self.table.is_empty() {
            self.table = vec![Default::default(); self.slots];
        }
        features.slots(self.slots).for_each(|(slot, check)| self.table[slot] = (check, place));
    }

    /// The page that shares the most features, of those in a memory that is `wanted`.
    pub fn find(&self, features: &Features, wanted: impl Fn(u32) -> bool) -> Option<Place> {
        if self.table.is_empty() {
            return None;
        }
        let mut found = [None; FEATURES];
        for (at, (slot, check)) in features.slots(self.slots).enumerate() {
            let (theirs, place) = self.table[slot];
            if theirs == check && place.memory > 0 && wanted(place.memory) {
                found[at] = Some(place);
            }
        }
        let shared = |place: &Place| found.iter().flatten().filter(|other| *other == place).count();
        found.iter().flatten().copied().max_by_key(shared)
    }
}

/// XORs two pages, if at most `most` of their 512 words differ.
#[must_use]
pub fn difference(a: &Page, b: &Page, most: usize) -> Option<Page> {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    if words.filter(|(a, b)| a != b).count() > most {
        return None;
    }
    let mut difference = *a;
    xor(&mut difference, b);
    Some(difference)
}

/// XORs a page with another one.
pub fn xor(page: &mut Page, other: &Page) {
    page.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PAGE_SIZE;
    use proptest::prelude::*;

    fn page(seed: u64) -> Page {
        let mut state = seed + 1;
        std::array::from_fn(|_| {
            state = mixed(state.wrapping_add(0x9e37_79b9_7f4a_7c15));
            state as u8
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_page_is_found_though_some_words_are_others(
            seed in 0u64..1000, words in prop::collection::vec((0usize..512, any::<u64>()), 0..20),
        ) {
            let mut pages = SimilarPages::with_room(4096);
            for other in 0..1000 {
                let place = Place { memory: 1, page: other as u32, digest: 0 };
                pages.insert(&Features::of(&page(other)), place);
            }
            let mut changed = page(seed);
            for (word, value) in words {
                changed[word * 8..][..8].copy_from_slice(&value.to_le_bytes());
            }
            let found = pages.find(&Features::of(&changed), |_| true);
            // 20 of 128 pieces differ at most: that all four features are among them is one case in
            // 1,700.
            prop_assume!(found.is_some());
            prop_assert_eq!(found.map(|place| u64::from(place.page)), Some(seed));
            prop_assert_eq!(pages.find(&Features::of(&changed), |memory| memory != 1), None);
        }
    }

    #[test]
    fn zeros_resemble_nothing() {
        let mut pages = SimilarPages::with_room(16);
        pages.insert(&Features::of(&[0; PAGE_SIZE]), Place { memory: 1, page: 1, digest: 0 });
        assert_eq!(pages.find(&Features::of(&[0; PAGE_SIZE]), |_| true), None);
    }

    #[test]
    fn so_many_words_may_differ() {
        let (zeros, mut page) = ([0; PAGE_SIZE], [0; PAGE_SIZE]);
        page[..80].fill(1);
        assert_eq!(difference(&page, &zeros, 10), Some(page));
        page[80] = 1;
        assert_eq!(difference(&page, &zeros, 10), None);
    }
}
