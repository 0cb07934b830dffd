//! Items that the parser returns.

use std::ops::Range;

use super::wire::Cursor;

/// A piece of the stream. Ranges and positions are indices into the buffer given to the same call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// Bytes to forward unchanged.
    Bytes {
        range: Range<usize>,
        /// Whether a section (or command) is known to end with the last of them, so that something
        /// may be put into the stream here. Never set once the stream is opaque.
        boundary: bool,
    },
    /// The memory section starts; its blocks are known from now on.
    RamStart {
        /// The sender's number for the section.
        section_id: u32,
        /// The head to forward unchanged; [`RamHead`](super::RamHead) reads it at the other side.
        head: Range<usize>,
    },
    /// A page with content: the 4096 bytes at `at`.
    Page {
        /// Index of the block.
        block: u16,
        /// Number of the page in its block.
        page: u32,
        /// Where its content begins.
        at: usize,
    },
    /// A page full of zeros.
    Zero {
        /// Index of the block.
        block: u16,
        /// Number of the page in its block.
        page: u32,
    },
    /// A START, PART or END of the memory section is over, except for its footer.
    SectionEnd,
    /// With multifd: so many barriers lie before the pages that follow. QEMU sends a page at most once
    /// between two barriers, by any channel. The items of each call begin with this.
    Interval(u32),
    /// Guest memory is complete. All that follows is [`Item::Bytes`].
    RamEnd,
    /// Something unknown came up. All that follows is [`Item::Bytes`], to be forwarded unchanged,
    /// memory records included. What was placed in memory so far must be in place before they are.
    Fallback {
        /// What came up.
        reason: FallbackReason,
        /// The last page the source sent: its following records may continue in the same block
        /// without naming it, see [`StreamWriter::fallback`](super::StreamWriter::fallback).
        last: Option<PageId>,
    },
}

impl Item {
    /// The page that it fills, with content or zeros.
    #[inline]
    pub fn page(&self) -> Option<PageId> {
        match *self {
            Self::Page { block, page, .. } | Self::Zero { block, page } => {
                Some(PageId { block, page })
            }
            _ => None,
        }
    }
}

/// A page of guest memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageId {
    /// Index of the block.
    pub block: u16,
    /// Number of the page in its block.
    pub page: u32,
}

/// What made the parser stop looking into the stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FallbackReason {
    /// A subsection of the configuration that is not known, or an unknown capability in it.
    #[error("unknown configuration {0:?}")]
    Configuration(Box<str>),
    /// An iterable section with a body of unknown length.
    #[error("unknown iterable section {0:?}")]
    Iterable(Box<str>),
    /// A device section before the end of memory (a background snapshot has no such end).
    #[error("device section {0:?} before the end of memory")]
    Device(Box<str>),
}

/// The input of one call of the parser, how far it is consumed, and the items found in it.
#[derive(Debug)]
pub(crate) struct Chunk<'a> {
    pub(crate) buf: &'a [u8],
    pub(crate) at: usize,
    items: &'a mut Vec<Item>,
    /// Items before this index belong to earlier calls, and are never extended.
    own: usize,
}

impl<'a> Chunk<'a> {
    pub(crate) fn new(buf: &'a [u8], items: &'a mut Vec<Item>) -> Self {
        let own = items.len();
        Self { buf, at: 0, items, own }
    }

    /// Reads ahead without consuming.
    pub(crate) fn cursor(&self) -> Cursor<'a> {
        Cursor::new(self.buf, self.at)
    }

    pub(crate) fn push(&mut self, item: Item) {
        self.items.push(item);
    }

    /// Consumes the input up to `to`, as bytes to pass on. Adjacent bytes become one item.
    pub(crate) fn forward(&mut self, to: usize, boundary: bool) {
        let from = std::mem::replace(&mut self.at, to);
        if from == to {
            return;
        }
        match self.items[self.own..].last_mut() {
            Some(Item::Bytes { range, boundary: last }) if range.end == from => {
                range.end = to;
                *last = boundary;
            }
            _ => self.items.push(Item::Bytes { range: from..to, boundary }),
        }
    }
}
