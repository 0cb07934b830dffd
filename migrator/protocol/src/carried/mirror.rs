//! Finds the blocks of a disk in the connection of QEMU's mirror.

use crate::nbd::{self, Header, Request};
use crate::stream::{Item, PAGE_SIZE};

const BLOCK: u64 = PAGE_SIZE as u64;
/// QEMU copies a disk to an NBD server in whole chunks of this size.
pub const CHUNK_BYTES: u64 = 64 << 10;

/// The kinds of writes that a piece has data of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// Shorter than a chunk: the guest's own, for which it waits.
    pub has_short: bool,
    pub has_long: bool,
}

#[derive(Debug)]
pub(super) struct Mirror {
    /// Bytes before the next header.
    data: u64,
    /// Their place on the disk, if they are written to it.
    offset: Option<u64>,
    is_short: bool,
}

impl Mirror {
    pub fn new() -> Self {
        Self { data: nbd::GREETING_BYTES as u64, offset: None, is_short: false }
    }

    /// Lists whole aligned blocks as pages, with their number on the disk. Returns the bytes that
    /// were consumed; none if they are not NBD.
    pub fn parse(
        &mut self,
        buf: &[u8],
        items: &mut Vec<Item>,
        writes: &mut Writes,
    ) -> Option<usize> {
        let mut at = 0;
        while at < buf.len() {
            if self.data == 0 {
                let Some((header, behind)) = Header::decode(&buf[at..]) else { break };
                *self = Self::behind(header)?;
                at = buf.len() - behind.len();
                continue;
            }
            let part = self.offset.map_or(self.data, |it| self.data.min(BLOCK - it % BLOCK));
            let here = part.min((buf.len() - at) as u64);
            if let Some(offset) = &mut self.offset {
                if here == BLOCK {
                    let number = *offset / BLOCK;
                    items.push(Item::Page {
                        block: (number >> 32) as u16,
                        page: number as u32,
                        at,
                    });
                } else if part == BLOCK {
                    break;
                }
                writes.has_short |= self.is_short;
                writes.has_long |= !self.is_short;
                *offset = offset.wrapping_add(here);
            }
            self.data -= here;
            at += here as usize;
        }
        Some(at)
    }

    fn behind(header: Header) -> Option<Self> {
        let (data, offset) = match header {
            Header::Option { kind: nbd::OPTION_START_TLS, .. } => (u64::MAX, None),
            Header::Option { length, .. } => (length.into(), None),
            Header::Request(Request { command: nbd::WRITE, offset, length, .. }) => {
                (length, Some(offset))
            }
            Header::Request(_) => (0, None),
            Header::Unknown => return None,
        };
        Some(Self { data, offset, is_short: data < CHUNK_BYTES })
    }
}
