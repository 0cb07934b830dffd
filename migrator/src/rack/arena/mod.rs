//! Arena: copies of contents in memory of their own. No guest writes there, so a verified copy is
//! read without a hash.
//!
//! There are two of them. One has contents that were written into a QEMU's stream and lie in no
//! guest memory this host has mapped (ROMs, video memory, VMs whose memory belongs to QEMU): others
//! refer to them all the same. The other one has contents that rack neighbours have leased, to read
//! them by RDMA: the device that serves them hashes nothing, and guests write. So guest memory
//! itself is never on offer to devices, and nothing else that no host has asked for by its digest.

mod book;

use std::sync::Arc;
use std::time::Instant;

use parking_lot::{RwLock, RwLockReadGuard};
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE, PageHasher};

pub use book::LeaseId;
use book::{Book, Place};

use super::store::{ContentStore, Found, StoreReader};
use crate::memory::{MemoryError, MemoryFile, Preallocate};

/// The arena that neighbours read among the memories that contents lie in: those of guests are
/// numbered from 1.
pub(super) const ARENA: u32 = 0;
/// The one of contents that lie nowhere else.
pub(super) const KEPT: u32 = u32::MAX;

/// An arena of one host.
#[derive(Debug)]
pub(super) struct Arena {
    /// Its memory's name.
    name: &'static str,
    /// Slots it may have.
    capacity: u32,
    /// Made when it is first needed.
    open: RwLock<Option<Open>>,
}

#[derive(Debug)]
pub(super) struct Open {
    memory: Arc<MemoryFile>,
    book: Book,
}

/// What a lease has to say of one content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leased {
    /// It is in this slot, and stays there until the lease ends.
    Slot(u32),
    /// It is here, and the arena has no room for it.
    Full,
    /// It is being read from an image.
    Coming,
    /// It was here and has been overwritten.
    Gone,
    /// It has not come yet, if it comes at all.
    Unknown,
}

/// How full an arena is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ArenaUse {
    /// Slots it may have.
    pub slots: u32,
    /// The slots that have a content.
    pub filled: u32,
    /// The filled slots that are leased.
    pub leased: u32,
}

impl Arena {
    /// An arena of so many slots. Takes host memory only as it fills, unless a device has it
    /// registered.
    pub(super) fn new(name: &'static str, capacity: u32) -> Self {
        Self { name, capacity, open: RwLock::default() }
    }

    /// While this is held no slot gets another content.
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Option<Open>> {
        self.open.read()
    }

    /// Changes the arena, which is made if there is none yet.
    fn write<T>(
        &self,
        act: impl FnOnce(&mut Open) -> Result<T, MemoryError>,
    ) -> Result<T, MemoryError> {
        let mut open = self.open.write();
        if let Some(arena) = &mut *open {
            return act(arena);
        }
        let bytes = u64::from(self.capacity) * PAGE_SIZE as u64;
        let memory = MemoryFile::create(self.name, bytes, None)?;
        act(open.insert(Open { memory: memory.into(), book: Book::new(self.capacity) }))
    }

    /// Gives up a content whose slot has something else in it.
    pub(super) fn forget(&self, digest: &Digest) {
        self.book(|book| book.forget(digest));
    }

    /// Changes the book, if there is one.
    fn book(&self, act: impl FnOnce(&mut Book)) {
        let mut open = self.open.write();
        if let Some(open) = &mut *open {
            act(&mut open.book);
        }
    }
}

impl Open {
    /// The arena's memory.
    pub(super) fn memory(&self) -> &Arc<MemoryFile> {
        &self.memory
    }

    /// What is known of a content, and its slot if it is here.
    pub(super) fn find(&self, digest: &Digest) -> (Found, Option<u32>) {
        match self.book.find(digest) {
            Place::Slot(slot) => (Found::Here, Some(slot)),
            Place::Gone => (Found::Gone, None),
            Place::Unknown => (Found::Unknown, None),
        }
    }

