//! Allocation of the arena's slots: their contents, leases and reuse. Pure: time is an argument.
//!
//! Slots are taken by CLOCK, the second-chance algorithm (F. J. Corbató, *A paging experiment with
//! the Multics system*, 1968): a hand goes round, spares what was used since it came by last, and
//! takes the first slot that was not. A leased slot is never taken. What was taken last from each
//! slot is remembered as gone: whoever expects it need not wait for it.
//!
//! Invariants, tried by the tests below:
//!
//! * a content that is found in a slot is the last that was put there;
//! * a slot keeps its content as long as a lease of it lasts;
//! * a lease ends once: by its reader's word, with its reader's connection, or by this host's
//!   clock.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use rackferry_dedup_index::{Digest, DigestBuildHasher, DomainId};

use crate::limits::LEASE;

/// Names a lease: the reader's connection, and the number of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LeaseId {
    /// Number of the connection, unique on this host.
    pub reader: u64,
    /// The reader's number.
    pub request: u64,
}

/// Where a content is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// In this slot.
    Slot(u32),
    /// It was here, and its slot has another now.
    Gone,
    /// It has not been here of late.
    Unknown,
}

#[derive(Debug, Default)]
struct Slot {
    digest: Option<Digest>,
    /// What was here before: its entry in `places` says that it is gone.
    before: Option<Digest>,
    /// Set when its content is asked for, cleared by the hand.
    used: AtomicBool,
    /// Only a source of this domain says that the content has that digest.
    unverified: Option<DomainId>,
    /// The session that has brought the content, unless another has put it here too.
    session: Option<u64>,
    leases: u32,
}

#[derive(Debug)]
struct Lease {
    slots: Vec<u32>,
    ends: Instant,
}

/// The arena's bookkeeping.
#[derive(Debug)]
pub(super) struct Book {
    /// Grows up to `capacity`.
    slots: Vec<Slot>,
    capacity: u32,
    places: HashMap<Digest, u32, DigestBuildHasher>,
    hand: u32,
    leases: HashMap<LeaseId, Lease>,
    /// In the order in which they end, as all last equally long. Those that ended earlier are still
    /// named.
    ends: VecDeque<(Instant, LeaseId)>,
    leased: u32,
}

impl Book {
    /// The book of an arena with so many empty slots, at least one.
    pub(super) fn new(capacity: u32) -> Self {
        Self {
            slots: Vec::new(),
            capacity: capacity.max(1),
            places: HashMap::default(),
            hand: 0,
            leases: HashMap::new(),
            ends: VecDeque::new(),
            leased: 0,
        }
    }

    /// Slots with a content.
    pub(super) fn filled(&self) -> u32 {
        self.slots.len() as u32
    }

    /// Slots that are leased.
    pub(super) fn leased(&self) -> u32 {
        self.leased
    }

    /// Where a content is; one that is asked for stays longer.
    pub(super) fn find(&self, digest: &Digest) -> Place {
        let Some(&at) = self.places.get(digest) else { return Place::Unknown };
        let slot = &self.slots[at as usize];
        if slot.digest != Some(*digest) {
            return Place::Gone;
        }
        slot.used.store(true, Ordering::Relaxed);
        Place::Slot(at)
    }

    /// The slot that a content is to be written to, which has it from now on; none if all are
    /// leased.
    pub(super) fn put(&mut self, digest: Digest) -> Option<u32> {
        let at = if self.filled() < self.capacity {
            self.slots.push(Slot::default());
            self.filled() - 1
        } else {
            self.next_free()?
        };
        let slot = &mut self.slots[at as usize];
        let gone = slot.digest.replace(digest);
        let forgotten = std::mem::replace(&mut slot.before, gone);
        slot.used = AtomicBool::new(true);
        slot.unverified = None;
        slot.session = None;
        if let Some(forgotten) = forgotten.filter(|digest| self.places.get(digest) == Some(&at)) {
            self.places.remove(&forgotten);
        }
        self.places.insert(digest, at);
        Some(at)
    }

