//! The target discards stale pages until the source seals their set.
//!
//! Each range costs a system call by `ptrace`, as much as copying a hundred pages. So a few ranges
//! cover many runs, and the valid pages between those are saved and put back.

use std::cmp::Reverse;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;

use futures::FutureExt;
use rackferry_migrator_protocol::frame::Postcopy;
use roaring::RoaringBitmap;
use tokio::task::yield_now;

use super::holes::Holes;
use super::link::{Link, unexpected};
use super::puller::Guest;
use super::{PAGE, check, read};
use crate::replication::layout::Layout;

/// These bound a step, of which the downtime has two at most. In the last step, further valid
/// pages between the runs become missing.
const RANGES: usize = 16;
const SAVED_PAGES: usize = 2048;
/// Fewer valid pages are not worth a range.
const GAP_MIN: u64 = 32;

/// `own` is the layout of the guest's memory. On success all stale pages are missing, and noted.
pub(super) async fn until_sealed(
    holes: &mut Holes,
    own: &Layout,
    link: &mut Link,
    first: Postcopy,
) -> io::Result<()> {
    // First, or the kernel could fill holes to make a transparent huge page.
    holes.register(true)?;
    let mut stale = RoaringBitmap::new();
    let mut message = Some(first);
    loop {
        match message {
            Some(Postcopy::Stale(pages)) => {
                check(own, &pages)?;
                for page in pages.into_iter().filter(|page| !holes.missing.contains(*page)) {
                    stale.insert_range(holes.layout.around(page, 1));
                }
            }
            Some(Postcopy::Seal) => {
                let covered = cover(&runs(&stale, usize::MAX), &holes.missing);
                step(holes, own, covered, &mut stale).await?;
                return holes.save();
            }
            Some(_) => return Err(unexpected()),
            None => {
                let covered = cover_some(&stale, &holes.missing);
                step(holes, own, covered, &mut stale).await?;
            }
        }
        message = if stale.is_empty() {
            link.send(Postcopy::Settled).await;
            Some(link.next().await?)
        } else {
            yield_now().await;
            link.next().now_or_never().transpose()?
        };
    }
}

async fn step(
    holes: &mut Holes,
    own: &Layout,
    covered: RoaringBitmap,
    stale: &mut RoaringBitmap,
) -> io::Result<()> {
    if covered.is_empty() {
        return Ok(());
    }
    let memory = holes.guest.placed.memory.clone();
    let saved = Vec::from_iter((&covered - &holes.missing - &*stale).iter().take(SAVED_PAGES));
    let contents = read(&memory, own, &saved)?;
    let ranges = runs(&covered, usize::MAX);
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
        && !ranges.into_iter().flat_map(|run| own.addresses(run)).all(is_hole)
    {
        return Err(io::Error::other("the kernel has kept pages that were discarded"));
    }
    *stale -= &covered;
    holes.missing |= covered;
    holes.fill(&saved, contents.as_chunks().0).await
}

fn runs(pages: &RoaringBitmap, most: usize) -> Vec<Range<u32>> {
    let mut pages = pages.iter();
    std::iter::from_fn(|| pages.next_range())
        .map(|run| *run.start()..run.end() + 1)
        .take(most)
        .collect()
}

/// At most [`RANGES`] ranges with all these runs, and few pages that are not missing anyway.
fn cover(runs: &[Range<u32>], missing: &RoaringBitmap) -> RoaringBitmap {
    let mut covered = RoaringBitmap::new();
    let Some((first, last)) = runs.first().zip(runs.last()) else { return covered };
    covered.insert_range(first.start..last.end);
    let gaps = runs.windows(2).map(|pair| pair[0].end..pair[1].start);
    let valid = gaps.map(|gap| (gap.len() as u64 - missing.range_cardinality(gap.clone()), gap));
    let mut gaps = Vec::from_iter(valid.filter(|(valid, _)| *valid >= GAP_MIN));
    gaps.sort_unstable_by_key(|(valid, _)| Reverse(*valid));
    for (_, gap) in gaps.into_iter().take(RANGES - 1) {
        covered.remove_range(gap);
    }
    covered
}

/// Covers the first stale pages, so that all valid pages between them can be saved.
fn cover_some(stale: &RoaringBitmap, missing: &RoaringBitmap) -> RoaringBitmap {
    let mut runs = runs(stale, SAVED_PAGES);
    loop {
        let covered = cover(&runs, missing);
        if (&covered - missing - stale).len() <= SAVED_PAGES as u64 {
            return covered;
        }
        runs.truncate(runs.len() / 2);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn few_ranges_cover_all_stale_pages(pages in prop::collection::vec((0..200_000_u32, 1..300_u32), 1..200)) {
            let (mut stale, missing) = (RoaringBitmap::new(), RoaringBitmap::new());
            for (first, count) in pages {
                stale.insert_range(first..first + count);
            }
            let all = cover(&runs(&stale, usize::MAX), &missing);
            prop_assert!(stale.is_subset(&all) && runs(&all, usize::MAX).len() <= RANGES);
            prop_assert_eq!(cover_some(&stale, &missing).min(), stale.min());
        }
    }
}