    /// The domain in which the content of a slot has yet to be verified.
    pub(super) fn unverified(&self, slot: u32) -> Option<DomainId> {
        self.book.unverified(slot)
    }

    /// The slot of a verified content, which is written there if it is not yet; none if all slots
    /// are leased.
    fn put(
        &mut self,
        digest: Digest,
        content: &[u8; PAGE_SIZE],
    ) -> Result<Option<u32>, MemoryError> {
        if let Place::Slot(slot) = self.book.find(&digest) {
            return Ok(Some(slot));
        }
        let Some(slot) = self.book.put(digest) else { return Ok(None) };
        let written = self.memory.write_page(slot.into(), content);
        if written.is_err() {
            self.book.forget(&digest);
        }
        written.map(|()| Some(slot))
    }

    /// Like [`Self::put`] for many contents, with one write for each run of slots.
    fn put_all(
        &mut self,
        digests: &[Digest],
        contents: &[[u8; PAGE_SIZE]],
        session: Option<u64>,
        unverified: Option<DomainId>,
    ) -> Result<(), MemoryError> {
        let was_full = self.book.is_full();
        let mut new = Vec::with_capacity(contents.len());
        for (at, digest) in digests.iter().enumerate().take(contents.len()) {
            if let Place::Slot(slot) = self.book.find(digest) {
                self.book.came_again(slot, session);
            } else if let Some(slot) = self.book.put(*digest) {
                self.book.set_session(slot, session);
                new.push((at, slot));
            }
        }
        if let Some(domain) = unverified {
            new.iter().for_each(|(_, slot)| self.book.set_unverified(*slot, domain));
        }
        let mut runs = new.chunk_by(|&(at, slot), next| (at + 1, slot + 1) == *next);
        let written = runs.try_for_each(|run| {
            let (at, slot) = run[0];
            self.memory.write_pages(slot.into(), &contents[at..at + run.len()])
        });
        if written.is_err() {
            new.iter().for_each(|(at, _)| self.book.forget(&digests[*at]));
        } else if !was_full && self.book.is_full() {
            // All slots take memory by now, and a mapping is written faster than a file.
            return self.memory.preallocate(Preallocate::Populate);
        }
        written
    }
}

impl ContentStore {
    /// Keeps copies of verified contents that lie in none of the memories, for a while.
    pub fn keep(
        &self,
        digests: &[Digest],
        contents: &[[u8; PAGE_SIZE]],
    ) -> Result<(), MemoryError> {
        self.kept.write(|kept| kept.put_all(digests, contents, None, None))
    }

    /// Like [`Self::keep`], for contents that a session has brought. With `unverified`, only their
    /// source in that domain has named their digests. Most are never used, so they are hashed when
    /// they are read, like those in a guest's memory.
    pub fn keep_brought(
        &self,
        session: u64,
        unverified: Option<DomainId>,
        digests: &[Digest],
        contents: &[[u8; PAGE_SIZE]],
    ) -> Result<(), MemoryError> {
        self.kept.write(|kept| kept.put_all(digests, contents, Some(session), unverified))
    }

    /// Gives up the copies that only this session has brought, and their memory. Blocks.
    pub fn drop_brought(&self, session: u64) -> Result<(), MemoryError> {
        let mut open = self.kept.open.write();
        let Some(kept) = &mut *open else { return Ok(()) };
        let slots = kept.book.forget_session(session);
        slots.chunk_by(|one, next| one + 1 == *next).try_for_each(|run| {
            let start = u64::from(run[0]) * PAGE_SIZE as u64;
            kept.memory.discard(start..start + (run.len() * PAGE_SIZE) as u64)
        })
    }

    /// The arena's memory, for a device that serves reads of it.
    pub fn arena_memory(&self) -> Result<Arc<MemoryFile>, MemoryError> {
        self.arena.write(|arena| Ok(arena.memory.clone()))
    }

