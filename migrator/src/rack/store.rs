//! Locations of page contents in the guest memories of this host.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use rackferry_dedup_index::{ContentMap, Digest, DomainId, Location, PAGE_SIZE, PageHasher};

use super::arena::{ARENA, Arena, KEPT, Open};
use super::images::{ImageStore, Inbox};
use super::tables::{Table, Tables};
use crate::limits::KEPT_PAGES;
use crate::memory::{GuestMemory, MemoryError, MemoryFile};

/// The contents this host can hand out. Soft state: what it says is verified by digest before it is
/// used.
pub struct ContentStore {
    /// Contents that sessions have brought.
    map: ContentMap,
    /// Contents that scans have found: with room of their own, so that they never take that of
    /// arrivals.
    scanned: ContentMap,
    /// Contents that preparations have brought, by their memories.
    pub(super) prepared: Tables,
    memories: RwLock<HashMap<u32, Known>>,
    next: AtomicU32,
    /// Copies of contents that lie in no guest memory.
    pub(super) kept: Arena,
    /// Verified copies that neighbours read.
    pub(super) arena: Arena,
    pub images: ImageStore,
}

/// A guest's memory.
struct Known {
    memory: Arc<GuestMemory>,
    /// Its VM runs: no session brings it contents any more.
    runs: bool,
    /// That of its first contents. Those of other domains are not noted.
    domain: OnceLock<DomainId>,
    /// Has the contents of a prepared memory, in place of the map.
    table: Option<Arc<Table>>,
    /// It goes when its VM has arrived: a preparation or a failed attempt has brought it.
    is_ahead: bool,
}

impl Known {
    fn read(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        match self.is_ahead {
            // Its pages may be given up at any time, and a mapping would bring them back.
            true => self.memory.read_stored(first, into),
            false => self.memory.read_present(first, into),
        }
    }
}

impl std::fmt::Debug for ContentStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ContentStore").field("entries", &self.map.len()).finish_non_exhaustive()
    }
}

/// What this host knows of a content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// It is here, verified.
    Here,
    /// It is being read from an image.
    Coming,
    /// It was here and has been overwritten.
    Gone,
    /// It has not come yet, if it comes at all.
    Unknown,
}

/// Reads pages out of the store in batches; keeps its memory between them.
#[derive(Debug, Default)]
pub struct StoreReader {
    states: Vec<Found>,
    locations: Vec<Option<Location>>,
    /// For each location, the domain in which its content has yet to be verified.
    unverified: Vec<Option<DomainId>>,
    found: Vec<usize>,
    digests: Vec<Digest>,
    pages: Vec<[u8; PAGE_SIZE]>,
    inbox: Option<Arc<Inbox>>,
    has_prepared: bool,
}

impl StoreReader {
    /// A reader whose [`Found::Coming`] contents go to `inbox`, unless another reader was first.
    pub fn with_inbox(inbox: Arc<Inbox>) -> Self {
        Self { inbox: Some(inbox), ..Self::default() }
    }

    /// What the last [`ContentStore::read`] found, one state a wanted digest.
    pub fn states(&self) -> &[Found] {
        &self.states
    }

    /// Whether the last [`ContentStore::read`] took some contents from a prepared memory, or from
    /// that of a failed attempt.
    pub fn has_prepared(&self) -> bool {
        self.has_prepared
    }

    /// Positions of the wanted digests that are [`Found::Here`], ascending.
    pub fn found(&self) -> &[usize] {
        &self.found
    }

    /// Those, and their contents to be changed.
    pub fn found_mut(&mut self) -> (&[usize], &mut [[u8; PAGE_SIZE]]) {
        let Self { found, pages, .. } = self;
        (found, &mut pages[..found.len()])
    }

    /// Their contents, in the same order, verified.
    pub fn pages(&self) -> &[[u8; PAGE_SIZE]] {
        &self.pages[..self.found.len()]
    }
}

/// Pages one behind the other in one memory.
#[derive(Debug, Clone, Copy)]
struct Stretch {
    start: Location,
    pages: usize,
}

impl Stretch {
    fn continues_with(&self, location: Location) -> bool {
        let end = u64::from(self.start.page) + self.pages as u64;
        self.start.memory == location.memory && end == u64::from(location.page)
    }
}

