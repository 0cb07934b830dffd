//! Hot pages stay writable, and each pause compares them with their shadows. That costs far less
//! than a fault per epoch, and yields patches (decision 96). No I/O.
//!
//! **Invariant:** a shadow has what the backup has after the checkpoint of the last pause, unless
//! that epoch is spoiled or the ledger counts the page as written.

use std::collections::BTreeMap;
use std::ops::Range;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::Patch;
use rackferry_migrator_protocol::session::outstanding::PageId;
use roaring::RoaringBitmap;

use super::error::Result;
use super::ledger::Ledger;

type Page = [u8; PAGE_SIZE];

/// A cluster is protected again after so many pauses without a change.
const IDLE_PAUSES: u32 = 8;
/// Pages that are read at a time. They stay in the CPU's cache until they are compared.
const BATCH: usize = 64;
/// Beyond so many bytes of patches, rewritten pages are worth deduplicating and compressing.
const FEW_BYTES: usize = 256 << 10;

/// Pages that become hot and cold together.
#[derive(Debug)]
struct Cluster {
    pages: Range<u32>,
    shadows: Vec<Page>,
    idle: u32,
}

#[derive(Debug, Default)]
pub(super) struct Hot {
    /// By first page.
    clusters: BTreeMap<u32, Cluster>,
    pages: usize,
    /// Most pages. If it falls below their number, the next pause protects all of them.
    pub limit: usize,
    buffer: Vec<Page>,
}

/// The end of an epoch.
#[derive(Debug, Default)]
pub(super) struct Cut {
    /// The caller must protect these before the guest runs again.
    pub cold: RoaringBitmap,
    pub patches: Vec<u8>,
    pub patched: u64,
}

impl Hot {
    /// The guest is about to write one of these pages. True if all are hot from now on.
    pub fn admit(
        &mut self,
        pages: Range<u32>,
        ledger: &mut Ledger,
        read: impl FnOnce(&mut [u8]) -> Result<()>,
    ) -> Result<bool> {
        if self.clusters.contains_key(&pages.start) {
            return Ok(true);
        }
        if self.pages + pages.len() > self.limit || ledger.has_written(pages.clone()) {
            return Ok(false);
        }
        let mut shadows = vec![[0; PAGE_SIZE]; pages.len()];
        read(shadows.as_flattened_mut())?;
        for (page, shadow) in pages.clone().zip(&shadows) {
            if let Some(copy) = ledger.keep(page) {
                copy.copy_from_slice(shadow);
            }
        }
        self.pages += pages.len();
        self.clusters.insert(pages.start, Cluster { pages, shadows, idle: 0 });
        Ok(true)
    }

    /// Ends the ledger's epoch; the VM must be paused. `patchable` names a page if the backup can
    /// patch it.
    pub fn cut(
        &mut self,
        ledger: &mut Ledger,
        copy_limit: usize,
        read: impl Fn(&[Range<u32>], &mut [u8]) -> Result<()>,
        patchable: impl Fn(u32) -> Option<PageId>,
    ) -> Result<Cut> {
        let drops_all = !ledger.is_sent() || self.pages > self.limit;
        self.remove(|it| drops_all || ledger.has_written(it.pages.clone()))
            .into_iter()
            .for_each(|pages| ledger.rewrite(pages));
        let mut cut = Cut { cold: ledger.cut(copy_limit), ..Cut::default() };
        let mut clusters: Vec<_> = self.clusters.values_mut().collect();
        let alike = clusters.chunk_by_mut(|a, b| a.pages.len() == b.pages.len());
        for batch in alike.flat_map(|it| {
            let count = BATCH.div_ceil(it[0].pages.len());
            it.chunks_mut(count)
        }) {
            let ranges: Vec<_> = batch.iter().map(|it| it.pages.clone()).collect();
            self.buffer.resize(ranges.len() * ranges[0].len(), [0; PAGE_SIZE]);
            read(&ranges, self.buffer.as_flattened_mut())?;
            for (cluster, now) in batch.iter_mut().zip(self.buffer.chunks(ranges[0].len())) {
                cluster.compare(now, ledger, &mut cut, &patchable);
            }
        }
        for pages in self.remove(|it| it.idle >= IDLE_PAUSES) {
            cut.cold.insert_range(pages);
        }
        Ok(cut)
    }

    /// Whether a cluster begins among these pages.
    pub fn has_any(&self, pages: Range<u32>) -> bool {
        self.clusters.range(pages).next().is_some()
    }

    fn remove(&mut self, is_due: impl Fn(&Cluster) -> bool) -> Vec<Range<u32>> {
        let removed = self.clusters.extract_if(.., |_, it| is_due(it));
        removed.map(|(_, it)| it.pages).inspect(|pages| self.pages -= pages.len()).collect()
    }
}

