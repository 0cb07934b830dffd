//! The layout of a piece: a checksum, then instructions that write its bytes.

use std::ops::Range;

use super::PIECE_BYTES;
use crate::frame::{FrameError, Put, Reader};
use crate::stream::wire::{RAM_CONTINUE, RAM_PAGE, RAM_ZERO};
use crate::stream::{PAGE_SIZE, PageId};

/// No layout is longer: at worst, 10 bytes take 14.
pub const LAYOUT_BYTES: usize = 2 * PIECE_BYTES;

/// A length, and so many bytes.
const BYTES: u8 = 0;
/// Block and number of the next page. Without it, pages follow each other.
const SEEK: u8 = 1;
/// The content of a page.
const CONTENT: u8 = 2;
/// QEMU's record of a page: its header and its content.
const PAGE_RECORD: u8 = 3;
/// QEMU's record of a page of zeros.
const ZERO_RECORD: u8 = 4;

/// Between two records lie at most the ends of sections, and a record that names its block.
const GAP: usize = 320;
const FIRST: PageId = PageId { block: 0, page: 0 };

fn header(id: PageId, flag: u64) -> [u8; 8] {
    ((u64::from(id.page) * PAGE_SIZE as u64) | flag | RAM_CONTINUE).to_be_bytes()
}

fn zero_record(id: PageId) -> [u8; 9] {
    let mut record = [0; 9];
    record[..8].copy_from_slice(&header(id, RAM_ZERO));
    record
}

fn after(id: PageId) -> PageId {
    PageId { page: id.page.wrapping_add(1), ..id }
}

/// Writes the layout of a range of bytes. It ignores suggestions that do not fit them.
pub(super) struct Writer<'a> {
    bytes: &'a [u8],
    /// The layout has all bytes before this.
    done: usize,
    /// No record begins before this.
    passed: usize,
    next: PageId,
    out: &'a mut Vec<u8>,
}

impl<'a> Writer<'a> {
    pub fn new(bytes: &'a [u8], range: Range<usize>, checksum: u64, out: &'a mut Vec<u8>) -> Self {
        out.clear();
        out.put_u64(checksum);
        Self { bytes: &bytes[..range.end], done: range.start, passed: 0, next: FIRST, out }
    }

    /// True if the content at `at` is left out.
    pub fn page(&mut self, id: PageId, at: usize) -> bool {
        if at < self.done || at + PAGE_SIZE > self.bytes.len() {
            return false;
        }
        if self.bytes[self.done..at].ends_with(&header(id, RAM_PAGE)) {
            self.replace(at - 8..at + PAGE_SIZE, id, PAGE_RECORD);
        } else {
            self.replace(at..at + PAGE_SIZE, id, CONTENT);
        }
        true
    }

    pub fn zero(&mut self, id: PageId) {
        let record = zero_record(id);
        let from = self.done.max(self.passed);
        let mut near = self.bytes[from..].windows(record.len()).take(GAP);
        if let Some(at) = near.position(|bytes| bytes == record) {
            self.replace(from + at..from + at + record.len(), id, ZERO_RECORD);
        }
    }

    pub fn pass(&mut self, end: usize) {
        self.passed = end.min(self.bytes.len());
    }

    pub fn finish(mut self) {
        self.copy_until(self.bytes.len());
    }

    fn replace(&mut self, range: Range<usize>, id: PageId, instruction: u8) {
        self.copy_until(range.start);
        if id != self.next {
            self.out.put_u8(SEEK);
            self.out.put_u16(id.block);
            self.out.put_u32(id.page);
        }
        self.out.put_u8(instruction);
        (self.done, self.next) = (range.end, after(id));
    }

    fn copy_until(&mut self, end: usize) {
        if end > self.done {
            self.out.put_u8(BYTES);
            self.out.put_u32((end - self.done) as u32);
            self.out.extend_from_slice(&self.bytes[self.done..end]);
        }
    }
}

/// Overwrites a buffer from its start. Holes keep what it had: zeroing them would cost as much as
/// filling them.
struct Overwriter<'a> {
    bytes: &'a mut Vec<u8>,
    end: usize,
}

impl Overwriter<'_> {
    fn skip(&mut self, len: usize) -> &mut [u8] {
        self.end += len;
        while self.bytes.len() < self.end {
            self.bytes.extend_from_slice(&[0; PAGE_SIZE]);
        }
        &mut self.bytes[self.end - len..self.end]
    }

    fn put(&mut self, bytes: &[u8]) {
        self.skip(bytes.len()).copy_from_slice(bytes);
    }
}

/// Makes `bytes` those of a piece, and calls `hole` for each page that is left out. Returns the
/// checksum.
pub(super) fn read(
    layout: &[u8],
    bytes: &mut Vec<u8>,
    mut hole: impl FnMut(PageId, usize),
) -> Result<u64, FrameError> {
    let mut reader = Reader::new(layout);
    let checksum = reader.u64()?;
    let mut out = Overwriter { bytes, end: 0 };
    let mut next = FIRST;
    while !reader.is_empty() {
        match reader.u8()? {
            BYTES => {
                let len = reader.count(1)?;
                out.put(reader.bytes(len)?);
            }
            SEEK => next = PageId { block: reader.u16()?, page: reader.u32()? },
            ZERO_RECORD => {
                out.put(&zero_record(next));
                next = after(next);
            }
            instruction @ (CONTENT | PAGE_RECORD) => {
                if instruction == PAGE_RECORD {
                    out.put(&header(next, RAM_PAGE));
                }
                hole(next, out.end);
                out.skip(PAGE_SIZE);
                next = after(next);
            }
            other => return Err(FrameError::Value { field: "instruction", value: other.into() }),
        }
        if out.end > PIECE_BYTES {
            return Err(FrameError::Count(out.end));
        }
    }
    out.bytes.truncate(out.end);
    Ok(checksum)
}
