//! Contents that this rack already has, for arriving VMs: contents found by scans of running
//! guests, and those of VMs that arrive. Stored like claims, by token over the rack's shards, under
//! a crossing of its own.

use std::sync::Arc;

use rackferry_dedup_index::{Digest, PresentIndex, SketchBuilder, SketchKey, threshold_bits};
use rackferry_migrator_protocol::frame::Holder;
use rackferry_model::session::{self, MEMORY, SCANNED};

use super::{Rack, Scope};

/// The crossing under which hosts claim what they have for their own rack. Coordinators count
/// theirs from 1.
pub const PRESENT: u64 = u64::MAX;

/// The crossing for blocks of disks that are on their way to the rack.
pub const ARRIVING: u64 = u64::MAX - 1;

/// The epoch of sketches: all agents of a site have the same.
const SKETCH_EPOCH: u32 = 0;

impl Rack {
    /// With room for what scans find: `index_bytes` for this host's shard of what the rack has,
    /// `map_bytes` for where its own contents lie.
    #[must_use]
    pub fn with_scans(self, index_bytes: usize, map_bytes: usize) -> Self {
        let present = PresentIndex::with_ceiling(index_bytes);
        Self { present, store: self.store.with_scans(map_bytes), ..self }
    }

    /// An empty sketch for the contents of a memory of so many pages.
    pub fn sketch(&self, pages: u64) -> SketchBuilder {
        SketchBuilder::new(SketchKey::new(&self.key, SKETCH_EPOCH), threshold_bits(pages))
    }

    /// Tells the rack that this host has contents, in the memory of this number. Waits for the
    /// shards, not beyond a claim's deadline.
    pub async fn announce(&self, memory: u32, digests: &[Digest]) {
        if !self.is_alone() {
            let holder = Holder { host: self.own_host, session: self.scanned(memory) };
            self.claim(Scope::Rack, PRESENT, holder, digests).await.finish().await;
        }
    }

    /// Tells the rack that a memory is gone, and with it what was announced of it. Reads this
    /// host's whole shard.
    pub fn withdraw(&self, memory: u32) {
        self.revoke(self.scanned(memory));
    }

    /// Shards keep what each memory has apart, so that all of it can be undone.
    fn scanned(&self, memory: u32) -> u64 {
        session::of_memory(self.own_host, memory)
    }

    /// Which hosts of this rack have contents that `session` is about to bring to this host; none:
    /// it has to bring them, and the rack knows from now on that it will. Waits for the shards, not
    /// beyond a claim's deadline.
    ///
    /// The answer is a hint: contents are verified when they are used. `index` is [`PRESENT`] or
    /// [`ARRIVING`].
    pub async fn whereabouts(
        self: &Arc<Self>,
        index: u64,
        session: u64,
        digests: &[Digest],
    ) -> Vec<Option<Holder>> {
        if self.is_barred(session) {
            return vec![None; digests.len()];
        }
        self.holders(index, session, digests, &self.store.knows(digests)).await
    }

    /// Like [`Self::whereabouts`], for a session that is not barred, if this host has just the
    /// `known` ones.
    pub(crate) async fn holders(
        self: &Arc<Self>,
        index: u64,
        session: u64,
        digests: &[Digest],
        known: &[bool],
    ) -> Vec<Option<Holder>> {
        let here = Holder { host: self.own_host, session: SCANNED };
        let mut holders: Vec<Option<Holder>> = known.iter().map(|k| k.then_some(here)).collect();
        let open = |holder: &Option<Holder>| holder.is_none();
        let asked: Vec<Digest> =
            digests.iter().zip(&holders).filter(|(_, h)| open(h)).map(|(d, _)| *d).collect();
        if asked.is_empty() {
            return holders;
        }
        let own = Holder { host: self.own_host, session };
        let claims = self.claim(Scope::Rack, index, own, &asked).await;
        let (claims, stored) = tokio::join!(claims.finish(), self.in_images(&asked));
        for ((holder, claim), stored) in
            holders.iter_mut().filter(|h| open(h)).zip(claims).zip(stored)
        {
            // What this host was said to have, and has not.
            let is_scanned =
                |claim: &Holder| claim.session == SCANNED || claim.session & MEMORY != 0;
            let is_stale = |claim: &Holder| claim.host == self.own_host && is_scanned(claim);
            // A source knows the pages that it has sent, so it asks only about lost ones again.
            let is_lost = |claim: &Holder| index == PRESENT && *claim == own;
            *holder = stored.or(claim.filter(|claim| !is_stale(claim) && !is_lost(claim)));
        }
        holders
    }

    /// Neighbours do not have what they were said to have, or to be about to have.
    pub fn gone(&self, contents: &[(Digest, Holder)]) {
        if !contents.is_empty() {
            self.forget(Scope::Rack, PRESENT, contents);
        }
    }
}
