//! Places pages: directly in guest memory where it is proved to be the guest's, else as records of
//! the rebuilt stream (ROMs, video memory, VMs whose memory the agent cannot reach).

use std::ops::Range;
use std::sync::Arc;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::carried::Reassembly;
use rackferry_migrator_protocol::frame::SEED_BLOCK;
use rackferry_migrator_protocol::session::outstanding::PageId;
use rackferry_migrator_protocol::stream::{self, PageContent, StreamWriter, WriteError};
use rackferry_text::causes;
use thiserror::Error;

use super::journal::Journal;
use super::junction::Junction;
use super::marker::Marker;
use crate::memory::{GuestMemory, MemoryError, RAM_BLOCK, guest_blocks};

/// A guest memory that pages are placed in.
#[derive(Debug, Clone)]
pub struct Placed {
    pub memory: Arc<GuestMemory>,
    /// Its number in the content store.
    pub id: u32,
}

/// Why a page cannot be put anywhere.
#[derive(Debug, Error)]
pub enum PlaceError {
    /// The source names a block or page that its stream did not announce.
    #[error("the source sent page {page} of block {block}, which the VM does not have")]
    NoSuchPage {
        /// Index of the block.
        block: u16,
        /// Number of the page.
        page: u32,
    },
    /// Source and target disagree on the size of a memory.
    #[error("block {block} has {theirs} bytes at the source and {ours} here")]
    Size {
        /// Name of the block.
        block: String,
        /// The source's.
        theirs: u64,
        ours: u64,
    },
    /// The source sent what differs in a page, and what it had is not at hand.
    #[error("the source sent a delta of page {page} of block {block}, which the agent cannot read")]
    NoBase {
        /// Index of the block.
        block: u16,
        /// Number of the page.
        page: u32,
    },
    /// QEMU has got the end of memory: its guest may run.
    #[error("the source sent a page after the end of guest memory")]
    Ended,
    /// Writing guest memory failed.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The rebuilt stream would be wrong.
    #[error("rebuilding the stream: {0}")]
    Write(#[from] WriteError),
}

/// How the pages of a block get into the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// They are written into the memory, whose page of this number is the block's first.
    Direct(u32),
    /// QEMU loads them.
    Records,
    /// Not at all: they seed a memory that is not known yet.
    Dropped,
}

/// Places pages; `out` collects bytes for QEMU.
#[derive(Debug)]
pub struct Placer {
    writer: StreamWriter,
    placed: Option<Placed>,
    /// The way and the number of pages of each block.
    blocks: Vec<(Way, u32)>,
    /// The way and the number of the pages that come before QEMU's stream.
    seeded: (Way, u32),
    /// The blocks that are main memory.
    main: Vec<u16>,
    /// Sent to QEMU, and not seen in its memory yet.
    markers: Vec<Marker>,
    /// Why main memory travels as records.
    unplaced: Option<String>,
    /// QEMU loads the rest by itself: nothing is written any more.
    has_ended: bool,
    /// From the first checkpoint on.
    journal: Option<Journal>,
    /// If the session has pipelines.
    pub junction: Option<Arc<Junction>>,
    /// The interval of the pages that are placed next.
    pub interval: u32,
    /// Takes all pages, if the connection is a carried one.
    pub pieces: Option<Reassembly>,
    /// Bytes for QEMU.
    pub out: Vec<u8>,
}

impl Placer {
    /// Nothing is known of the VM's blocks yet.
    pub fn new(placed: Option<Placed>) -> Self {
        let memory = placed.as_ref().map(|placed| &*placed.memory);
        // No marker can be sent before the stream begins, but QEMU has only one mapping that can be
        // its guest's memory.
        let seeded = memory.filter(|memory| memory.is_one_block() && refusal(memory).is_none());
        let seeded = seeded.and_then(|memory| u32::try_from(memory.pages()).ok());
        Self {
            writer: StreamWriter::new(),
            seeded: seeded.map_or((Way::Dropped, u32::MAX), |pages| (Way::Direct(0), pages)),
            placed,
            blocks: Vec::new(),
            main: Vec::new(),
            markers: Vec::new(),
            unplaced: None,
            has_ended: false,
            journal: None,
            junction: None,
            interval: 0,
            pieces: None,
            out: Vec::new(),
        }
    }

    /// A placer for a pipeline, once the way of each block is known.
    pub fn for_pipeline(&self) -> Option<Self> {
        (!self.blocks.is_empty()).then(|| Self {
            blocks: self.blocks.clone(),
            junction: self.junction.clone(),
            ..Self::new(self.placed.clone())
        })
    }