impl Cluster {
    fn compare(
        &mut self,
        now: &[Page],
        ledger: &mut Ledger,
        cut: &mut Cut,
        patchable: impl Fn(u32) -> Option<PageId>,
    ) {
        self.idle += 1;
        for ((page, shadow), now) in self.pages.clone().zip(&mut self.shadows).zip(now) {
            if shadow == now {
                continue;
            }
            if !patchable(page).is_some_and(|id| cut.patch(id, shadow, now)) {
                ledger.owe(page).copy_from_slice(now);
            }
            *shadow = *now;
            self.idle = 0;
        }
    }
}

impl Cut {
    /// False if the page is better sent whole.
    fn patch(&mut self, id: PageId, old: &Page, new: &Page) -> bool {
        let before = self.patches.len();
        Patch::encode(id, old, new, &mut self.patches);
        if before > FEW_BYTES && self.patches.len() - before > PAGE_SIZE / 2 {
            self.patches.truncate(before);
            return false;
        }
        self.patched += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PAGES: u32 = 8;

    /// A guest, its tracker and its backup.
    struct Pair {
        hot: Hot,
        ledger: Ledger,
        protected: RoaringBitmap,
        patches: Vec<u8>,
        guest: Vec<Page>,
        paused: Vec<Page>,
        backup: Vec<Page>,
    }

    fn read(guest: &[Page], ranges: &[Range<u32>], into: &mut [u8]) -> Result<()> {
        for (page, into) in ranges.iter().cloned().flatten().zip(into.as_chunks_mut().0) {
            *into = guest[page as usize];
        }
        Ok(())
    }

    impl Pair {
        fn new() -> Self {
            let mut ledger = Ledger::new(PAGES);
            let protected = ledger.cut(3);
            let [guest, paused, backup] = [(); 3].map(|()| vec![[0; PAGE_SIZE]; PAGES as usize]);
            let hot = Hot { limit: 6, ..Hot::default() };
            Self { hot, ledger, protected, patches: Vec::new(), guest, paused, backup }
        }

        fn write(&mut self, page: u32, value: u8) {
            if self.protected.remove(page) {
                let cluster = page & !1..(page | 1) + 1;
                let read = |into: &mut _| read(&self.guest, std::slice::from_ref(&cluster), into);
                if self.hot.admit(cluster.clone(), &mut self.ledger, read).unwrap() {
                    self.protected.remove_range(cluster);
                } else if let Some(copy) = self.ledger.write(page) {
                    copy.copy_from_slice(&self.guest[page as usize]);
                }
            }
            self.guest[page as usize][usize::from(value) * 16] = value;
        }

        fn pause(&mut self) {
            let read = |ranges: &_, into: &mut _| read(&self.guest, ranges, into);
            let patchable = |page| (page > 1).then_some(PageId { block: 0, page });
            let cut = self.hot.cut(&mut self.ledger, 3, read, patchable).unwrap();
            self.protected |= cut.cold;
            self.patches = cut.patches;
            self.paused = self.guest.clone();
        }

        fn send(&mut self, count: usize) {
            for page in Vec::from_iter(self.ledger.owed().take(count)) {
                let mut contents = [self.guest[page as usize]];
                self.ledger.settle(&[page], &mut contents);
                self.backup[page as usize] = contents[0];
            }
            if self.ledger.is_sent() {
                for patch in Patch::decode_all(&std::mem::take(&mut self.patches)).unwrap() {
                    assert!(patch.apply(&mut self.backup[patch.id.page as usize]));
                }
                assert!(self.backup == self.paused);
            }
        }
    }

    proptest! {
        #[test]
        fn a_checkpoint_with_hot_pages_has_the_memory_of_its_pause(
            steps in prop::collection::vec((0_u8..20, 0..PAGES), 0..250),
        ) {
            let mut pair = Pair::new();
            for (value, (step, page)) in (1..).zip(steps) {
                match step {
                    0..=6 => pair.write(page, value),
                    7 => {
                        pair.guest[page as usize] = [0; PAGE_SIZE];
                        pair.protected.remove(page);
                        pair.ledger.discard(page..page + 1);
                    }
                    8 => pair.hot.limit = page as usize * 2,
                    9..=11 => pair.send(1),
                    _ => {
                        pair.send(usize::MAX);
                        pair.pause();
                    }
                }
            }
        }
    }

    #[test]
    fn a_page_stays_writable_until_it_is_idle() {
        let mut pair = Pair::new();
        pair.write(2, 1);
        for pause in 0..=IDLE_PAUSES {
            assert!(!pair.protected.contains(2));
            pair.send(usize::MAX);
            pair.pause();
            assert_eq!(pair.patches.is_empty(), pause > 0);
        }
        assert_eq!(pair.protected.len(), u64::from(PAGES));
    }
}
