//! The target discards stale pages until the source seals their set.
//!
//! Each range costs a system call by `ptrace`, as much as copying a hundred pages. So a few ranges
//! cover many runs, and the valid pages between those are saved and put back.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::time::Instant;

use rackferry_migrator_protocol::frame::Postcopy;
use roaring::RoaringBitmap;
use tracing::debug;

use super::holes::Holes;
use super::link::{Link, unexpected};
use super::puller::Guest;
use super::{PAGE, check, read};
use crate::replication::layout::Layout;

/// Valid pages that a step may cover.
const SAVED_PAGES: u64 = 4096;
/// Saving so many valid pages takes as long as another range.
pub(super) const GAP_SAVED: u64 = 128;

/// `own` is the layout of the guest's memory. On success all stale pages are missing, and noted.
pub(super) async fn until_sealed(
    holes: &mut Holes,
    own: &Layout,
    link: &mut Link,
    mut message: Postcopy,
) -> io::Result<()> {
    // First, or the kernel could fill holes to make a transparent huge page.
    holes.register(true)?;
    while let Postcopy::Stale { pages, group } = message {
        check(own, &pages)?;
        let mut stale = RoaringBitmap::new();
        for page in pages.into_iter().filter(|page| !holes.missing.contains(*page)) {
            stale.insert_range(holes.layout.around(page, group));
        }
        while !stale.is_empty() {
            step(holes, own, &mut stale).await?;
        }
        link.send(Postcopy::Settled).await;
        message = link.next().await?;
    }
    if message == Postcopy::Seal { holes.save() } else { Err(unexpected()) }
}

/// Discards the first runs of stale pages.
async fn step(holes: &mut Holes, own: &Layout, stale: &mut RoaringBitmap) -> io::Result<()> {
    let began = Instant::now();
    let covered = cover(stale, &holes.missing);
    let memory = holes.guest.placed.memory.clone();
    let saved = Vec::from_iter(&covered - &holes.missing - &*stale);
    let contents = read(&memory, own, &saved)?;
    let ranges = Vec::from_iter(runs(&covered));
    let at = Vec::from_iter(ranges.iter().flat_map(|run| holes.layout.addresses(run.clone())));
    let is_shared = holes.mapped.is_shared;
    let discard =
        move |it: &Guest| rackferry_userfault::discard(it.pid, it.pidfd.as_fd(), &at, is_shared);
    let failed = |error| io::Error::other(format!("cannot discard pages in QEMU: {error}"));
    holes.in_qemu(discard).await.map_err(failed)?;
    // If the kernel cannot split a large page of a file, it only clears the part.
    let is_hole = |at: Range<u64>| memory.is_hole(at.start / PAGE..at.end / PAGE);
    if is_shared
        && holes.unit == 1
        && !ranges.iter().flat_map(|run| own.addresses(run.clone())).all(is_hole)
    {
        return Err(io::Error::other("the kernel has kept pages that were discarded"));
    }
    *stale -= &covered;
    holes.missing |= covered;
    debug!(ranges = ranges.len(), saved = saved.len(), took = ?began.elapsed(), "discarded");
    holes.fill(&saved, contents.as_chunks().0).await
}

fn runs(pages: &RoaringBitmap) -> impl Iterator<Item = Range<u32>> {
    let mut pages = pages.iter();
    std::iter::from_fn(move || pages.next_range()).map(|run| *run.start()..run.end() + 1)
}

/// The first runs of stale pages, and the gaps between them that have few valid pages.
fn cover(stale: &RoaringBitmap, missing: &RoaringBitmap) -> RoaringBitmap {
    let (mut covered, mut saved) = (RoaringBitmap::new(), 0);
    let mut end = stale.min().unwrap_or(0);
    for mut run in runs(stale) {
        let gap = std::mem::replace(&mut end, run.end)..run.start;
        let valid = gap.len() as u64 - missing.range_cardinality(gap.clone());
        if valid < GAP_SAVED {
            saved += valid;
            run.start = gap.start;
        }
        if saved > SAVED_PAGES {
            break;
        }
        covered.insert_range(run);
    }
    covered
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn each_step_covers_stale_pages_and_few_others(pages in prop::collection::vec((0..200_000_u32, 1..30_u32), 1..900)) {
            let (mut stale, missing) = (RoaringBitmap::new(), RoaringBitmap::new());
            for (first, count) in pages {
                stale.insert_range(first..first + count);
            }
            while let Some(first) = stale.min() {
                let some = cover(&stale, &missing);
                prop_assert!(some.contains(first) && (&some - &stale).len() <= SAVED_PAGES);
                stale -= some;
            }
        }
    }

    #[test]
    fn scattered_pages_do_not_discard_a_large_vm() {
        let stale = RoaringBitmap::from_iter((0..1_u32 << 24).step_by(10_000));
        assert_eq!(cover(&stale, &RoaringBitmap::new()).len(), stale.len());
    }
}
