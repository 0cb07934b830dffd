//! The target discards stale pages until the source seals their set.
//!
//! Each range costs a system call by `ptrace`, as much as copying a hundred pages. So a few ranges
//! cover many runs, and the valid pages between those are saved and put back.

use std::cmp::Reverse;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use futures::FutureExt;
use rackferry_migrator_protocol::frame::Postcopy;
use roaring::RoaringBitmap;
use tokio::task::yield_now;
use tracing::debug;

use super::holes::Holes;
use super::link::{Link, unexpected};
use super::puller::Guest;
use super::{PAGE, check, read};
use crate::replication::layout::Layout;

/// A step with more runs may cover more valid pages than it saves. Those become missing.
const RANGES: usize = 256;
const SAVED_PAGES: usize = 4096;
/// Saving so many valid pages takes as long as another range.
const GAP_SAVED: u64 = 128;
/// So does discarding so many.
const GAP_LOST: u64 = 1024;
/// After so long behind the source, steps take more runs, or the backlog would add to the downtime.
const PATIENCE: Duration = Duration::from_secs(5);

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
    let mut behind = None;
    loop {
        match message {
            Some(Postcopy::Stale(pages)) => {
                check(own, &pages)?;
                for page in pages.into_iter().filter(|page| !holes.missing.contains(*page)) {
                    stale.insert_range(holes.layout.around(page, 1));
                }
            }
            Some(Postcopy::Seal) => {
                step(holes, own, usize::MAX, &mut stale).await?;
                return holes.save();
            }
            Some(_) => return Err(unexpected()),
            None => {
                let is_late = behind.get_or_insert_with(Instant::now).elapsed() > PATIENCE;
                step(holes, own, if is_late { 32 * RANGES } else { RANGES }, &mut stale).await?;
            }
        }
        message = if stale.is_empty() {
            behind = None;
            link.send(Postcopy::Settled).await;
            Some(link.next().await?)
        } else {
            yield_now().await;
            link.next().now_or_never().transpose()?
        };
    }
}

/// Discards the first `most` runs of stale pages.
async fn step(
    holes: &mut Holes,
    own: &Layout,
    most: usize,
    stale: &mut RoaringBitmap,
) -> io::Result<()> {
    let began = Instant::now();
    let covered = cover(&runs(stale, most), &holes.missing);
    if covered.is_empty() {
        return Ok(());
    }
    let memory = holes.guest.placed.memory.clone();
    let valid = &covered - &holes.missing - &*stale;
    let saved = Vec::from_iter(valid.iter().take(SAVED_PAGES));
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
        && !ranges.iter().flat_map(|run| own.addresses(run.clone())).all(is_hole)
    {
        return Err(io::Error::other("the kernel has kept pages that were discarded"));
    }
    *stale -= &covered;
    holes.missing |= covered;
    debug!(most, ranges = ranges.len(), valid = valid.len(), took = ?began.elapsed(), "discarded");
    holes.fill(&saved, contents.as_chunks().0).await
}

fn runs(pages: &RoaringBitmap, most: usize) -> Vec<Range<u32>> {
    let mut pages = pages.iter();
    std::iter::from_fn(|| pages.next_range())
        .map(|run| *run.start()..run.end() + 1)
        .take(most)
        .collect()
}

/// Few ranges with all these runs, and few pages that are not missing anyway.
fn cover(runs: &[Range<u32>], missing: &RoaringBitmap) -> RoaringBitmap {
    let mut covered = RoaringBitmap::new();
    let Some((first, last)) = runs.first().zip(runs.last()) else { return covered };
    covered.insert_range(first.start..last.end);
    let gaps = runs.windows(2).map(|pair| pair[0].end..pair[1].start);
    let valid = gaps.map(|gap| (gap.len() as u64 - missing.range_cardinality(gap.clone()), gap));
    let mut gaps = Vec::from_iter(valid);
    gaps.sort_unstable_by_key(|(valid, _)| Reverse(*valid));
    let mut left: u64 = gaps.iter().map(|(valid, _)| valid).sum();
    for (cuts, (valid, gap)) in gaps.into_iter().enumerate() {
        let pays = valid >= GAP_SAVED || left > SAVED_PAGES as u64;
        if valid < GAP_LOST && (cuts >= RANGES || !pays) {
            break;
        }
        covered.remove_range(gap);
        left -= valid;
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
        fn all_stale_pages_are_covered_and_a_usual_step_loses_no_other(pages in prop::collection::vec((0..200_000_u32, 1..30_u32), 1..900)) {
            let (mut stale, missing) = (RoaringBitmap::new(), RoaringBitmap::new());
            for (first, count) in pages {
                stale.insert_range(first..first + count);
            }
            let all = cover(&runs(&stale, usize::MAX), &missing);
            prop_assert!(stale.is_subset(&all) && runs(&all, usize::MAX).len() <= RANGES + 1);
            let some = cover(&runs(&stale, RANGES), &missing);
            prop_assert!((some - stale).len() <= SAVED_PAGES as u64);
        }
    }

    #[test]
    fn scattered_pages_do_not_discard_a_large_vm() {
        let stale = RoaringBitmap::from_iter((0..1_u32 << 24).step_by(10_000));
        assert_eq!(cover(&runs(&stale, usize::MAX), &RoaringBitmap::new()).len(), stale.len());
    }
}