    /// The content that was just put into a slot has yet to be verified, in this domain.
    pub(super) fn set_unverified(&mut self, slot: u32, domain: DomainId) {
        self.slots[slot as usize].unverified = Some(domain);
    }

    pub(super) fn unverified(&self, slot: u32) -> Option<DomainId> {
        self.slots[slot as usize].unverified
    }

    /// The content that was just put into a slot has come with this session.
    pub(super) fn set_session(&mut self, slot: u32, session: Option<u64>) {
        self.slots[slot as usize].session = session;
    }

    /// A content that is in this slot has come once more.
    pub(super) fn came_again(&mut self, slot: u32, session: Option<u64>) {
        let first = &mut self.slots[slot as usize].session;
        *first = first.filter(|first| Some(*first) == session);
    }

    /// Forgets the contents that only this session has brought. Returns their slots, ascending.
    pub(super) fn forget_session(&mut self, session: u64) -> Vec<u32> {
        let its = (0..).zip(&self.slots).filter(|(_, slot)| slot.session == Some(session));
        let its: Vec<(u32, Digest)> =
            its.filter_map(|(at, slot)| Some((at, slot.digest?))).collect();
        for (_, digest) in &its {
            self.forget(digest);
        }
        its.into_iter().map(|(at, _)| at).collect()
    }

    pub(super) fn is_full(&self) -> bool {
        self.filled() == self.capacity
    }

    fn next_free(&mut self) -> Option<u32> {
        if self.leased == self.capacity {
            // The hand would go round for each page of each request while a reader holds all.
            return None;
        }
        // The first round may only clear the marks.
        for _ in 0..2 * self.capacity {
            let at = self.hand;
            self.hand = (at + 1) % self.capacity;
            let slot = &mut self.slots[at as usize];
            if slot.leases == 0 && !std::mem::take(slot.used.get_mut()) {
                return Some(at);
            }
        }
        None
    }

    /// The content of a slot is not what it should be.
    pub(super) fn forget(&mut self, digest: &Digest) {
        if let Some(at) = self.places.remove(digest) {
            let slot = &mut self.slots[at as usize];
            if slot.digest == Some(*digest) {
                slot.digest = None;
                *slot.used.get_mut() = false;
            }
        }
    }

    /// Begins a lease of no slots yet. A reader that uses a number twice has ended the first lease
    /// by it.
    pub(super) fn lease(&mut self, id: LeaseId, now: Instant) {
        self.end(id);
        let ends = now + LEASE;
        self.leases.insert(id, Lease { slots: Vec::new(), ends });
        self.ends.push_back((ends, id));
    }

    /// Keeps a slot for as long as the lease lasts.
    pub(super) fn hold(&mut self, id: LeaseId, slot: u32) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.slots.push(slot);
        let slot = &mut self.slots[slot as usize];
        self.leased += u32::from(slot.leases == 0);
        slot.leases += 1;
    }

    /// Ends a lease; one that has ended already is no mistake.
    pub(super) fn end(&mut self, id: LeaseId) {
        let Some(lease) = self.leases.remove(&id) else { return };
        for at in lease.slots {
            let slot = &mut self.slots[at as usize];
            slot.leases -= 1;
            self.leased -= u32::from(slot.leases == 0);
        }
    }

    /// Ends all leases of a connection.
    pub(super) fn reader_gone(&mut self, reader: u64) {
        let its: Vec<_> = self.leases.keys().filter(|id| id.reader == reader).copied().collect();
        its.into_iter().for_each(|id| self.end(id));
    }

    /// Ends the leases whose time is over.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(&(ends, id)) = self.ends.front()
            && (ends <= now || !self.leases.contains_key(&id))
        {
            self.ends.pop_front();
            // The number may name a later lease by now.
            if self.leases.get(&id).is_some_and(|lease| lease.ends == ends) {
                self.end(id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
