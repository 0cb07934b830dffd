//! Finds the blocks of a disk in the connection of QEMU's mirror.

use crate::nbd::{Decoder, Header};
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

#[derive(Debug, Default)]
pub(super) struct Mirror {
    decoder: Decoder,
    /// The write whose data comes now is shorter than a chunk.
    is_short: bool,
}

impl Mirror {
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
            let rest = &buf[at..];
            if self.decoder.data_left() == 0 {
                match self.decoder.take_header(rest) {
                    None => break,
                    Some((Header::Unknown, _)) => return None,
                    Some((_, length)) => at += length,
                }
                self.is_short = self.decoder.data_left() < CHUNK_BYTES;
                continue;
            }
            let Some(offset) = self.decoder.offset() else {
                at += self.decoder.take_data(rest);
                continue;
            };
            let part = self.decoder.data_left().min(BLOCK - offset % BLOCK) as usize;
            if part == PAGE_SIZE {
                if rest.len() < PAGE_SIZE {
                    break;
                }
                let number = offset / BLOCK;
                items.push(Item::Page { block: (number >> 32) as u16, page: number as u32, at });
            }
            writes.has_short |= self.is_short;
            writes.has_long |= !self.is_short;
            at += self.decoder.take_data(&rest[..part.min(rest.len())]);
        }
        Some(at)
    }
}