    /// Puts the records of all pipelines into the stream.
    pub fn collect_records(&mut self) -> Result<(), PlaceError> {
        let Some(junction) = &self.junction else { return Ok(()) };
        for (PageId { block, page }, content) in junction.take_records().iter() {
            let written = match content {
                Some(content) => self.writer.page(block, page, content, &mut self.out),
                None => self.writer.zero(block, page, &mut self.out),
            };
            match (written, content) {
                // Within a section of the source, only whole pages are kept for later.
                (Err(WriteError::NotBetween), None) => {
                    self.writer.page(block, page, &[0; PAGE_SIZE], &mut self.out)?
                }
                (written, _) => written?,
            }
        }
        Ok(())
    }

    /// Calls `write` with the runs of these pages that no other pipeline has overtaken.
    fn newest(
        &mut self,
        first: PageId,
        count: u32,
        mut write: impl FnMut(&mut Self, PageId, u32) -> Result<(), PlaceError>,
    ) -> Result<(), PlaceError> {
        let Some(junction) = self.junction.clone() else { return write(self, first, count) };
        self.check(first, count)?;
        junction.newest(first.block, first.page..first.page + count, self.interval, |run| {
            write(self, PageId { page: run.start, ..first }, run.end - run.start)
        })
    }

    /// Nothing is written from now on.
    fn end(&mut self) -> Result<(), PlaceError> {
        self.has_ended = true;
        self.junction.iter().for_each(|junction| junction.end());
        self.collect_records()
    }

    /// Bytes of the source's stream outside RAM.
    pub fn forward(&mut self, bytes: &[u8], boundary: bool) {
        self.writer.forward(bytes, boundary, &mut self.out);
    }

    /// ram's START section: the blocks are known from here. No page may follow while
    /// [`Placer::awaits_markers`].
    pub fn ram_start(&mut self, head: &[u8]) -> Result<(), PlaceError> {
        let blocks = self.writer.ram_start(head, &mut self.out)?.clone();
        self.blocks = blocks.iter().map(|block| (Way::Records, block.pages())).collect();
        let Some(Placed { memory, .. }) = self.placed.clone() else { return Ok(()) };
        if let Some(file) = memory.file() {
            // The agent has given QEMU this file as that block.
            let ram = (0..).zip(&blocks).find(|(_, block)| block.is_named(RAM_BLOCK));
            if let Some((index, block)) = ram {
                let theirs = block.used_length;
                let ours = file.bytes();
                if theirs != ours {
                    return Err(PlaceError::Size { block: block.name.to_string(), theirs, ours });
                }
                self.blocks[usize::from(index)].0 = Way::Direct(0);
                self.main.push(index);
            }
            return Ok(());
        }
        for (index, block) in guest_blocks(&blocks, memory.guest_bytes()) {
            self.main.push(index);
            match (refusal(&memory), Marker::new(&memory, index, block.used_length)?) {
                (None, Some(marker)) => {
                    self.writer.page(index, 0, marker.content(), &mut self.out)?;
                    self.markers.push(marker);
                }
                (why, _) => {
                    self.not_placed(index, why.unwrap_or("QEMU has no mapping of its size"))
                }
            }
        }
        if self.main.is_empty() {
            self.unplaced =
                Some("no RAM block of QEMU's stream is known as main memory".to_owned());
        }
        self.writer.flush_section(&mut self.out);
        Ok(())
    }

    /// Whether QEMU was given the end of guest memory, or loads the rest by itself.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// QEMU has markers to load.
    pub fn awaits_markers(&self) -> bool {
        !self.markers.is_empty()
    }

    /// Looks for the markers in QEMU's memory. The block of each that is found is placed directly
    /// from now on.
    pub fn find_markers(&mut self) -> Result<(), PlaceError> {
        let Some(Placed { memory, .. }) = self.placed.clone() else { return Ok(()) };
        // QEMU loads them in order: once the last one is there, all are.
        while let Some(marker) = self.markers.last() {
            match marker.take(&memory) {
                Ok(Some(first)) => {
                    self.blocks[usize::from(marker.block())].0 = Way::Direct(first);
                    self.markers.pop();
                }
                Ok(None) => break,
                Err(error) => return self.give_up_markers(&causes(&error)),
            }
        }
        Ok(())
    }

    /// The blocks whose markers were not found travel as records, the first of which erases the
    /// marker.
    pub fn give_up_markers(&mut self, why: &str) -> Result<(), PlaceError> {
        for marker in std::mem::take(&mut self.markers) {
            self.writer.zero(marker.block(), 0, &mut self.out)?;
            self.not_placed(marker.block(), why);
        }
        Ok(())
    }

