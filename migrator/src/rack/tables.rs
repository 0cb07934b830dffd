//! The digest of each page of a prepared memory, and the search for contents in such tables.
//!
//! The host's map of contents has a ceiling, and one place for a content. A table grows with its
//! memory, and goes with it without taking a content from any other. Tables share filters, so that
//! a content which none has is not looked up in each of them (decision 194).

use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use hashbrown::HashTable;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockUpgradableReadGuard};
use rackferry_dedup_index::{Digest, Location};

/// A table that was wrong about so many contents is not searched any more.
const MISSES: usize = 256;

/// Stands for a page without content. Unlike a [`Digest`], an array of zeros takes no memory until
/// it is written.
const EMPTY: [u8; Digest::LEN] = [0; Digest::LEN];

fn hash(digest: &[u8; Digest::LEN]) -> u64 {
    u128::from_le_bytes(*digest) as u64
}

/// A Bloom filter with a byte for each page, and three bits of one word for each content.
struct Filter(Box<[AtomicU64]>);

impl Filter {
    fn new(pages: usize) -> Self {
        Self((0..=pages / 8).map(|_| AtomicU64::new(0)).collect())
    }

    fn place(&self, digest: &[u8; Digest::LEN]) -> (&AtomicU64, u64) {
        let hash = hash(digest);
        let word = (u128::from(hash) * self.0.len() as u128) >> 64;
        let bit = |shift: u32| 1_u64 << ((hash >> shift) & 63);
        (&self.0[word as usize], bit(0) | bit(6) | bit(12))
    }

    fn add(&self, digest: &[u8; Digest::LEN]) {
        let (word, bits) = self.place(digest);
        word.fetch_or(bits, Relaxed);
    }

    fn may_have(&self, digest: Digest) -> bool {
        let (word, bits) = self.place(&digest.0);
        word.load(Relaxed) & bits == bits
    }
}

/// The digests of a memory by page, and its pages by digest.
pub(crate) struct PageDigests {
    digests: Vec<[u8; Digest::LEN]>,
    /// One page for each content. If that page is overwritten, other pages with the content are
    /// found only as parts of a run.
    pages: HashTable<u32>,
    filled: u32,
    /// Has all its contents, and perhaps those of other tables.
    filter: Arc<Filter>,
}

impl PageDigests {
    /// The most bytes that a table takes for each page of its memory, with its usual share of
    /// filters.
    pub const PAGE_BYTES: u64 = 32;

    /// No page has a content yet.
    pub fn new(pages: u32) -> Self {
        let count = pages as usize;
        Self {
            digests: vec![EMPTY; count],
            pages: HashTable::with_capacity(count),
            filled: 0,
            filter: Arc::new(Filter::new(0)),
        }
    }

    /// The number of pages that have a content.
    pub fn filled(&self) -> u32 {
        self.filled
    }

    pub fn get(&self, page: u32) -> Option<Digest> {
        self.digests.get(page as usize).filter(|it| **it != EMPTY).map(|it| Digest(*it))
    }

    pub fn set(&mut self, page: u32, digest: Option<Digest>) {
        let Self { digests, pages, filled, filter } = self;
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
            filter.add(&new);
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
    pages: usize,
    misses: AtomicUsize,
}

impl Table {
    pub fn new(digests: PageDigests) -> Arc<Self> {
        let pages = digests.digests.len();
        Arc::new(Self { digests: digests.into(), pages, misses: AtomicUsize::new(0) })
    }

    pub fn read(&self) -> RwLockReadGuard<'_, PageDigests> {
        self.digests.read()
    }

    pub fn note(&self, entries: &[(Digest, u32)]) {
        let mut digests = self.digests.write();
        entries.iter().for_each(|(digest, page)| digests.set(*page, Some(*digest)));
    }

    /// Enters all contents in another filter. Searches go on meanwhile.
    fn join(&self, filter: Arc<Filter>) {
        let known = self.digests.upgradable_read();
        known.digests.iter().filter(|it| **it != EMPTY).for_each(|it| filter.add(it));
        RwLockUpgradableReadGuard::upgrade(known).filter = filter;
    }

    pub fn forget(&self, pages: Range<u32>) {
        let mut digests = self.digests.write();
        pages.for_each(|page| digests.set(page, None));
    }
}

/// The tables of one search, by their filters.
struct Filtered<'a>(Vec<(&'a Arc<Filter>, Vec<usize>)>);

