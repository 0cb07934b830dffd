//! The digest of each page of a prepared memory, and the search for contents in such tables.
//!
//! The host's map of contents has a ceiling, and one place for a content. A table grows with its
//! memory, and goes with it without taking a content from any other.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use hashbrown::HashTable;
use parking_lot::{RwLock, RwLockReadGuard};
use rackferry_dedup_index::{Digest, Location};

/// A table that was wrong about so many contents is not searched any more.
const MISSES: usize = 256;

/// Stands for a page without content. Unlike a [`Digest`], an array of zeros takes no memory until
/// it is written.
const EMPTY: [u8; Digest::LEN] = [0; Digest::LEN];

fn hash(digest: &[u8; Digest::LEN]) -> u64 {
    u128::from_le_bytes(*digest) as u64
}

/// The digests of a memory by page, and its pages by digest.
pub(crate) struct PageDigests {
    digests: Vec<[u8; Digest::LEN]>,
    /// One page for each content. If that page is overwritten, other pages with the content are
    /// found only as parts of a run.
    pages: HashTable<u32>,
    filled: u32,
}

impl PageDigests {
    /// The most bytes that a table takes for each page of its memory.
    pub const PAGE_BYTES: u64 = 28;

    /// No page has a content yet.
    pub fn new(pages: u32) -> Self {
        let count = pages as usize;
        Self { digests: vec![EMPTY; count], pages: HashTable::with_capacity(count), filled: 0 }
    }

    /// The number of pages that have a content.
    pub fn filled(&self) -> u32 {
        self.filled
    }

    pub fn get(&self, page: u32) -> Option<Digest> {
        self.digests.get(page as usize).filter(|it| **it != EMPTY).map(|it| Digest(*it))
    }

    pub fn set(&mut self, page: u32, digest: Option<Digest>) {
        let Self { digests, pages, filled } = self;
        let new = digest.map_or(EMPTY, |it| it.0);
        let Some(place) = digests.get_mut(page as usize).filter(|it| **it != new) else { return };
        let old = std::mem::replace(place, new);
        if old != EMPTY {
            *filled -= 1;
            if let Ok(entry) = pages.find_entry(hash(&old), |it| *it == page) {
                entry.remove();
            }
        }
        if new != EMPTY {
            *filled += 1;
            let of = |page: &u32| digests[*page as usize];
            pages.entry(hash(&new), |it| of(it) == new, |it| hash(&of(it))).or_insert(page);
        }
    }

    /// A page with this content, preferably the `expected` one: contents are mostly wanted in the
    /// order in which they lie, and a run is read with one call.
    fn find(&self, digest: Digest, expected: u32) -> Option<u32> {
        if self.get(expected) == Some(digest) {
            return Some(expected);
        }
        self.pages.find(hash(&digest.0), |it| self.digests[*it as usize] == digest.0).copied()
    }
}

/// [`PageDigests`] that several tasks use.
pub(crate) struct Table {
    digests: RwLock<PageDigests>,
    misses: AtomicUsize,
}

impl Table {
    pub fn new(digests: PageDigests) -> Arc<Self> {
        Arc::new(Self { digests: digests.into(), misses: AtomicUsize::new(0) })
    }

    pub fn read(&self) -> RwLockReadGuard<'_, PageDigests> {
        self.digests.read()
    }

    pub fn note(&self, entries: &[(Digest, u32)]) {
        let mut digests = self.digests.write();
        entries.iter().for_each(|(digest, page)| digests.set(*page, Some(*digest)));
    }

    pub fn forget(&self, pages: Range<u32>) {
        let mut digests = self.digests.write();
        pages.for_each(|page| digests.set(page, None));
    }
}

/// Tables under numbers, which several may share. A table is searched until its owner drops it.
#[derive(Default)]
pub(crate) struct Tables(RwLock<Vec<(u32, Weak<Table>)>>);

impl Tables {
    pub fn add(&self, number: u32, table: &Arc<Table>) {
        let mut all = self.0.write();
        all.retain(|(_, table)| table.strong_count() > 0);
        all.push((number, Arc::downgrade(table)));
    }

