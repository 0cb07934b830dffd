//! Decompresses and verifies the contents of a batch.

use rackferry_dedup_index::{Digest, PAGE_SIZE, PageHasher};
use rackferry_migrator_protocol::frame::BatchView;

use super::apply::ReceiveError;
use crate::compress::{FRAME_BYTES, StreamUnpacker, unpack};
use crate::stats::{Counters, CpuMoment, lap};

/// What is made of a batch before its pages are placed; its memory is reused for later ones.
#[derive(Debug, Default)]
pub struct Contents {
    /// Room for the pages of any batch, once a compressed one has come.
    room: Vec<u8>,
    /// The bytes of it that were compressed.
    length: usize,
    digests: Vec<Digest>,
    /// What has come of unpacking ahead of the session.
    prepared: Option<Result<(), ReceiveError>>,
}

impl Contents {
    /// Forgets what it has.
    pub fn clear(&mut self) {
        self.length = 0;
        self.digests.clear();
        self.prepared = None;
    }

    /// Does the work of [`Self::unpack`] ahead of it. `stream` is the one that the batch names.
    pub(crate) fn prepare(
        &mut self,
        view: &BatchView<'_>,
        stream: Option<&mut StreamUnpacker>,
        hasher: &PageHasher,
        counters: &Counters,
    ) {
        self.prepared = Some(self.fill(view, stream, hasher, counters));
    }

    /// Decompresses the batch, and hashes its pages if they are whole, unless that has been done
    /// ahead. It is called once for a batch.
    pub fn unpack(
        &mut self,
        view: &BatchView<'_>,
        hasher: &PageHasher,
        counters: &Counters,
    ) -> Result<(), ReceiveError> {
        self.prepared.take().unwrap_or_else(|| self.fill(view, None, hasher, counters))
    }

    fn fill(
        &mut self,
        view: &BatchView<'_>,
        stream: Option<&mut StreamUnpacker>,
        hasher: &PageHasher,
        counters: &Counters,
    ) -> Result<(), ReceiveError> {
        self.clear();
        if view.is_packed() {
            let start = CpuMoment::now();
            if self.room.is_empty() {
                self.room = vec![0; FRAME_BYTES];
            }
            self.length = (view.raw_pages + view.similar_pages) * PAGE_SIZE;
            unpack(view, stream, &mut self.room[..self.length])?;
            lap(&counters.zstd_ns, start);
        }
        if let Some(digests) = view.raw_digests() {
            self.digests.extend(digests);
        } else if view.deltas == 0 {
            self.verify(view, hasher, counters)?;
        }
        Ok(())
    }

    /// Hashes the pages that came as content, and compares the digest of their digests.
    pub fn verify(
        &mut self,
        view: &BatchView<'_>,
        hasher: &PageHasher,
        counters: &Counters,
    ) -> Result<(), ReceiveError> {
        let Some(root) = view.root else { return Ok(()) };
        let start = CpuMoment::now();
        let data = if view.is_packed() { &self.room[..self.length] } else { view.data };
        let pages: Vec<&[u8; PAGE_SIZE]> = data.as_chunks().0[..view.raw_pages].iter().collect();
        self.digests.clear();
        hasher.digest_batch(&pages, &mut self.digests);
        hasher.rename(view.domain, &mut self.digests, |at, _| view.is_public(at));
        let ours = hasher.digest_of_digests(&self.digests);
        lap(&counters.hash_ns, start);
        if ours == root { Ok(()) } else { Err(ReceiveError::Digest { seq: view.seq }) }
    }

    /// What was compressed, for deltas to be made whole.
    pub fn pages_mut(&mut self) -> &mut [[u8; PAGE_SIZE]] {
        self.room[..self.length].as_chunks_mut().0
    }

    /// The pages that came as content, what differs in similar ones, and the digests of the former;
    /// none without dedup.
    pub fn split<'a>(
        &'a self,
        view: &BatchView<'a>,
    ) -> (&'a [[u8; PAGE_SIZE]], &'a [[u8; PAGE_SIZE]], &'a [Digest]) {
        let data = if view.is_packed() { &self.room[..self.length] } else { view.data };
        let (pages, changes) = data.as_chunks().0.split_at(view.raw_pages);
        (pages, changes, &self.digests)
    }
}