impl ContentStore {
    /// A store whose map takes at most `ceiling_bytes`.
    pub fn with_ceiling(ceiling_bytes: usize) -> Self {
        Self {
            map: ContentMap::with_ceiling(ceiling_bytes),
            scanned: ContentMap::with_ceiling(0),
            prepared: Tables::default(),
            memories: RwLock::default(),
            next: AtomicU32::new(1),
            // No guest's memory can have such a name: those begin with "rackferry-".
            kept: Arena::new("rackferry.kept", KEPT_PAGES),
            arena: Arena::new("rackferry.arena", 0),
            images: ImageStore::default(),
        }
    }

    /// With an arena of so many pages that neighbours may read.
    #[must_use]
    pub fn with_arena(self, pages: u32) -> Self {
        Self { arena: Arena::new("rackferry.arena", pages), ..self }
    }

    /// With room for contents that scans find.
    pub(super) fn with_scans(self, ceiling_bytes: usize) -> Self {
        Self { scanned: ContentMap::with_ceiling(ceiling_bytes), ..self }
    }

    /// Makes a guest's memory a place where content can lie.
    pub fn add_memory(&self, memory: Arc<GuestMemory>) -> u32 {
        self.add(Known {
            memory,
            runs: false,
            domain: OnceLock::new(),
            table: None,
            is_ahead: false,
        })
    }

    /// Like [`Self::add_memory`], for a prepared one whose contents are noted in `table`.
    pub(super) fn add_prepared(
        &self,
        memory: Arc<GuestMemory>,
        domain: DomainId,
        table: &Arc<Table>,
    ) -> u32 {
        let domain = domain.into();
        let id = self.add(Known {
            memory,
            runs: false,
            domain,
            table: Some(table.clone()),
            is_ahead: true,
        });
        self.prepared.add(id, table);
        id
    }

    fn add(&self, known: Known) -> u32 {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.memories.write().insert(id, known);
        id
    }

    /// The migration into a memory has failed. What it has brought is found in `copy` from now on,
    /// which has the same pages and outlives QEMU.
    pub fn keep_failed(&self, id: u32, copy: Arc<GuestMemory>) {
        let replace = |known: &mut Known| {
            (known.runs, known.is_ahead) = (true, true);
            std::mem::replace(&mut known.memory, copy)
        };
        let replaced = self.memories.write().get_mut(&id).map(replace);
        // Not under the lock, which every session needs.
        drop(replaced);
    }

    /// Forgets these pages of a prepared memory, and gives them back to the host.
    pub(crate) fn discard(&self, id: u32, pages: Range<u32>) -> Result<(), MemoryError> {
        let parts = |known: &Known| known.table.clone().zip(known.memory.file().cloned());
        let Some((table, file)) = self.memories.read().get(&id).and_then(parts) else {
            return Ok(());
        };
        table.forget(pages.clone());
        let [start, end] = [pages.start, pages.end].map(|page| u64::from(page) * PAGE_SIZE as u64);
        file.discard(start..end)
    }

    /// The VM of a memory runs here: what it overwrites from now on says nothing of what sessions
    /// bring.
    pub fn runs(&self, id: u32) {
        let mut memories = self.memories.write();
        if let Some(known) = memories.get_mut(&id) {
            known.runs = true;
        }
    }

    /// Lets go of a memory: nothing of it is found any more. What was noted of it takes room until
    /// [`ContentStore::remove_memory`].
    pub fn close_memory(&self, id: u32) {
        let closed = self.memories.write().remove(&id);
        // Not under the lock, which every session needs.
        drop(closed);
    }

    /// Forgets a memory and all that lies in it. Reads all that is noted: tens of milliseconds
    /// where that is much.
    pub fn remove_memory(&self, id: u32) {
        self.close_memory(id);
        self.map.remove_memory(id);
        self.forget_scanned(id);
    }

    /// The dedup domain that a memory offers its contents to; none before it has any.
    pub fn domain(&self, id: u32) -> Option<DomainId> {
        self.memories.read().get(&id)?.domain.get().copied()
    }

    /// Gives a memory another domain, and forgets all that lies in it. Takes as long as
    /// [`ContentStore::remove_memory`].
    pub fn change_domain(&self, id: u32, domain: DomainId) {
        self.memories.write().entry(id).and_modify(|known| known.domain = domain.into());
        self.map.remove_memory(id);
        self.forget_scanned(id);
    }