    fn chosen(&self, is_chosen: impl Fn(u32) -> bool) -> Vec<(u32, Arc<Table>)> {
        let all = self.0.read();
        let chosen = all.iter().filter(|(number, _)| is_chosen(*number));
        let alive = chosen.filter_map(|(number, table)| Some((*number, table.upgrade()?)));
        alive.filter(|(_, table)| table.misses.load(Relaxed) < MISSES).collect()
    }

    /// For each digest the number of a chosen table that has it, and its page there. None if no
    /// digest is found.
    pub fn locate(
        &self,
        is_chosen: impl Fn(u32) -> bool,
        digests: &[Digest],
    ) -> Option<Vec<Option<Location>>> {
        let chosen = self.chosen(is_chosen);
        if chosen.is_empty() {
            return None;
        }
        let tables = Vec::from_iter(chosen.iter().map(|(_, table)| table.read()));
        // The table of the last find, and the page that follows that.
        let mut next = (0, 0);
        let locations = Vec::from_iter(digests.iter().map(|digest| {
            let (last, expected) = next;
            let mut order = (last..tables.len()).chain(0..last);
            let (at, page) =
                order.find_map(|at| Some((at, tables[at].find(*digest, expected)?)))?;
            next = (at, page + 1);
            Some(Location { memory: chosen[at].0, page })
        }));
        locations.iter().any(Option::is_some).then_some(locations)
    }

    /// These contents are not where the tables with this number say.
    pub fn missed(&self, number: u32, digests: &[Digest]) {
        for (_, table) in self.chosen(|it| it == number) {
            let known = table.read();
            let misses = digests.iter().filter(|it| known.find(**it, 0).is_some()).count();
            table.misses.fetch_add(misses, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(content: u16) -> Digest {
        Digest((u128::from(content) * 0x9e37_79b9_7f4a_7c15).to_le_bytes())
    }

    /// Content 0 is an empty page.
    fn table(contents: &[u16]) -> Arc<Table> {
        let mut digests = PageDigests::new(contents.len() as u32);
        (0..).zip(contents).for_each(|(page, it)| digests.set(page, Some(digest(*it))));
        Table::new(digests)
    }

    fn located(tables: &Tables, contents: &[u16]) -> Vec<Option<(u32, u32)>> {
        let digests = Vec::from_iter(contents.iter().copied().map(digest));
        let found = tables.locate(|_| true, &digests).unwrap_or_default();
        found.into_iter().map(|it| it.map(|it| (it.memory, it.page))).collect()
    }

    #[test]
    fn contents_are_found_as_one_run_although_they_lie_elsewhere_too() {
        let (tables, other, own) = (Tables::default(), table(&[2, 3]), table(&[3, 0, 1, 2, 3]));
        tables.add(7, &other);
        tables.add(8, &own);
        let run = [Some((8, 2)), Some((8, 3)), Some((8, 4)), None, None];
        assert_eq!(located(&tables, &[1, 2, 3, 4, 0]), run);
        drop(own);
        assert_eq!(located(&tables, &[1, 2, 3]), [None, Some((7, 0)), Some((7, 1))]);
    }

    #[test]
    fn a_page_has_only_its_latest_content() {
        let (tables, table) = (Tables::default(), table(&[1, 2, 3]));
        tables.add(7, &table);
        (4..1000).for_each(|content| table.note(&[(digest(content), 1)]));
        table.forget(2..9);
        assert_eq!(located(&tables, &[999, 998, 3, 1]), [Some((7, 1)), None, None, Some((7, 0))]);
        let digests = table.read();
        assert_eq!((digests.filled(), digests.pages.len()), (2, 2));
    }

    #[test]
    fn only_the_table_that_is_often_wrong_is_given_up() {
        let (tables, wrong, right) = (Tables::default(), table(&[1]), table(&[2]));
        tables.add(7, &wrong);
        tables.add(7, &right);
        tables.missed(7, &[digest(1); MISSES - 1]);
        tables.missed(8, &[digest(1)]);
        assert_eq!(located(&tables, &[1, 2]), [Some((7, 0)); 2]);
        tables.missed(7, &[digest(1)]);
        assert_eq!(located(&tables, &[1, 2]), [None, Some((7, 0))]);
    }
}
