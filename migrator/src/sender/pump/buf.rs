//! Buffers for QEMU's stream.

use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::stream::MAX_LOOKAHEAD;

use crate::limits::{READ_BYTES, SOURCE_BUFFERS};

/// Buffers that are not in use, kept for the next read.
#[derive(Debug, Default)]
pub struct BufPool {
    free: Mutex<Vec<Vec<u8>>>,
}

/// A buffer of QEMU's stream; its memory goes back to the pool when the last user drops it.
#[derive(Debug)]
pub struct PageBuf {
    pub(super) bytes: Vec<u8>,
    pool: Arc<BufPool>,
}

impl BufPool {
    /// A buffer that begins with `carry`, what the last one left over.
    pub(super) fn take(self: &Arc<Self>, carry: &[u8]) -> PageBuf {
        let mut free = self.free.lock();
        let mut bytes =
            free.pop().unwrap_or_else(|| Vec::with_capacity(READ_BYTES + MAX_LOOKAHEAD));
        bytes.extend_from_slice(carry);
        PageBuf { bytes, pool: self.clone() }
    }
}

impl Drop for PageBuf {
    fn drop(&mut self) {
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        let mut free = self.pool.free.lock();
        if free.len() < SOURCE_BUFFERS {
            free.push(bytes);
        }
    }
}

impl PageBuf {
    /// The page at `at`.
    pub fn page(&self, at: usize) -> &[u8; PAGE_SIZE] {
        self.bytes[at..at + PAGE_SIZE].try_into().expect("PAGE_SIZE bytes were sliced")
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}