    fn not_placed(&mut self, block: u16, why: &str) {
        self.unplaced = Some(format!("RAM block {} travels as records: {why}", self.name(block)));
    }

    fn name(&self, block: u16) -> &str {
        self.writer.blocks().get(block).map_or("", |block| &block.name)
    }

    /// Why main memory is not placed directly, although the agent can reach QEMU's memory.
    pub fn unplaced(&self) -> Option<&str> {
        self.unplaced.as_deref()
    }

    /// The memory, and where the blocks of main memory lie in it; else why that is not known.
    pub fn main_memory(&self) -> Result<(Arc<GuestMemory>, Vec<Range<u64>>), String> {
        let Placed { memory, .. } = self.placed.as_ref().ok_or("the agent cannot read it")?;
        if let Some(why) = &self.unplaced {
            return Err(why.clone());
        }
        let pages = |block: &u16| match self.block(*block) {
            Some((Way::Direct(first), pages)) => {
                Some(first.into()..u64::from(first) + u64::from(pages))
            }
            _ => None,
        };
        let mut blocks: Vec<_> = self.main.iter().filter_map(pages).collect();
        if blocks.is_empty() {
            // The stream was passed on without a look.
            blocks.push(memory.one_block().map_err(|error| error.to_string())?);
        }
        Ok((memory.clone(), blocks))
    }

    /// Is there such a run of pages?
    pub fn check(&self, first: PageId, count: u32) -> Result<(), PlaceError> {
        self.way(first, count).map(drop)
    }

    /// Where a page lies afterwards, for the content store: the numbers of the memory and of its
    /// page.
    pub fn location(&self, id: PageId) -> Option<(u32, u32)> {
        match self.way(id, 1) {
            Ok(Way::Direct(page)) => Some((self.placed.as_ref()?.id, page)),
            _ => None,
        }
    }

    /// A block of QEMU's stream; before that begins, the guest's memory, which is seeded.
    fn block(&self, block: u16) -> Option<(Way, u32)> {
        if let Some(pieces) = &self.pieces {
            return pieces.pages(block).map(|pages| (Way::Records, pages));
        }
        if block == SEED_BLOCK && self.blocks.is_empty() {
            return Some(self.seeded);
        }
        self.blocks.get(usize::from(block)).copied()
    }

    /// Puts the contents of pages where they belong, from `first` on.
    pub fn pages(&mut self, first: PageId, contents: &[[u8; PAGE_SIZE]]) -> Result<(), PlaceError> {
        self.newest(first, contents.len() as u32, |placer, from, count| {
            placer
                .write_pages(from, &contents[(from.page - first.page) as usize..][..count as usize])
        })
    }

    /// Places several runs of pages, in their order and with few system calls.
    pub fn runs(&mut self, runs: &[(PageId, &[[u8; PAGE_SIZE]])]) -> Result<(), PlaceError> {
        // A junction locks each run against other pipelines, and a journal saves it first.
        let is_plain = self.junction.is_none() && self.journal.is_none();
        let mut direct = Vec::with_capacity(runs.len());
        for &(first, contents) in runs {
            match self.way(first, contents.len() as u32)? {
                Way::Direct(page) if is_plain => direct.push((u64::from(page), contents)),
                _ => self.pages(first, contents)?,
            }
        }
        Ok(self.placed.iter().try_for_each(|placed| placed.memory.write_runs(&direct))?)
    }

    fn write_pages(
        &mut self,
        first: PageId,
        contents: &[[u8; PAGE_SIZE]],
    ) -> Result<(), PlaceError> {
        match (self.way(first, contents.len() as u32)?, &self.placed) {
            (Way::Direct(page), Some(placed)) => {
                if let Some(journal) = &mut self.journal {
                    journal.save(&placed.memory, page, contents.len() as u32)?;
                }
                placed.memory.write_pages(page.into(), contents)?
            }
            (Way::Dropped, _) => {}
            _ => {
                for (page, content) in (first.page..).zip(contents) {
                    self.record(PageId { page, ..first }, Some(content))?;
                }
            }
        }
        Ok(())
    }

    /// The blocks whose pages can be read.
    pub fn readable(&self) -> Vec<u16> {
        let direct = (0..).zip(&self.blocks).filter(|(_, (way, _))| matches!(way, Way::Direct(_)));
        direct.map(|(block, _)| block).collect()
    }

    /// Reads whole pages, from `id` on.
    pub fn read(&self, id: PageId, into: &mut [u8]) -> Result<(), PlaceError> {
        match (self.way(id, (into.len() / PAGE_SIZE) as u32)?, &self.placed) {
            (Way::Direct(page), Some(placed)) => Ok(placed.memory.read_pages(page.into(), into)?),
            _ => Err(PlaceError::NoBase { block: id.block, page: id.page }),
        }
    }

