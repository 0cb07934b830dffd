//! Finds the pages in one of QEMU's multifd channels.

use std::collections::VecDeque;

use crate::stream::wire::{Cursor, Halt, Step};
use crate::stream::{Item, MAX_BLOCKS, Malformed, PAGE_SIZE, PageId};

pub(super) const MAGIC: u32 = 0x1122_3344;
const GREETING: usize = 64;
/// Every packet has room for so many offsets, whatever its header states.
const OFFSETS: usize = 128;
/// Other flags mean compression or device state.
const SYNC: u32 = 1;

#[derive(Debug, Default)]
pub(super) struct Channel {
    is_greeted: bool,
    /// In the order in which this channel has named them.
    pub blocks: Vec<Box<[u8]>>,
    /// Pages of the present packet whose contents are yet to come.
    due: VecDeque<PageId>,
    pub last: Option<PageId>,
    pub zeros: usize,
}

impl Channel {
    /// As [`StreamParser::parse`](crate::stream::StreamParser::parse); none if the rest is not
    /// understood.
    pub fn parse(&mut self, buf: &[u8], items: &mut Vec<Item>) -> Option<usize> {
        let mut cursor = Cursor::new(buf, 0);
        loop {
            let at = cursor.at;
            match self.step(&mut cursor, items) {
                Ok(()) => {}
                Err(Halt::More) => return Some(at),
                Err(Halt::Stop(_)) => return None,
            }
        }
    }

    fn step(&mut self, cursor: &mut Cursor<'_>, items: &mut Vec<Item>) -> Step<()> {
        let at = cursor.at;
        if !self.is_greeted {
            cursor.take(GREETING)?;
            self.is_greeted = true;
        } else if let Some(&PageId { block, page }) = self.due.front() {
            cursor.take(PAGE_SIZE)?;
            items.push(Item::Page { block, page, at });
            self.due.pop_front();
        } else {
            self.packet(cursor)?;
        }
        Ok(())
    }

    fn packet(&mut self, cursor: &mut Cursor<'_>) -> Step<()> {
        let (magic, _version, flags) = (cursor.be32()?, cursor.be32()?, cursor.be32()?);
        let (_room, pages) = (cursor.be32()?, cursor.be32()? as usize);
        let (_next_size, _number, zeros) =
            (cursor.be32()?, cursor.be64()?, cursor.be32()? as usize);
        if magic != MAGIC
            || flags & !SYNC != 0
            || pages + zeros > OFFSETS
            || self.blocks.len() > MAX_BLOCKS
        {
            return Err(Malformed::Magic(magic).into());
        }
        let (_unused, name) = (cursor.take(28)?, cursor.take(256)?);
        let offsets = &cursor.take(8 * OFFSETS)?.as_chunks().0[..pages + zeros];
        let block = self.block(name.split(|byte| *byte == 0).next().unwrap_or_default());
        let id = |offset: &[u8; 8]| PageId {
            block,
            page: (u64::from_be_bytes(*offset) / PAGE_SIZE as u64) as u32,
        };
        self.due.extend(offsets[..pages].iter().map(id));
        self.last = offsets.iter().map(id).max().or(self.last);
        self.zeros += zeros;
        Ok(())
    }

    fn block(&mut self, name: &[u8]) -> u16 {
        let known = self.blocks.iter().position(|known| **known == *name);
        known.unwrap_or_else(|| {
            self.blocks.push(name.into());
            self.blocks.len() - 1
        }) as u16
    }
}