    /// How full the arena is.
    pub fn arena_use(&self) -> ArenaUse {
        let open = self.arena.read();
        let book = open.as_ref().map(|open| &open.book);
        ArenaUse {
            slots: self.arena.capacity,
            filled: book.map_or(0, Book::filled),
            leased: book.map_or(0, Book::leased),
        }
    }

    /// Keeps contents in slots of the arena until the lease ends, or
    /// [`LEASE`](crate::limits::LEASE) is over; appends what becomes of each. A content that is not
    /// in the arena yet is copied there, and verified.
    ///
    /// # Errors
    /// The host is out of memory: nothing is leased.
    pub fn lease(
        &self,
        hasher: &PageHasher,
        id: LeaseId,
        wanted: &[Digest],
        reader: &mut StoreReader,
        out: &mut Vec<Leased>,
    ) -> Result<(), MemoryError> {
        let now = Instant::now();
        let start = out.len();
        self.arena.write(|arena| {
            arena.book.expire(now);
            arena.book.lease(id, now);
            out.extend(wanted.iter().map(|digest| match arena.book.find(digest) {
                Place::Slot(slot) => {
                    arena.book.hold(id, slot);
                    Leased::Slot(slot)
                }
                _ => Leased::Unknown,
            }));
            Ok(())
        })?;
        let answers = &mut out[start..];
        let is_missing = |i: &usize| answers[*i] == Leased::Unknown;
        let missing: Vec<usize> = (0..wanted.len()).filter(is_missing).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let digests: Vec<Digest> = missing.iter().map(|i| wanted[*i]).collect();
        self.read(hasher, &digests, reader);
        for (i, state) in missing.iter().zip(reader.states()) {
            match state {
                Found::Gone => answers[*i] = Leased::Gone,
                Found::Coming => answers[*i] = Leased::Coming,
                Found::Here | Found::Unknown => {}
            }
        }
        self.arena.write(|arena| {
            for (found, content) in reader.found().iter().zip(reader.pages()) {
                let slot = arena.put(digests[*found], content)?;
                // At once: the next one must not take its slot.
                slot.iter().for_each(|slot| arena.book.hold(id, *slot));
                answers[missing[*found]] = slot.map_or(Leased::Full, Leased::Slot);
            }
            Ok(())
        })
    }

    /// A reader is done with a lease. `mismatches` are contents that it did not find in their
    /// slots: what is damaged is not handed out again. Returns how many are.
    pub fn lease_ended(&self, hasher: &PageHasher, id: LeaseId, mismatches: &[Digest]) -> usize {
        let damaged = self.damaged(hasher, mismatches);
        self.arena.book(|book| {
            damaged.iter().for_each(|digest| book.forget(digest));
            book.end(id);
        });
        damaged.len()
    }

    /// Those of the contents whose slot has something else in it.
    fn damaged(&self, hasher: &PageHasher, suspects: &[Digest]) -> Vec<Digest> {
        if suspects.is_empty() {
            return Vec::new();
        }
        // A slot does not record its domain.
        let mut domains = self.domains();
        domains.insert(DomainId::SITE);
        let open = self.arena.read();
        let Some(arena) = &*open else { return Vec::new() };
        let is_damaged = |digest: &&Digest| {
            let Place::Slot(slot) = arena.book.find(digest) else { return false };
            let mut page = [0; PAGE_SIZE];
            let read = arena.memory.read_present(slot.into(), &mut page);
            read.is_err() || !domains.iter().any(|domain| hasher.matches(*domain, &page, **digest))
        };
        suspects.iter().filter(is_damaged).copied().collect()
    }

    /// A reader's connection has ended, and all its leases with it.
    pub fn reader_gone(&self, reader: u64) {
        self.arena.book(|book| book.reader_gone(reader));
    }
}

#[cfg(test)]
mod tests;
