//! Guest memory that a preparation has sent ahead, as its target holds it and as its source
//! remembers it (decision 180).

use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE};
use rackferry_migrator_protocol::frame::Holder;
use tokio::runtime::Handle;

use super::{PageDigests, PendingClaims, Rack, SCANNED, Scope, Table};
use crate::memory::{GuestMemory, MemoryError};
use crate::receiver::Placed;

/// The rack knows the contents of a memory's first round, and of its latest ones: so many in all.
const KNOWN_ROUNDS: usize = 8;

/// A memory shrinks by so many pages at a time, so that no search waits long for its table.
const SHRUNK_PAGES: u32 = 512;

/// A copy of a VM's memory on its planned target. It is content like any other of this host, and
/// is verified when it is used. Dropping it frees it.
pub struct PreparedMemory {
    rack: Arc<Rack>,
    pub(crate) placed: Placed,
    pub(crate) table: Arc<Table>,
    /// The rounds under whose numbers the rack knows its contents.
    rounds: Mutex<Vec<u64>>,
}

impl std::fmt::Debug for PreparedMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PreparedMemory").field("pages", &self.pages()).finish_non_exhaustive()
    }
}

impl PreparedMemory {
    /// An empty one, whose contents only sessions of this domain find.
    pub fn new(rack: Arc<Rack>, domain: DomainId, pages: u32) -> Result<Self, MemoryError> {
        let bytes = u64::from(pages) * PAGE_SIZE as u64;
        let memory = Arc::new(GuestMemory::create("rackferry.prepared", bytes, None)?);
        let table = Table::new(PageDigests::new(pages));
        let id = rack.store.add_prepared(memory.clone(), domain, &table);
        Ok(Self { rack, placed: Placed { memory, id }, table, rounds: Mutex::default() })
    }

    /// What a memory of so many pages takes besides its contents, at most.
    pub fn table_bytes(pages: u32) -> u64 {
        u64::from(pages) * PageDigests::PAGE_BYTES
    }

    /// The pages of the guest's memory, empty ones included.
    pub fn pages(&self) -> u32 {
        self.placed.memory.pages() as u32
    }

    /// The bytes of its contents.
    pub fn bytes(&self) -> u64 {
        u64::from(self.table.read().filled()) * PAGE_SIZE as u64
    }

    /// Gives up its last pages until it has at most so many bytes. Blocks.
    pub fn shrink_to(&self, bytes: u64) -> Result<(), MemoryError> {
        let mut end = self.pages();
        while end > 0 && self.bytes() > bytes {
            let start = end.saturating_sub(SHRUNK_PAGES);
            self.rack.store.discard(self.placed.id, start..end)?;
            end = start;
        }
        Ok(())
    }

    /// The round with this number brings contents, and tells the rack of them.
    pub(crate) fn begins(&self, round: u64) {
        self.rack.store.prepared.add(self.placed.id, &self.table);
        let mut rounds = self.rounds.lock();
        rounds.push(round);
        if rounds.len() > KNOWN_ROUNDS {
            self.revoke(vec![rounds.remove(1)]);
        }
    }

    fn revoke(&self, rounds: Vec<u64>) {
        // Without a runtime the agent is ending, and the rack forgets it.
        if let Ok(runtime) = Handle::try_current() {
            let rack = self.rack.clone();
            runtime.spawn_blocking(move || rounds.into_iter().for_each(|it| rack.revoke(it)));
        }
    }
}

impl Drop for PreparedMemory {
    fn drop(&mut self) {
        self.rack.store.close_memory(self.placed.id);
        let rounds = std::mem::take(self.rounds.get_mut());
        self.revoke(rounds);
    }
}

impl Rack {
    /// Like [`Self::claim`], but contents that were sent ahead to the claimant's host are held by
    /// that. They cost neither a claim nor a question.
    pub(crate) async fn claim_unsent(
        &self,
        scope: Scope,
        crossing: u64,
        claimant: Holder,
        digests: &[Digest],
    ) -> PendingClaims {
        let Some(sent) = self.ahead.locate(|host| host == claimant.host, digests) else {
            return self.claim(scope, crossing, claimant, digests).await;
        };
        let unsent = Vec::from_iter((0..digests.len()).filter(|at| sent[*at].is_none()));
        let rest = Vec::from_iter(unsent.iter().map(|at| digests[*at]));
        let mut claims = self.claim(scope, crossing, claimant, &rest).await;
        let mut answers = vec![Some(Holder { session: SCANNED, ..claimant }); digests.len()];
        unsent.iter().zip(&claims.answers).for_each(|(at, answer)| answers[*at] = *answer);
        for (positions, _) in &mut claims.remote {
            positions.iter_mut().for_each(|at| *at = unsent[*at as usize] as u32);
        }
        PendingClaims { answers, ..claims }
    }

    /// This host could not resolve these references. If it has given up what was sent ahead, it is
    /// soon asked again about each content.
    pub(crate) fn missed_ahead(&self, host: u32, lost: &[(Digest, Holder)]) {
        let lost = lost.iter().filter(|(_, holder)| *holder == Holder { host, session: SCANNED });
        self.ahead.missed(host, &Vec::from_iter(lost.map(|(digest, _)| *digest)));
    }
}
