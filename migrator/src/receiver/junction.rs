//! Where the pipelines of a session meet at the target. None waits for another one's pages.
//!
//! Invariant: a page ends up with the content of its latest interval, in whatever order pipelines
//! and references deliver its versions.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use dashmap::DashMap;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::session::outstanding::PageId;
use tokio::sync::watch;

/// Pages under one lock: a packet of QEMU, as the next one goes to another pipeline.
const STRIPE: u32 = 128;
/// Enough that pipelines seldom want the same one.
const LOCKS: usize = 512;
/// Pipelines wait while so many records do.
const RECORDS: usize = 1024;

/// Pages that QEMU loads itself, in their order.
#[derive(Debug, Default)]
pub struct Records {
    /// With the position of the content; none for zeros.
    pages: Vec<(PageId, Option<usize>)>,
    contents: Vec<[u8; PAGE_SIZE]>,
}

impl Records {
    pub fn iter(&self) -> impl Iterator<Item = (PageId, Option<&[u8; PAGE_SIZE]>)> {
        self.pages.iter().map(|(id, at)| (*id, at.map(|at| &self.contents[at])))
    }
}

#[derive(Debug)]
pub struct Junction {
    /// The latest interval of each page, by block and stripe.
    intervals: DashMap<(u16, u32), Box<[u32; STRIPE as usize]>>,
    records: watch::Sender<Records>,
    has_ended: AtomicBool,
}

impl Default for Junction {
    fn default() -> Self {
        let (records, has_ended) = Default::default();
        Self { intervals: DashMap::with_shard_amount(LOCKS), records, has_ended }
    }
}

impl Junction {
    /// Calls `write` with the runs of these pages of which no later version was written, and keeps
    /// other pipelines from them meanwhile.
    pub fn newest<E>(
        &self,
        block: u16,
        mut pages: Range<u32>,
        interval: u32,
        mut write: impl FnMut(Range<u32>) -> Result<(), E>,
    ) -> Result<(), E> {
        while !pages.is_empty() {
            let stripe = pages.start / STRIPE;
            let from = (pages.start % STRIPE) as usize;
            let mut known = self
                .intervals
                .entry((block, stripe))
                .or_insert_with(|| Box::new([0; STRIPE as usize]));
            let known = &mut known[from..(from + pages.len()).min(STRIPE as usize)];
            for run in known.chunk_by_mut(|a, b| (*a <= interval) == (*b <= interval)) {
                let end = pages.start + run.len() as u32;
                if run[0] <= interval {
                    run.fill(interval);
                    write(pages.start..end)?;
                }
                pages.start = end;
            }
        }
        Ok(())
    }

    pub fn record(&self, id: PageId, content: Option<&[u8; PAGE_SIZE]>) {
        self.records.send_if_modified(|records| {
            records.pages.push((id, content.map(|_| records.contents.len())));
            records.contents.extend(content);
            records.pages.len() == 1
        });
    }

    pub fn take_records(&self) -> Records {
        self.records.send_replace(Records::default())
    }

    /// Waits until there are records. Cancel safe.
    pub async fn recorded(&self) {
        // The sender is `self`.
        let _ = self.records.subscribe().wait_for(|records| !records.pages.is_empty()).await;
    }

    /// Waits until more records may follow. Cancel safe.
    pub async fn room(&self) {
        let _ = self.records.subscribe().wait_for(|records| records.pages.len() < RECORDS).await;
    }

    /// The guest may run: nothing is written any more.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn the_latest_interval_wins_in_any_order(runs in vec((0..400_u32, 0..300_u32, 1..9_u32), 1..24)) {
            let (junction, memory) = (Junction::default(), [const { AtomicU32::new(0) }; 700]);
            let deliver = |&(first, count, interval): &(u32, u32, u32)| {
                junction.newest(0, first..first + count, interval, |run| {
                    run.for_each(|page| memory[page as usize].store(interval, Ordering::Relaxed));
                    Ok::<_, ()>(())
                })
            };
            std::thread::scope(|scope| {
                for own in runs.chunks(8) {
                    scope.spawn(|| own.iter().try_for_each(deliver));
                }
            });
            for (page, content) in (0..).zip(memory) {
                let versions = runs.iter().filter(|run| (run.0..run.0 + run.1).contains(&page));
                prop_assert_eq!(content.into_inner(), versions.map(|run| run.2).max().unwrap_or(0));
            }
        }
    }
}
