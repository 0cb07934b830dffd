//! Builds the batches that a source session sends.

use rackferry_dedup_index::{Digest, PAGE_SIZE, difference};
use rackferry_migrator_protocol::frame::Holder;

use super::batch::Batch;
use super::versions::Delta;
use crate::limits::SIMILAR_WORDS;
use crate::rack::Base;

/// The batch at hand, and what has become of the pages before.
#[derive(Default)]
pub struct BatchBuilder {
    /// What it has so far.
    pub batch: Batch,
    seq: u64,
    /// Batches that were sent, for their memory.
    sent: Vec<Batch>,
}

impl BatchBuilder {
    /// Adds a page of zeros.
    pub fn zero(&mut self, block: u16, page: u32) {
        self.batch.zero(block, page);
    }

    /// Adds a page, with its position in the buffer: by reference if another session has claimed
    /// its content, else as content, or as what differs from a similar `base`.
    pub fn page(
        &mut self,
        id: (u16, u32),
        (at, content): (usize, &[u8; PAGE_SIZE]),
        claim: Option<(Digest, Option<Holder>)>,
        base: Option<Base<'_>>,
        is_public: bool,
    ) {
        let at = at as u32;
        let digest = claim.map(|(digest, _)| digest);
        if let Some((digest, Some(holder))) = claim
            && self.batch.reference(id, at, (digest, holder))
        {
            return;
        }
        if let (Some(base), Some(digest)) = (base, digest)
            && let Some(change) = difference(content, base.content, SIMILAR_WORDS)
            && self.batch.change(id, (at, digest), (base.digest, base.holder), &change)
        {
            return;
        }
        self.batch.content(id, (at, digest), is_public);
    }

    /// Adds a page as a delta against what its `own` session has sent; false if it cannot be.
    pub fn delta(
        &mut self,
        id: (u16, u32),
        page: (u32, Digest),
        own: Holder,
        delta: &Delta,
    ) -> bool {
        let is_added = self.batch.change(id, page, (delta.base, own), &delta.change);
        self.batch.deltas += usize::from(is_added);
        is_added
    }

    /// The batch at hand; the next one begins.
    pub fn take(&mut self) -> Batch {
        self.seq += 1;
        let mut next = self.sent.pop().unwrap_or_default();
        next.clear(self.seq);
        std::mem::replace(&mut self.batch, next)
    }

    /// A batch was sent: its memory serves a later one.
    pub fn give_back(&mut self, batch: Batch) {
        self.sent.push(batch);
    }
}
