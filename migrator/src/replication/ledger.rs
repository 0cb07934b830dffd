//! Which pages were written, which are still owed to the backup, and their copies. No I/O.
//!
//! **Invariant:** a page that is neither hot nor in `written` is write-protected. So an owed page
//! has the content of the last pause in guest memory or in `copies`, unless the epoch is spoiled.

use std::collections::HashMap;
use std::ops::Range;

use rackferry_dedup_index::PAGE_SIZE;
use roaring::RoaringBitmap;

/// Why the pages of an epoch are not those of its pause. They are sent all the same, and the next
/// epoch completes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spoiled {
    /// The guest wrote more unsent pages than may be copied.
    TooManyCopies,
    /// A balloon discarded pages, which no fault announces.
    Discarded,
    /// The VM may have run before the end of the pause: somebody has resumed it, or its device
    /// state has shrunk, so that QEMU may have ended a quick pause too early.
    Resumed,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Since the last pause.
    written: RoaringBitmap,
    /// Between the last two pauses.
    epoch: RoaringBitmap,
    /// Pages of `epoch` from here on are owed.
    next: u32,
    /// Positions in `contents`.
    copies: HashMap<u32, usize>,
    contents: Vec<[u8; PAGE_SIZE]>,
    copy_limit: usize,
    spoiled: Option<Spoiled>,
}

impl Ledger {
    /// All pages count as written.
    pub fn new(pages: u32) -> Self {
        let mut ledger = Self::default();
        ledger.written.insert_range(0..pages);
        ledger
    }

    /// Ends an epoch, of which `copy_limit` pages may be copied. The caller must protect the pages
    /// that this returns before the guest runs again.
    pub fn cut(&mut self, copy_limit: usize) -> RoaringBitmap {
        self.epoch.remove_range(..self.next);
        self.epoch |= std::mem::take(&mut self.written);
        self.copies.clear();
        self.contents.shrink_to(2 * self.contents.len());
        self.contents.clear();
        (self.next, self.copy_limit, self.spoiled) = (0, copy_limit, None);
        self.epoch.clone()
    }

    /// The guest is about to write a page. Returns where to copy it first, if it is owed.
    pub fn write(&mut self, page: u32) -> Option<&mut [u8]> {
        self.written.insert(page);
        self.keep(page)
    }

    /// A page becomes hot. Returns where to copy it first, if it is owed.
    pub fn keep(&mut self, page: u32) -> Option<&mut [u8]> {
        let is_owed = page >= self.next && self.epoch.contains(page);
        if !is_owed || self.spoiled.is_some() || self.copies.contains_key(&page) {
            return None;
        }
        if self.contents.len() >= self.copy_limit {
            self.spoiled = Some(Spoiled::TooManyCopies);
            return None;
        }
        Some(self.room(page..page + 1))
    }

    /// Adds a hot page to the epoch that has just ended. Returns where to copy it.
    pub fn owe(&mut self, page: u32) -> &mut [u8] {
        self.epoch.insert(page);
        self.room(page..page + 1)
    }

    /// The next pause protects these pages, and they are sent whole.
    pub fn rewrite(&mut self, pages: Range<u32>) {
        self.written.insert_range(pages);
    }

    /// These pages were protected while the guest ran, so a disk read may still write them.
    pub fn resumed(&mut self, protected: &RoaringBitmap) {
        self.written |= protected;
        self.spoiled = Some(Spoiled::Resumed);
    }

    pub fn has_written(&self, pages: Range<u32>) -> bool {
        self.written.range(pages).next().is_some()
    }

    /// All pages of the epoch were read as they were in its pause.
    pub fn is_sent(&self) -> bool {
        self.spoiled.is_none() && self.owed().next().is_none()
    }

    /// Where to copy these pages.
    pub fn room(&mut self, pages: Range<u32>) -> &mut [u8] {
        let first = self.contents.len();
        self.contents.resize(first + pages.len(), [0; PAGE_SIZE]);
        self.copies.extend(pages.zip(first..));
        self.contents[first..].as_flattened_mut()
    }

