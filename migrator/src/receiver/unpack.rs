//! Decompresses and verifies the contents of a batch.

use rackferry_dedup_index::{Digest, PAGE_SIZE, PageHasher};
use rackferry_migrator_protocol::frame::BatchView;

use super::apply::ReceiveError;
use crate::compress::decompress;
use crate::stats::{Counters, CpuMoment, lap};

/// What is made of a batch before its pages are placed; its memory is reused for later ones.
#[derive(Debug, Default)]
pub struct Contents {
    /// What was compressed.
    pages: Vec<u8>,
    digests: Vec<Digest>,
    is_unpacked: bool,
}

impl Contents {
    /// Forgets what it has.
    pub fn clear(&mut self) {
        self.pages.clear();
        self.digests.clear();
        self.is_unpacked = false;
    }

    /// Decompresses the batch, and hashes its pages if they are whole; does nothing if that has
    /// been done.
    pub fn unpack(
        &mut self,
        view: &BatchView<'_>,
        hasher: &PageHasher,
        counters: &Counters,
    ) -> Result<(), ReceiveError> {
        if self.is_unpacked {
            return Ok(());
        }
        if view.zstd {
            let start = CpuMoment::now();
            decompress(view.data, view.raw_pages + view.similar_pages, &mut self.pages)?;
            lap(&counters.zstd_ns, start);
        }
        if let Some(digests) = view.raw_digests() {
            self.digests.extend(digests);
        } else if view.deltas == 0 {
            self.verify(view, hasher, counters)?;
        }
        self.is_unpacked = true;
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
        let data = if view.zstd { &self.pages } else { view.data };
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
        self.pages.as_chunks_mut().0
    }

    /// The pages that came as content, what differs in similar ones, and the digests of the former;
    /// none without dedup.
    pub fn split<'a>(
        &'a self,
        view: &BatchView<'a>,
    ) -> (&'a [[u8; PAGE_SIZE]], &'a [[u8; PAGE_SIZE]], &'a [Digest]) {
        let data = if view.zstd { &self.pages } else { view.data };
        let (pages, changes) = data.as_chunks().0.split_at(view.raw_pages);
        (pages, changes, &self.digests)
    }
}
