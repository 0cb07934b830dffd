//! Finds the pages in one of QEMU's multifd channels.

use std::collections::VecDeque;

use crate::stream::multifd::{GREETING, Packet};
use crate::stream::wire::{Cursor, Halt, Step};
use crate::stream::{Item, MAX_BLOCKS, Malformed, PAGE_SIZE, PageId};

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
        let Packet { block, pages, zeros, .. } = Packet::read(cursor)?;
        if self.blocks.len() > MAX_BLOCKS {
            return Err(Malformed::UnknownBlock.into());
        }
        let block = self.block(block);
        let id = |offset: &[u8; 8]| PageId {
            block,
            page: (u64::from_be_bytes(*offset) / PAGE_SIZE as u64) as u32,
        };
        self.due.extend(pages.iter().map(id));
        self.last = pages.iter().chain(zeros).map(id).max().or(self.last);
        self.zeros += zeros.len();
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
