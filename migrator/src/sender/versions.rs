//! The last versions of pages that are sent again and again, as bases for deltas (decision 41).
//!
//! A delta names its base by digest, like a similar page. So an outdated version costs a supply,
//! but never a wrong page.

use std::collections::HashMap;
use std::sync::Arc;

use rackferry_dedup_index::{Digest, PAGE_SIZE, Page, difference};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::SIMILAR_WORDS;

/// Pages that are allocated at a time.
const CHUNK: usize = 256;
/// A version is replaced once so many times all slots have passed without a delta against it.
/// Passes are cyclic, so replacing the oldest at once would never leave a version to find.
const PATIENCE: usize = 8;

/// Block and page.
type Id = (u16, u32);

/// The last versions of the pages that one VM has sent, for all its pipelines.
pub struct Versions {
    /// One permit per page, for all sessions of the host.
    room: Arc<Semaphore>,
    chunks: Vec<(Vec<Page>, OwnedSemaphorePermit)>,
    slots: Vec<Slot>,
    places: HashMap<Id, usize>,
    /// Counts pages.
    clock: usize,
    /// The next slot that may be replaced.
    hand: usize,
    deltas: usize,
    missed: usize,
}

struct Slot {
    id: Id,
    /// None if the page has become zero.
    digest: Option<Digest>,
    used: usize,
}

/// A page XOR its last version.
pub struct Delta {
    pub base: Digest,
    pub change: Page,
}

impl Versions {
    pub fn new(room: Arc<Semaphore>) -> Self {
        let (chunks, slots, places) = Default::default();
        Self { room, chunks, slots, places, clock: 0, hand: 0, deltas: 0, missed: 0 }
    }

    /// Records a page's new version; that of an unknown page only if it `admits` one.
    pub fn update(
        &mut self,
        id: Id,
        (digest, page): (Digest, &Page),
        admits: bool,
    ) -> Option<Delta> {
        if self.has_ended() {
            return None;
        }
        self.clock += 1;
        let at = match self.places.get(&id) {
            Some(at) => *at,
            None if admits => self.admit(id)?,
            None => return None,
        };
        let slot = &mut self.slots[at];
        let last = &mut self.chunks[at / CHUNK].0[at % CHUNK];
        let against = |base| Some(Delta { base, change: difference(page, last, SIMILAR_WORDS)? });
        let delta = slot.digest.replace(digest).and_then(against);
        *last = *page;
        if delta.is_some() {
            slot.used = self.clock;
            self.deltas += 1;
        }
        delta
    }

    /// The target cannot read its guest's memory, or is older and has a full map of contents.
    fn has_ended(&self) -> bool {
        self.missed > CHUNK + self.deltas / 4
    }

    pub fn has(&self, id: Id) -> bool {
        !self.has_ended() && self.places.contains_key(&id)
    }

    pub fn zero(&mut self, id: Id) {
        if let Some(at) = self.places.get(&id) {
            self.slots[*at].digest = None;
        }
    }

    /// The target has not found so many bases.
    pub fn missed(&mut self, count: usize) {
        self.missed += count;
    }

    fn admit(&mut self, id: Id) -> Option<usize> {
        let new = Slot { id, digest: None, used: self.clock };
        let count = self.slots.len();
        let at = if count < self.chunks.len() * CHUNK || self.grow() {
            self.slots.push(new);
            count
        } else {
            self.hand = (self.hand + 1).checked_rem(count)?;
            let old = &mut self.slots[self.hand];
            if self.clock - old.used < PATIENCE * count {
                return None;
            }
            self.places.remove(&std::mem::replace(old, new).id);
            self.hand
        };
        self.places.insert(id, at);
        Some(at)
    }

    /// Pages that are rewritten whole give no deltas, so room grows only while some do, beyond a
    /// part of what is free.
    fn grow(&mut self) -> bool {
        let has_earned = self.slots.len() < self.room.available_permits() / 2 + 4 * self.deltas;
        let take = || self.room.clone().try_acquire_many_owned(CHUNK as u32).ok();
        let Some(permit) = has_earned.then(take).flatten() else { return false };
        self.chunks.push((vec![[0; PAGE_SIZE]; CHUNK], permit));
        true
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const PAGES: u32 = CHUNK as u32;

    /// The number of deltas in a pass over pages that are filled with one byte.
    fn pass(versions: &mut Versions, pages: Range<u32>, byte: u8) -> u32 {
        let version = (Digest([byte; Digest::LEN]), &[byte; PAGE_SIZE]);
        pages.filter_map(|page| versions.update((0, page), version, true)).count() as u32
    }

    #[test]
    fn too_little_room_serves_a_part_of_the_pages_and_follows_the_guest() {
        let mut versions = Versions::new(Arc::new(Semaphore::new(CHUNK)));
        assert_eq!([(); 3].map(|()| pass(&mut versions, 0..3 * PAGES, 1)), [0, PAGES, PAGES]);
        let later = [(); PATIENCE + 2].map(|()| pass(&mut versions, 4 * PAGES..5 * PAGES, 1));
        assert_eq!(later.last(), Some(&PAGES));
    }

    #[test]
    fn only_deltas_earn_all_room_and_it_is_given_back() {
        let room = Arc::new(Semaphore::new(6 * CHUNK));
        let mut versions = Versions::new(room.clone());
        assert_eq!([1, 2].map(|byte| pass(&mut versions, 0..8 * PAGES, byte)), [0, 0]);
        assert_eq!(room.available_permits(), 4 * CHUNK);
        pass(&mut versions, 0..8 * PAGES, 2);
        assert_eq!(room.available_permits(), 0);
        drop(versions);
        assert_eq!(room.available_permits(), 6 * CHUNK);
    }

    #[test]
    fn a_target_that_lacks_the_bases_gets_whole_pages() {
        let mut versions = Versions::new(Arc::new(Semaphore::new(CHUNK)));
        let deltas = [(); 4].map(|()| {
            let deltas = pass(&mut versions, 0..PAGES, 1);
            versions.missed(deltas as usize);
            deltas
        });
        assert_eq!(deltas, [0, PAGES, PAGES, 0]);
    }
}
