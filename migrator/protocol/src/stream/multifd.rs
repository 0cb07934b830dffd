//! QEMU's multifd channels: a greeting, then packets of pages.

use std::collections::VecDeque;

use super::error::{Malformed, Refusal, StreamError};
use super::wire::{Cursor, Halt, PAGE_SIZE, RAM_FLAGS, Step};
use super::{Blocks, Item, MAX_BLOCKS, PageId};

pub(crate) const MAGIC: u32 = 0x1122_3344;
const GREETING: usize = 64;
const VERSION: u32 = 1;
/// Every packet has room for so many offsets, whatever its header states.
const OFFSETS: usize = 128;
/// Other flags mean compression or device state.
const SYNC: u32 = 1;

/// The header of a packet. The contents of its `pages` follow it.
struct Packet<'a> {
    block: &'a [u8],
    pages: &'a [[u8; 8]],
    zeros: &'a [[u8; 8]],
    /// A barrier follows its pages.
    ends_interval: bool,
}

impl<'a> Packet<'a> {
    fn read(cursor: &mut Cursor<'a>) -> Step<Self> {
        let flags = match (cursor.be32()?, cursor.be32()?, cursor.be32()?) {
            (MAGIC, VERSION, flags @ (0 | SYNC)) => flags,
            (MAGIC, VERSION, flags) => return Err(Refusal::MultifdFlags(flags).into()),
            (MAGIC, version, _) => return Err(Malformed::Version(version).into()),
            (magic, ..) => return Err(Malformed::Magic(magic).into()),
        };
        let _room = cursor.be32()?;
        let pages = cursor.be32()? as usize;
        // QEMU 7.2 leaves a stale size in packets without pages.
        let _size = cursor.be32()?;
        let _number = cursor.be64()?;
        let zeros = cursor.be32()? as usize;
        let _unused = cursor.take(28)?;
        let name = cursor.take(256)?;
        let too_many = Malformed::Length { what: "packet", len: pages as u64 + zeros as u64 };
        let offsets = cursor.take(8 * OFFSETS)?.as_chunks().0.get(..pages.saturating_add(zeros));
        let (pages, zeros) = offsets.ok_or(too_many)?.split_at(pages);
        let block = name.split(|byte| *byte == 0).next().unwrap_or_default();
        Ok(Self { block, pages, zeros, ends_interval: flags == SYNC })
    }
}

pub(super) fn pass_barrier(interval: &mut u32) -> Step<Item> {
    let too_many = Refusal::TooMany { what: "barriers", limit: u32::MAX as usize };
    *interval = interval.checked_add(1).ok_or(too_many)?;
    Ok(Item::Interval(*interval))
}

/// Takes one channel apart, as its bytes arrive.
#[derive(Debug, Default)]
pub struct ChannelParser {
    /// None for an onlooker.
    blocks: Option<Blocks>,
    /// An onlooker numbers the blocks in the order in which the channel names them.
    named: Vec<Box<[u8]>>,
    last: Option<PageId>,
    offset: u64,
    is_greeted: bool,
    interval: u32,
    /// Pages of the present packet whose contents are yet to come.
    due: VecDeque<PageId>,
    ends_interval: bool,
}

impl ChannelParser {
    /// `blocks` are those of the main stream.
    pub fn new(blocks: Blocks) -> Self {
        Self { blocks: Some(blocks), ..Self::default() }
    }

    /// None for an onlooker.
    pub fn blocks(&self) -> Option<&Blocks> {
        self.blocks.as_ref()
    }

    /// For a channel without its main stream. Pages stay in the order of their contents.
    pub(crate) fn onlooker() -> Self {
        Self::default()
    }

    /// The block's name and the highest page of the latest packet with pages. Only an onlooker
    /// knows them.
    pub(crate) fn last_page(&self) -> Option<(&[u8], u32)> {
        let PageId { block, page } = self.last?;
        Some((&**self.named.get(usize::from(block))?, page))
    }

    /// As [`StreamParser::parse`](super::StreamParser::parse). Not to be called after an error.
    pub fn parse(&mut self, buf: &[u8], items: &mut Vec<Item>) -> Result<usize, StreamError> {
        let mut cursor = Cursor::new(buf, 0);
        let own = items.len();
        items.push(Item::Interval(self.interval));
        let used = loop {
            let at = cursor.at;
            match self.step(&mut cursor, items) {
                Ok(()) => {}
                Err(Halt::More) => break at,
                Err(Halt::Stop(problem)) => {
                    return Err(StreamError::at(problem, self.offset + at as u64));
                }
            }
        };
        // QEMU's search for zeros shuffles a packet; neighbours are cheaper to send and to place.
        if self.blocks.is_some() {
            for pages in items[own..].split_mut(|item| item.page().is_none()) {
                pages.sort_by_key(Item::page);
            }
        }
        self.offset += used as u64;
        Ok(used)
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
        } else if std::mem::take(&mut self.ends_interval) {
            items.push(pass_barrier(&mut self.interval)?);
        } else {
            self.packet(&Packet::read(cursor)?, items)?;
        }
        Ok(())
    }

    fn packet(&mut self, packet: &Packet<'_>, items: &mut Vec<Item>) -> Step<()> {
        self.ends_interval = packet.ends_interval;
        if packet.pages.is_empty() && packet.zeros.is_empty() {
            return Ok(());
        }
        let block = self.block(packet.block).ok_or(Malformed::UnknownBlock)?;
        let has = |page| self.blocks.as_ref().is_none_or(|all| all.contains(block, page));
        let page = |offset: &[u8; 8]| {
            let offset = u64::from_be_bytes(*offset);
            let page = u32::try_from(offset / PAGE_SIZE as u64).ok();
            page.filter(|page| offset & RAM_FLAGS == 0 && has(*page))
                .ok_or(Malformed::PageOutsideBlock { block, offset })
        };
        for offset in packet.pages {
            self.due.push_back(PageId { block, page: page(offset)? });
        }
        for offset in packet.zeros {
            items.push(Item::Zero { block, page: page(offset)? });
        }
        let highest = packet.pages.iter().chain(packet.zeros).max();
        self.last = highest.map(page).transpose()?.map(|page| PageId { block, page });
        Ok(())
    }

    fn block(&mut self, name: &[u8]) -> Option<u16> {
        if let Some(blocks) = &self.blocks {
            return blocks.find(name);
        }
        let known = self.named.iter().position(|known| **known == *name);
        if known.is_none() {
            self.named.push(name.into());
        }
        let number = known.unwrap_or(self.named.len() - 1);
        (number < MAX_BLOCKS).then_some(number as u16)
    }
}
