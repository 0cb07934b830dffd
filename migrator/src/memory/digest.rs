//! Digest of a whole guest memory, to compare source and target while the VM is paused.

use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use super::{GuestMemory, MemoryError, PAGE_BYTES};

/// Pages hashed at a time.
const BATCH_PAGES: u64 = 256;

/// Keyed BLAKE3 over the digests of all 1 MiB batches. Equal for equal content, whether zeros are
/// written or holes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct MemoryDigest([u8; 32]);

impl MemoryDigest {
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for MemoryDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        blake3::Hash::from_bytes(self.0).to_hex().fmt(f)
    }
}

impl fmt::Debug for MemoryDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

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
        let count = pages.end - pages.start;
        let batches = count.div_ceil(BATCH_PAGES) as usize;
        let new_buffer = || vec![0; BATCH_PAGES as usize * PAGE_BYTES];
        let of_zeros = blake3::keyed_hash(key, &new_buffer());
        let next = AtomicUsize::new(0);
        let worker = || {
            let mut digests = Vec::new();
            let mut buffer = new_buffer();
            loop {
                let batch = next.fetch_add(1, Ordering::Relaxed);
                if batch >= batches {
                    return Ok(digests);
                }
                let first = pages.start + batch as u64 * BATCH_PAGES;
                let count = BATCH_PAGES.min(pages.end - first);
                if count == BATCH_PAGES && self.is_hole(first..first + count) {
                    digests.push((batch, of_zeros));
                    continue;
                }
                let buffer = &mut buffer[..count as usize * PAGE_BYTES];
                self.read_pages(first, buffer)?;
                digests.push((batch, blake3::keyed_hash(key, buffer)));
            }
        };
        let parts: Result<Vec<_>, MemoryError> = thread::scope(|scope| {
            let workers: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(worker)).collect();
            workers.into_iter().map(|w| w.join().expect("hashing does not panic")).collect()
        });
        let mut digests: Vec<_> = parts?.into_iter().flatten().collect();
        digests.sort_unstable_by_key(|(batch, _)| *batch);
        let mut hasher = blake3::Hasher::new_keyed(key);
        hasher.update(&(count * PAGE_BYTES as u64).to_le_bytes());
        digests.iter().for_each(|(_, digest)| {
            hasher.update(digest.as_bytes());
        });
        Ok(MemoryDigest(*hasher.finalize().as_bytes()))
    }
}
