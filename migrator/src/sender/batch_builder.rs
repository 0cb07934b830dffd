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
    batch: Batch,
    /// Kept apart: near the pause, one open reference has all bases of its batch supplied.
    deltas: Batch,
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
        let is_added = self.deltas.change(id, page, (delta.base, own), &delta.change);
        self.deltas.deltas += usize::from(is_added);
        is_added
    }

    pub fn is_full(&self) -> bool {
        self.batch.is_full() || self.deltas.is_full()
    }

    /// The next batch with pages. Deltas go first, as references may name their results.
    pub fn take(&mut self) -> Option<Batch> {
        let batch = [&mut self.deltas, &mut self.batch].into_iter().find(|it| !it.is_empty())?;
        batch.seq = self.seq;
        self.seq += 1;
        let mut next = self.sent.pop().unwrap_or_default();
        next.clear();
        Some(std::mem::replace(batch, next))
    }

    /// A batch was sent: its memory serves a later one.
    pub fn give_back(&mut self, batch: Batch) {
        self.sent.push(batch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deltas_share_no_batch_with_references() {
        let (digest, holder) = (Digest::default(), Holder { host: 1, session: 1 });
        let delta = Delta { base: digest, change: [0; PAGE_SIZE] };
        let mut builder = BatchBuilder::default();
        builder.page((0, 0), (0, &[1; PAGE_SIZE]), Some((digest, Some(holder))), None, false);
        assert!(builder.delta((0, 1), (0, digest), holder, &delta));
        let taken = [(); 3].map(|()| builder.take().map(|it| (it.seq, it.deltas, it.references())));
        assert_eq!(taken, [Some((0, 1, 0)), Some((1, 0, 1)), None]);
    }
}