impl<'a> Filtered<'a> {
    fn new(tables: &'a [RwLockReadGuard<'_, PageDigests>]) -> Self {
        let mut groups: Vec<(&Arc<Filter>, Vec<usize>)> = Vec::new();
        for (at, table) in tables.iter().enumerate() {
            match groups.iter_mut().find(|(filter, _)| Arc::ptr_eq(filter, &table.filter)) {
                Some((_, members)) => members.push(at),
                None => groups.push((&table.filter, vec![at])),
            }
        }
        Self(groups)
    }

    /// The positions of the tables that may have a content.
    fn candidates(&self, digest: Digest) -> impl Iterator<Item = usize> {
        let likely = self.0.iter().filter(move |(filter, _)| filter.may_have(digest));
        likely.flat_map(|(_, members)| members.iter().copied())
    }
}

/// Tables under numbers, which several may share. A table is searched until its owner drops it.
#[derive(Default)]
pub(crate) struct Tables {
    all: RwLock<Vec<(u32, Weak<Table>)>>,
    /// The filter that the next table joins, and the pages that it still has room for.
    newest: Mutex<(Weak<Filter>, usize)>,
}

impl Tables {
    /// A filter forgets nothing, so a table whose contents change is added again from time to time.
    /// Reads the whole table.
    pub fn add(&self, number: u32, table: &Arc<Table>) {
        table.join(self.filter_for(table.pages));
        let mut all = self.all.write();
        all.retain(|(_, it)| it.strong_count() > 0);
        // A known table keeps its place: all searches must lock the tables in one order.
        if all.iter().all(|(_, it)| it.as_ptr() != Arc::as_ptr(table)) {
            all.push((number, Arc::downgrade(table)));
        }
    }

    /// A new filter has room for all tables twice, so a host has only a few.
    fn filter_for(&self, pages: usize) -> Arc<Filter> {
        let known: usize = self.chosen(|_| true).iter().map(|(_, table)| table.pages).sum();
        let mut newest = self.newest.lock();
        let (filter, room) = match newest.0.upgrade().filter(|_| newest.1 >= pages) {
            Some(filter) => (filter, newest.1),
            None => {
                let room = 2 * known.max(pages);
                (Arc::new(Filter::new(room)), room)
            }
        };
        *newest = (Arc::downgrade(&filter), room - pages);
        filter
    }

    fn chosen(&self, is_chosen: impl Fn(u32) -> bool) -> Vec<(u32, Arc<Table>)> {
        let all = self.all.read();
        let chosen = all.iter().filter(|(number, _)| is_chosen(*number));
        let alive = chosen.filter_map(|(number, table)| Some((*number, table.upgrade()?)));
        alive.filter(|(_, table)| table.misses.load(Relaxed) < MISSES).collect()
    }

    /// Whether a table with this number is searched.
    pub fn has(&self, number: u32) -> bool {
        !self.chosen(|it| it == number).is_empty()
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
        let filtered = Filtered::new(&tables);
        // The table of the last find, and the page that follows that.
        let mut next = (0, 0);
        let locations = Vec::from_iter(digests.iter().map(|digest| {
            let (last, expected) = next;
            let others = filtered.candidates(*digest).filter(|at| *at != last);
            let mut order = std::iter::once(last).chain(others);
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
    fn a_missing_content_is_looked_up_in_few_tables_also_after_many_refreshes() {
        let tables = Tables::default();
        let all: Vec<_> = (0..32).map(|_| table(&[0; 50])).collect();
        let mut contents = 1..;
        for _ in 0..20 {
            for (number, table) in (0..).zip(&all) {
                tables.add(number, table);
                let new = (0..50).zip(&mut contents).map(|(page, it)| (digest(it), page));
                table.note(&Vec::from_iter(new));
            }
        }
        assert_eq!(tables.chosen(|_| true).len(), 32);
        assert_eq!(located(&tables, &[32_000, 30_401]), [Some((31, 49)), Some((0, 0))]);
        let read = Vec::from_iter(all.iter().map(|table| table.read()));
        let filtered = Filtered::new(&read);
        let lookups: usize =
            (40_000..41_000).map(|it| filtered.candidates(digest(it)).count()).sum();
        assert!(filtered.0.len() <= 3 && lookups < 32 * 1000 / 4, "{lookups}");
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
