//! Markers prove where a RAM block lies in QEMU's address space.
//!
//! A random page goes through the stream as the block's first. A mapping that has the block's size
//! and begins with that page is the one that QEMU loads the block into, and so the one that its
//! guest sees.

use rackferry_dedup_index::PAGE_SIZE;

use crate::memory::{GuestMemory, MemoryError};

/// The marker of one block.
#[derive(Debug)]
pub(super) struct Marker {
    block: u16,
    content: Box<[u8; PAGE_SIZE]>,
    /// The first page of each mapping in which it may appear, and what that has had before: it may
    /// be seeded, or of a file.
    places: Vec<(u64, Box<[u8; PAGE_SIZE]>)>,
}

impl Marker {
    /// For a block of so many bytes; none if no mapping has as many.
    pub(super) fn new(
        memory: &GuestMemory,
        block: u16,
        bytes: u64,
    ) -> Result<Option<Self>, MemoryError> {
        let mut places = Vec::new();
        for pages in memory.mappings_of(bytes) {
            let mut before = Box::new([0; PAGE_SIZE]);
            memory.read_page(pages.start, &mut before)?;
            places.push((pages.start, before));
        }
        let mut content = Box::new([0; PAGE_SIZE]);
        rand::fill(&mut content[..]);
        Ok((!places.is_empty()).then_some(Self { block, content, places }))
    }

    pub(super) fn block(&self) -> u16 {
        self.block
    }

    pub(super) fn content(&self) -> &[u8; PAGE_SIZE] {
        &self.content
    }

    /// If QEMU has loaded all of it: erases it, and gives the page of the memory at which its block
    /// begins.
    pub(super) fn take(&self, memory: &GuestMemory) -> Result<Option<u32>, MemoryError> {
        let mut there = [0; PAGE_SIZE];
        for (page, before) in &self.places {
            memory.read_page(*page, &mut there)?;
            if there == *self.content {
                memory.write_page(*page, before)?;
                return Ok(Some(*page as u32));
            }
        }
        Ok(None)
    }
}
