//! Digest of a whole guest memory, to compare source and target while the VM is paused.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use rackferry_dedup_index::{Digest, PageHasher, is_zero};

use super::{GuestMemory, MemoryError, PAGE_BYTES};

/// Pages hashed at a time.
const BATCH_PAGES: u64 = 256;
/// Threads that hash a guest's memory in verify mode.
pub(crate) const HASH_THREADS: usize = 2;

/// Keyed BLAKE3 over the digests of all 1 MiB batches. Equal for equal content, whether zeros are
/// written or holes.
pub type MemoryDigest = blake3::Hash;

impl GuestMemory {
    /// Hashes all memory with `threads` threads. Blocks; the guest must be stopped for a digest
    /// that means something.
    pub fn digest_all(&self, key: &[u8; 32], threads: usize) -> Result<MemoryDigest, MemoryError> {
        self.digest(0..self.pages(), key, threads)
    }

    /// As [`GuestMemory::digest_all`], of the pages of one RAM block.
    pub(crate) fn digest(
        &self,
        pages: Range<u64>,
        key: &[u8; 32],
        threads: usize,
    ) -> Result<MemoryDigest, MemoryError> {
        let of_zeros = blake3::keyed_hash(key, &vec![0; BATCH_PAGES as usize * PAGE_BYTES]);
        let digests = self.batches(pages.clone(), threads, |_, bytes| match bytes {
            Some(bytes) => blake3::keyed_hash(key, bytes),
            None => of_zeros,
        })?;
        let mut hasher = blake3::Hasher::new_keyed(key);
        hasher.update(&((pages.end - pages.start) * PAGE_BYTES as u64).to_le_bytes());
        for digest in digests {
            hasher.update(digest.as_bytes());
        }
        Ok(hasher.finalize())
    }

    /// One digest over the digests of the pages of these RAM blocks. `amend` may replace some: it
    /// gets the index of a block, the number of a page in that, and the digests from there on.
    /// Blocks.
    pub(crate) fn digest_by_page(
        &self,
        blocks: &[Range<u64>],
        hasher: &PageHasher,
        amend: impl Fn(usize, u64, &mut [Digest]) + Sync,
    ) -> Result<[u8; 32], MemoryError> {
        let zero = hasher.digest(&[0; PAGE_BYTES]);
        let mut all = blake3::Hasher::new();
        for (block, pages) in blocks.iter().enumerate() {
            let batches = self.batches(pages.clone(), HASH_THREADS, |first, bytes| {
                let mut digests = Vec::with_capacity(BATCH_PAGES as usize);
                match bytes {
                    Some(bytes) => {
                        let pages: Vec<_> = bytes.as_chunks::<PAGE_BYTES>().0.iter().collect();
                        hasher.digest_batch(&pages, &mut digests);
                    }
                    None => digests.resize(BATCH_PAGES as usize, zero),
                }
                amend(block, first - pages.start, &mut digests);
                hasher.digest_of_digests(&digests)
            })?;
            all.update(&hasher.digest_of_digests(&batches).0);
        }
        Ok(*all.finalize().as_bytes())
    }

    /// Whether these pages are all zero. Blocks.
    pub(crate) fn is_blank(&self, pages: Range<u64>) -> Result<bool, MemoryError> {
        let is_blank = |bytes: &[u8]| bytes.as_chunks().0.iter().all(is_zero);
        let batches = self.batches(pages, HASH_THREADS, |_, bytes| bytes.is_none_or(is_blank))?;
        Ok(batches.into_iter().all(|is_blank| is_blank))
    }

    /// What `each` makes of every batch, in their order. It gets the first page, and no bytes of a
    /// whole batch in which nothing is stored.
    fn batches<T: Send>(
        &self,
        pages: Range<u64>,
        threads: usize,
        each: impl Fn(u64, Option<&[u8]>) -> T + Sync,
    ) -> Result<Vec<T>, MemoryError> {
        let next = AtomicU64::new(pages.start);
        let worker = || {
            let mut made = Vec::new();
            let mut buffer = vec![0; BATCH_PAGES as usize * PAGE_BYTES];
            loop {
                let first = next.fetch_add(BATCH_PAGES, Ordering::Relaxed);
                if first >= pages.end {
                    return Ok(made);
                }
                let count = BATCH_PAGES.min(pages.end - first);
                if count == BATCH_PAGES && self.is_hole(first..first + count) {
                    made.push((first, each(first, None)));
                    continue;
                }
                let buffer = &mut buffer[..count as usize * PAGE_BYTES];
                self.read_pages(first, buffer)?;
                made.push((first, each(first, Some(buffer))));
            }
        };
        let parts: Result<Vec<_>, MemoryError> = thread::scope(|scope| {
            let workers: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(worker)).collect();
            workers.into_iter().map(|w| w.join().expect("hashing does not panic")).collect()
        });
        let mut made: Vec<_> = parts?.into_iter().flatten().collect();
        made.sort_unstable_by_key(|(first, _)| *first);
        Ok(made.into_iter().map(|(_, one)| one).collect())
    }
}
