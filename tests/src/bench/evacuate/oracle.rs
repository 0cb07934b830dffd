//! Lower bound of bytes on the core link, computed from the memory of paused VMs without code of
//! the product: plain BLAKE3 of every page, zstd over distinct ones.

use std::collections::HashSet;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

use anyhow::{Context, Result};
use rustix::process::Pid;
use serde::Serialize;

use crate::lab::ram::Ram;

const PAGE: usize = 4096;
/// Distinct pages compressed together: as generous as Rackferry's own frames.
const BATCH_PAGES: usize = 256;
const ZSTD_LEVEL: i32 = 1;
/// A reference carries 128 bits of digest at least.
const REFERENCE_BYTES: u64 = 16;
/// Batches that wait for the compressor.
const QUEUE: usize = 4;

/// What the memory of some VMs comes down to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Bound {
    pub pages: u64,
    /// How many of the pages have only zeros.
    pub zero_pages: u64,
    /// Different contents, zeros left out.
    pub distinct_pages: u64,
    /// Pages that are neither zero nor the first of their content.
    pub duplicate_pages: u64,
    /// The distinct contents, compressed.
    pub compressed_bytes: u64,
    /// The bound: compressed distinct contents and a reference for each duplicate. Pages that are
    /// sent again because the guest wrote to them come on top, so no real run reaches it.
    pub bytes: u64,
}

/// Reads the memory of paused QEMUs, `memory` bytes each, and computes the bound.
pub(super) fn bound(qemus: &[Pid], memory: u64) -> Result<Bound> {
    let (batches, queue) = sync_channel(QUEUE);
    thread::scope(|scope| {
        let compressor = scope.spawn(move || compressed(&queue));
        let mut scan = Scan { found: Bound::default(), seen: HashSet::new(), batch: Vec::new() };
        for pid in qemus {
            let memory = Ram::of(pid.as_raw_nonzero().get().cast_unsigned(), memory)?;
            memory.each_chunk(|chunk| {
                for page in chunk.as_chunks::<PAGE>().0 {
                    if let Some(batch) = scan.page(page) {
                        batches.send(batch).context("the compressor ended")?;
                    }
                }
                Ok(())
            })?;
        }
        let Scan { mut found, batch, .. } = scan;
        batches.send(batch).context("the compressor ended")?;
        drop(batches);
        let size = compressor.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        found.compressed_bytes = size;
        found.bytes = size + REFERENCE_BYTES * found.duplicate_pages;
        Ok(found)
    })
}

fn compressed(batches: &Receiver<Vec<u8>>) -> Result<u64> {
    let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
    let mut size = 0;
    for batch in batches {
        // Contents that do not shrink travel as they are.
        size += compressor.compress(&batch)?.len().min(batch.len()) as u64;
    }
    Ok(size)
}

/// A walk over pages.
struct Scan {
    found: Bound,
    seen: HashSet<[u8; 32]>,
    /// Distinct contents that wait until there are enough of them.
    batch: Vec<u8>,
}

impl Scan {
    /// Counts a page; a batch of distinct contents, if it completes one.
    fn page(&mut self, page: &[u8]) -> Option<Vec<u8>> {
        self.found.pages += 1;
        if page.iter().all(|&byte| byte == 0) {
            self.found.zero_pages += 1;
        } else if self.seen.insert(*blake3::hash(page).as_bytes()) {
            self.found.distinct_pages += 1;
            self.batch.extend_from_slice(page);
        } else {
            self.found.duplicate_pages += 1;
        }
        let full = self.batch.len() == BATCH_PAGES * PAGE;
        full.then(|| std::mem::replace(&mut self.batch, Vec::with_capacity(BATCH_PAGES * PAGE)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_content_once() {
        let mut scan = Scan { found: Bound::default(), seen: HashSet::new(), batch: Vec::new() };
        for byte in [0, 1, 2, 1, 0, 1] {
            assert!(scan.page(&[byte; PAGE]).is_none());
        }
        let found = scan.found;
        assert_eq!((found.pages, found.zero_pages), (6, 2));
        assert_eq!((found.distinct_pages, found.duplicate_pages), (2, 2));
        assert_eq!(scan.batch.len(), 2 * PAGE);
    }
}
