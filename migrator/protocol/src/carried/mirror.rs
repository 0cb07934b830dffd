//! Finds the blocks of a disk in the connection of QEMU's mirror.

use crate::nbd::{self, Header, Request};
use crate::stream::{Item, PAGE_SIZE};

const BLOCK: u64 = PAGE_SIZE as u64;

#[derive(Debug)]
pub(super) struct Mirror {
    /// Bytes before the next header.
    data: u64,
    /// Their place on the disk, if they are written to it.
    offset: Option<u64>,
}

impl Mirror {
    pub fn new() -> Self {
        Self { data: nbd::GREETING_BYTES as u64, offset: None }
    }

    /// Lists whole aligned blocks as pages, with their number on the disk. Returns the bytes that
    /// were consumed; none if they are not NBD.
    pub fn parse(&mut self, buf: &[u8], items: &mut Vec<Item>) -> Option<usize> {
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
        Some(Self { data, offset })
    }
}
