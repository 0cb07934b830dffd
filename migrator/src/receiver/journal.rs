//! What a backup keeps to return to its last checkpoint: at most one copy of each page.

use std::collections::HashMap;
use std::hash::Hash;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::session::outstanding::PageId;

use crate::memory::{GuestMemory, MemoryError};

type Page = [u8; PAGE_SIZE];

/// Pages by key. Zero pages take no room.
#[derive(Debug)]
pub(super) struct Pages<K> {
    slots: HashMap<K, Option<usize>>,
    contents: Vec<Page>,
}

impl<K: Copy + Eq + Hash> Pages<K> {
    fn new() -> Self {
        Self { slots: HashMap::new(), contents: Vec::new() }
    }

    pub(super) fn put(&mut self, key: K, content: &Page) {
        match self.slots.entry(key).or_default() {
            Some(slot) => self.contents[*slot] = *content,
            None if rackferry_dedup_index::is_zero(content) => {}
            none => {
                *none = Some(self.contents.len());
                self.contents.push(*content);
            }
        }
    }

    /// None for the content of a zero page.
    pub(super) fn iter(&self) -> impl Iterator<Item = (K, Option<&Page>)> {
        self.slots.iter().map(|(key, slot)| (*key, slot.map(|slot| &self.contents[slot])))
    }

    /// Keeps room for an epoch like the last one.
    fn clear(&mut self) {
        self.slots.shrink_to(2 * self.slots.len());
        self.slots.clear();
        self.contents.shrink_to(2 * self.contents.len());
        self.contents.clear();
    }
}

#[derive(Debug)]
pub(super) struct Journal {
    /// Pages of guest memory that were overwritten, as the checkpoint has them.
    overwritten: Pages<u64>,
    /// New pages that QEMU must load itself. That cannot be undone, so they wait.
    pub(super) held: Pages<PageId>,
}

impl Journal {
    pub(super) fn new() -> Self {
        Self { overwritten: Pages::new(), held: Pages::new() }
    }

    /// Keeps pages that are about to be overwritten.
    pub(super) fn save(
        &mut self,
        memory: &GuestMemory,
        first: u32,
        count: u32,
    ) -> Result<(), MemoryError> {
        let mut buffer = [[0; PAGE_SIZE]; 8];
        let end = first + count;
        let step = buffer.len();
        for first in (first..end).step_by(step) {
            let read = &mut buffer[..step.min((end - first) as usize)];
            memory.read_pages(first.into(), read.as_flattened_mut())?;
            for (page, content) in (first.into()..).zip(read) {
                if !self.overwritten.slots.contains_key(&page) {
                    self.overwritten.put(page, content);
                }
            }
        }
        Ok(())
    }

    pub(super) fn restore(self, memory: &GuestMemory) -> Result<(), MemoryError> {
        self.overwritten.iter().try_for_each(|(page, content)| match content {
            Some(content) => memory.write_page(page, content),
            None => memory.zero_pages(page..page + 1),
        })
    }

    pub(super) fn clear(&mut self) {
        self.overwritten.clear();
        self.held.clear();
    }
}