    /// Makes pages zero, from `first` on.
    pub fn zeros(&mut self, first: PageId, count: u32) -> Result<(), PlaceError> {
        self.newest(first, count, Self::write_zeros)
    }

    fn write_zeros(&mut self, first: PageId, count: u32) -> Result<(), PlaceError> {
        match (self.way(first, count)?, &self.placed) {
            (Way::Direct(page), Some(placed)) => {
                if let Some(journal) = &mut self.journal {
                    journal.save(&placed.memory, page, count)?;
                }
                placed.memory.zero_pages(page.into()..u64::from(page) + u64::from(count))?;
            }
            (Way::Dropped, _) => {}
            _ => {
                for page in first.page..first.page + count {
                    self.record(PageId { page, ..first }, None)?;
                }
            }
        }
        Ok(())
    }

    /// Has QEMU load a page; none: zeros.
    fn record(&mut self, id: PageId, content: Option<&[u8; PAGE_SIZE]>) -> Result<(), WriteError> {
        if let Some(pieces) = &mut self.pieces {
            pieces.fill(id.block, id.page, content.unwrap_or(&[0; PAGE_SIZE]));
            return Ok(());
        }
        if let Some(junction) = &self.junction {
            junction.record(id, content);
            return Ok(());
        }
        match (&mut self.journal, content) {
            (Some(journal), _) => journal.held.put(id, content.unwrap_or(&[0; PAGE_SIZE])),
            (None, Some(content)) => self.writer.page(id.block, id.page, content, &mut self.out)?,
            (None, None) => self.writer.zero(id.block, id.page, &mut self.out)?,
        }
        Ok(())
    }

    /// Makes all pages so far final. Later ones can be undone by [`Placer::roll_back`].
    pub fn checkpoint(&mut self) -> Result<(), PlaceError> {
        let mut journal = self.journal.take().unwrap_or_else(Journal::new);
        journal.held.iter().try_for_each(|(id, content)| self.record(id, content))?;
        self.writer.flush_section(&mut self.out);
        journal.clear();
        self.journal = Some(journal);
        Ok(())
    }

    /// Like [`Placer::pages`], but as a part of the checkpoint that was just made.
    pub fn amend(&mut self, first: PageId, contents: &[[u8; PAGE_SIZE]]) -> Result<(), PlaceError> {
        let journal = self.journal.take();
        let written = self.pages(first, contents);
        self.journal = journal;
        written
    }

    /// Undoes all pages since the last checkpoint.
    pub fn roll_back(&mut self) -> Result<(), PlaceError> {
        if let Some((journal, placed)) = self.journal.take().zip(self.placed.as_ref()) {
            journal.restore(&placed.memory)?;
        }
        Ok(())
    }

    /// The way of a run of pages; a direct one names the first of them.
    fn way(&self, first: PageId, count: u32) -> Result<Way, PlaceError> {
        let PageId { block, page } = first;
        match (self.block(block), page.checked_add(count)) {
            _ if self.has_ended || self.junction.as_ref().is_some_and(|it| it.has_ended()) => {
                Err(PlaceError::Ended)
            }
            (Some((way, pages)), Some(end)) if end <= pages => Ok(match way {
                Way::Direct(start) => Way::Direct(start + page),
                other => other,
            }),
            _ => Err(PlaceError::NoSuchPage { block, page }),
        }
    }

    /// ram's END: everything is in place, QEMU may load the devices.
    pub fn ram_end(&mut self) -> Result<(), PlaceError> {
        self.end()?;
        Ok(self.writer.ram_end(&mut self.out)?)
    }

    /// From here QEMU loads the source's own records; `last` is the page the source sent last.
    pub fn fallback(&mut self, last: Option<PageId>) -> Result<(), PlaceError> {
        self.collect_records()?;
        let last_id = last.map(|p| stream::PageId { block: p.block, page: p.page });
        let mut content = [0; PAGE_SIZE];
        let mut known = None;
        if let Some(id) = last
            && self.writer.fallback_needs_content(last_id)
            && self.location(id).is_some()
        {
            self.read(id, &mut content)?;
            known = Some(PageContent::Bytes(&content));
        }
        self.end()?;
        Ok(self.writer.fallback(last_id, known, &mut self.out)?)
    }
}

fn refusal(memory: &GuestMemory) -> Option<&'static str> {
    match memory {
        GuestMemory::File(_) => None,
        GuestMemory::Process(process) => process.refuses_writes(),
    }
}
