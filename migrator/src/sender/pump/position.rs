//! Where one of QEMU's connections is in its passes and intervals.

use rackferry_migrator_protocol::stream::{Blocks, Item, PageId};

#[derive(Debug, Default)]
pub(super) struct Position {
    pub interval: u32,
    /// The first pass is over.
    pub has_wrapped: bool,
    highest: Option<PageId>,
    /// The first pass sends no page up to this one any more.
    passed: Option<PageId>,
}

impl Position {
    /// Pages that the first pass has yet to reach.
    pub fn pages_ahead(&self, blocks: &Blocks) -> u64 {
        let Some(PageId { block, page }) = self.highest else { return 0 };
        let pages: u64 = blocks.iter().skip(block.into()).map(|it| u64::from(it.pages())).sum();
        pages.saturating_sub(u64::from(page) + 1)
    }

    pub fn note(&mut self, item: &Item) {
        match (item, item.page()) {
            (Item::Interval(next), _) if *next != self.interval => {
                (self.interval, self.passed) = (*next, self.highest);
            }
            (_, page @ Some(_)) => {
                self.has_wrapped |= page <= self.passed;
                self.highest = self.highest.max(page);
                // Only without multifd do pages come in their order.
                if self.interval == 0 {
                    self.passed = self.highest;
                }
            }
            _ => {}
        }
    }
}
