//! Enters delivered pages in the content store, at the places where QEMU puts them.
//!
//! Nothing may be added to the stream, so the pages themselves show which mapping is their block.
//! A wrong guess costs only savings: contents are checked when they are used.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE};
use rackferry_migrator_protocol::carried::Piece;

use crate::memory::GuestMemory;
use crate::rack::Rack;
use crate::receiver::Placed;

/// QEMU loads a page a moment after it was delivered.
const PROBE_EVERY: Duration = Duration::from_millis(5);
const PROBES: usize = 200;
/// Pages of a block that wait for its mapping.
const WAITING: usize = 1 << 16;

#[derive(Debug, Default)]
struct Block {
    /// The number of its first page in the memory.
    start: Option<u32>,
    pages: Vec<(Digest, u32)>,
    probes: usize,
}

#[derive(Debug)]
pub(super) struct Locator {
    rack: Arc<Rack>,
    placed: Placed,
    blocks: HashMap<u16, Block>,
    probed: Instant,
}

impl Locator {
    pub fn new(rack: Arc<Rack>, placed: Placed) -> Self {
        Self { rack, placed, blocks: HashMap::new(), probed: Instant::now() }
    }

    pub fn delivered(&mut self, domain: DomainId, piece: &Piece) {
        for (id, digest) in piece.new_contents() {
            let block = self.blocks.entry(id.block).or_default();
            if block.pages.len() < WAITING {
                block.pages.push((digest, id.page));
            }
        }
        self.enter(domain, self.probed.elapsed() >= PROBE_EVERY);
    }

    pub fn enter(&mut self, domain: DomainId, may_probe: bool) {
        for block in self.blocks.values_mut().filter(|block| !block.pages.is_empty()) {
            if may_probe && block.start.is_none() && block.probes < PROBES {
                let sample = block.pages[block.probes * 61 % block.pages.len()];
                block.start = only_mapping_with(&self.rack, domain, &self.placed.memory, sample);
                block.probes += 1;
                self.probed = Instant::now();
            }
            let Some(start) = block.start else { continue };
            block.pages.iter_mut().for_each(|(_, page)| *page = page.saturating_add(start));
            self.rack.store.insert(self.placed.id, domain, &block.pages);
            block.pages.clear();
        }
    }

    /// A large block was not found.
    pub fn has_failed(&self) -> bool {
        self.blocks.values().any(|block| block.pages.len() >= WAITING / 16)
    }
}

fn only_mapping_with(
    rack: &Rack,
    domain: DomainId,
    memory: &GuestMemory,
    (digest, page): (Digest, u32),
) -> Option<u32> {
    let GuestMemory::Process(process) = memory else { return Some(0) };
    let mut content = [0; PAGE_SIZE];
    let mut found = process.mappings().filter(|pages| {
        let at = pages.start + u64::from(page);
        at < pages.end
            && memory.read_present(at, &mut content).is_ok()
            && rack.hasher.matches(domain, &content, digest)
    });
    found.next().filter(|_| found.next().is_none()).map(|pages| pages.start as u32)
}