    /// QEMU empties shared memory before this is reported, so pages that were read count too.
    pub fn discard(&mut self, pages: Range<u32>) {
        if self.epoch.range(pages.clone()).any(|page| !self.copies.contains_key(&page)) {
            self.spoiled.get_or_insert(Spoiled::Discarded);
        }
        self.written.insert_range(pages);
    }

    pub fn owed(&self) -> impl Iterator<Item = u32> {
        self.epoch.range(self.next..)
    }

    /// The first pages that are owed were read from guest memory: replaces those that the guest
    /// may have changed by their copies.
    pub fn settle(&mut self, pages: &[u32], read: &mut [[u8; PAGE_SIZE]]) {
        for (page, content) in pages.iter().zip(read) {
            if let Some(copy) = self.copies.get(page) {
                *content = self.contents[*copy];
            }
            self.next = page + 1;
        }
    }

    /// Pages that were written since the last pause.
    pub fn written(&self) -> u64 {
        self.written.len()
    }

    /// Pages of the epoch that are no longer owed.
    pub fn settled(&self) -> u64 {
        self.epoch.range_cardinality(..self.next)
    }

    pub fn copied(&self) -> usize {
        self.copies.len()
    }

    pub fn spoiled(&self) -> Option<Spoiled> {
        self.spoiled
    }
}

/// Ascending pages as runs, which include the gaps that `bridges` allows.
pub(super) fn runs(
    pages: impl IntoIterator<Item = u32>,
    bridges: impl Fn(Range<u32>) -> bool,
) -> impl Iterator<Item = Range<u32>> {
    let mut pages = pages.into_iter().peekable();
    std::iter::from_fn(move || {
        let start = pages.next()?;
        let mut end = start + 1;
        while let Some(page) = pages.next_if(|page| *page == end || bridges(end..*page)) {
            end = page + 1;
        }
        Some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PAGES: u32 = 6;

    /// Plays a guest beside a sender. Returns whether every checkpoint had its pause's memory.
    fn holds(steps: &[(u8, u32)], copies: bool) -> bool {
        let mut ledger = Ledger::new(PAGES);
        let [mut guest, mut paused, mut backup] = [[0_u8; PAGES as usize]; 3];
        let (mut protected, mut read) = (ledger.cut(2), None);
        (1..).zip(steps).all(|(value, &(step, page))| {
            match step {
                0..=2 => {
                    if protected.remove(page)
                        && let Some(copy) = ledger.write(page)
                    {
                        copy[0] = if copies { guest[page as usize] } else { value };
                    }
                    guest[page as usize] = value;
                }
                3 => {
                    guest[page as usize] = 0;
                    protected.remove(page);
                    ledger.discard(page..page + 1);
                }
                4 => {
                    protected |= ledger.cut(2);
                    (paused, read) = (guest, None);
                }
                _ => match read.take() {
                    None => read = ledger.owed().next().map(|page| (page, guest[page as usize])),
                    Some((page, content)) => {
                        let mut contents = [[content; PAGE_SIZE]];
                        ledger.settle(&[page], &mut contents);
                        backup[page as usize] = contents[0][0];
                    }
                },
            }
            ledger.owed().next().is_some() || ledger.spoiled().is_some() || backup == paused
        })
    }

    proptest! {
        #[test]
        fn a_checkpoint_has_the_memory_of_its_pause(
            steps in prop::collection::vec((0_u8..12, 0..PAGES), 0..250),
        ) {
            prop_assert!(holds(&steps, true));
        }
    }

    #[test]
    fn a_page_that_is_copied_too_late_is_noticed() {
        let steps = [&[(0, 3)], &[(5, 0); 12][..]].concat();
        assert!(holds(&steps, true) && !holds(&steps, false));
    }

    #[test]
    fn runs_bridge_small_gaps() {
        assert!(runs([1, 2, 4, 8], |_| false).eq([1..3, 4..5, 8..9]));
        assert!(runs([1, 2, 4, 8], |gap| gap.len() == 1).eq([1..5, 8..9]));
    }
}