    /// Those of all memories and images.
    pub(super) fn domains(&self) -> HashSet<DomainId> {
        let mut domains = self.images.domains();
        domains.extend(self.memories.read().values().filter_map(|known| known.domain.get()));
        domains
    }

    /// Forgets what scans have found in a memory.
    pub fn forget_scanned(&self, id: u32) {
        if !self.scanned.is_empty() {
            self.scanned.remove_memory(id);
        }
    }

    /// Notes contents that a scan has found in a memory. False if there was no room for some.
    pub fn insert_scanned(&self, memory: u32, domain: DomainId, entries: &[(Digest, u32)]) -> bool {
        let refused = self.scanned.refused();
        self.insert_into(&self.scanned, memory, domain, entries);
        self.scanned.refused() == refused
    }

    /// Contents that scans have found.
    pub fn scanned(&self) -> usize {
        self.scanned.len()
    }

    /// Which contents this host has, by what was last known of its memories: nothing is read.
    pub fn knows(&self, digests: &[Digest]) -> Vec<bool> {
        let mut locations = Vec::with_capacity(digests.len());
        self.locate(digests, &mut locations);
        locations.iter().map(Option::is_some).collect()
    }

    /// Where contents lie: in a prepared memory, which no guest overwrites, or else as sessions have
    /// brought them, or else as scans have found them.
    fn locate(&self, digests: &[Digest], locations: &mut Vec<Option<Location>>) {
        match self.prepared.locate(|_| true, digests) {
            Some(prepared) => {
                *locations = prepared;
                locate_rest(&self.map, digests, locations);
            }
            None => self.map.lookup_batch(digests, locations),
        }
        locate_rest(&self.scanned, digests, locations);
    }

    /// Notes contents of a memory.
    pub fn insert(&self, memory: u32, domain: DomainId, entries: &[(Digest, u32)]) {
        self.insert_into(&self.map, memory, domain, entries);
    }

    /// Nothing is noted of a memory that was removed meanwhile: nothing would take it out again.
    fn insert_into(
        &self,
        map: &ContentMap,
        memory: u32,
        domain: DomainId,
        entries: &[(Digest, u32)],
    ) {
        let memories = self.memories.read();
        match memories.get(&memory).filter(|known| *known.domain.get_or_init(|| domain) == domain) {
            Some(Known { table: Some(table), .. }) => table.note(entries),
            Some(_) => map.insert_batch(memory, entries),
            None => {}
        }
    }

    /// Contents for which the map had no room.
    pub fn refused(&self) -> u64 {
        self.map.refused()
    }

    /// Entries of the map.
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// No content is known.
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Bytes the map takes.
    pub fn bytes(&self) -> usize {
        self.map.bytes()
    }

    /// Looks for the contents of `wanted` and leaves in `reader` what it finds. If the page of an
    /// entry has been overwritten since, the entry stays while its VM arrives, so that the next
    /// caller learns the same and does not wait for content that has come and gone. Those of VMs
    /// that run go, for a session may bring the content yet.
    pub fn read(&self, hasher: &PageHasher, wanted: &[Digest], reader: &mut StoreReader) {
        reader.locations.clear();
        self.locate(wanted, &mut reader.locations);
        reader.states.clear();
        reader.states.resize(wanted.len(), Found::Unknown);
        reader.unverified.clear();
        reader.unverified.resize(wanted.len(), None);
        // Held while their slots are copied.
        let copies = [(ARENA, self.arena.read()), (KEPT, self.kept.read())];
        for (memory, arena) in &copies {
            let Some(arena) = &**arena else { continue };
            for (i, digest) in wanted.iter().enumerate() {
                match arena.find(digest) {
                    (_, Some(page)) => {
                        reader.locations[i] = Some(Location { memory: *memory, page });
                        reader.unverified[i] = arena.unverified(page);
                    }
                    (Found::Gone, None) => reader.states[i] = Found::Gone,
                    _ => {}
                }
            }
        }
        let [arena, kept] = copies.each_ref().map(|(_, arena)| arena.as_ref().map(Open::memory));
        self.copy(reader, arena, kept);
        drop(copies);
        let StoreReader { states, locations, unverified, found, digests, pages, inbox, .. } =
            reader;
        let memory = |i: usize| locations[i].map(|place| place.memory);
        let is_verified =
            |i: usize| matches!(memory(i), Some(ARENA | KEPT)) && unverified[i].is_none();
        let hashed = found.iter().zip(&*pages).filter(|(i, _)| !is_verified(**i));
        let views: Vec<&[u8; PAGE_SIZE]> = hashed.map(|(_, page)| page).collect();
        digests.clear();
        hasher.digest_batch(&views, digests);
        let hashed: Vec<_> = found.iter().copied().filter(|i| !is_verified(*i)).collect();
        let origin = |i: usize| (memory(i), unverified[i]);
        let mut first = 0;
        for run in hashed.chunk_by(|one, next| origin(*one) == origin(*next)) {
            let (memory, domain) = origin(run[0]);
            if let Some(domain) = domain.or_else(|| self.domain(memory?)) {
                let digests = &mut digests[first..][..run.len()];
                hasher.rename(domain, digests, |at, it| it == wanted[run[at]]);
            }
            first += run.len();
        }
        let mut digests = digests.iter();
        let mut good = 0;
        for at in 0..found.len() {
            let i = found[at];
            if !is_verified(i) && digests.next() != Some(&wanted[i]) {
                let may_come = locations[i].is_some_and(|place| self.forget(&wanted[i], place));
                states[i] = if may_come { Found::Unknown } else { Found::Gone };
                continue;
            }
            states[i] = Found::Here;
            if good < at {
                (found[good], pages[good]) = (i, pages[at]);
            }
            good += 1;
        }
        found.truncate(good);
        self.images.load(hasher, wanted, states, inbox.as_ref());
    }

    /// A page has another content than was noted. Whether the right one may come yet: not while its
    /// VM arrives, nor if a source has sent the wrong one.
    fn forget(&self, digest: &Digest, place: Location) -> bool {
        if place.memory == KEPT {
            self.kept.forget(digest);
            return false;
        }
        let table = self.memories.read().get(&place.memory).and_then(|known| known.table.clone());
        if let Some(table) = table {
            table.forget(place.page..place.page + 1);
            return true;
        }
        let runs = || {
            let memories = self.memories.read();
            memories.get(&place.memory).is_none_or(|known| known.runs)
        };
        self.scanned.remove(digest, place) || (runs() && self.map.remove(digest, place))
    }

    /// Copies what lies at the locations, as few reads as they allow.
    fn copy(
        &self,
        reader: &mut StoreReader,
        arena: Option<&Arc<MemoryFile>>,
        kept: Option<&Arc<MemoryFile>>,
    ) {
        let StoreReader { locations, found, pages, has_prepared, .. } = reader;
        found.clear();
        *has_prepared = false;
        if pages.len() < locations.len() {
            pages.resize(locations.len(), [0; PAGE_SIZE]);
        }
        let memories = self.memories.read();
        let mut read = |stretch: Option<Stretch>, found: &mut Vec<usize>| {
            let Some(Stretch { start, pages: count }) = stretch else { return };
            let into = &mut pages[found.len() - count..found.len()];
            let first = start.page.into();
            let into = into.as_flattened_mut();
            let done = match start.memory {
                ARENA => arena.map(|arena| arena.read_present(first, into)),
                KEPT => kept.map(|kept| kept.read_present(first, into)),
                guest => memories.get(&guest).map(|known| {
                    *has_prepared |= known.is_ahead;
                    known.read(first, into)
                }),
            };
            if !matches!(done, Some(Ok(()))) {
                found.truncate(found.len() - count);
            }
        };
        let mut stretch: Option<Stretch> = None;
        for (i, location) in locations.iter().enumerate() {
            let Some(location) = *location else { continue };
            match &mut stretch {
                Some(open) if open.continues_with(location) => open.pages += 1,
                _ => {
                    read(stretch, found);
                    stretch = Some(Stretch { start: location, pages: 1 });
                }
            }
            found.push(i);
        }
        read(stretch, found);
    }
}

/// Fills the gaps in `locations` from this map.
fn locate_rest(map: &ContentMap, digests: &[Digest], locations: &mut [Option<Location>]) {
    if locations.iter().all(Option::is_some) || map.is_empty() {
        return;
    }
    let open = |location: &Option<Location>| location.is_none();
    let wanted: Vec<Digest> =
        digests.iter().zip(&*locations).filter(|(_, l)| open(l)).map(|(d, _)| *d).collect();
    let mut found = Vec::with_capacity(wanted.len());
    map.lookup_batch(&wanted, &mut found);
    for (location, found) in locations.iter_mut().filter(|l| open(l)).zip(found) {
        *location = found;
    }
}
