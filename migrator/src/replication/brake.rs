//! Slows down a guest that writes memory faster than its link carries it. Otherwise each epoch
//! would be longer than the last one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::progress::Progress;
use super::tracker::Tracker;

/// An epoch should take no longer to send.
const TRANSFER: Duration = Duration::from_secs(2);
/// An epoch that is sent within this slows no guest with ordinary pages.
const ADJUST_EVERY: Duration = Duration::from_millis(500);
/// A guest may always write so many pages in an epoch.
const LEAST_PAGES: u64 = 2048;

/// The pages that an epoch may have, if `pages` were sent in `time`.
pub(super) fn allowance(pages: u64, time: Duration) -> u64 {
    ((pages as f64 * TRANSFER.div_duration_f64(time)) as u64).max(LEAST_PAGES)
}

/// Runs while an epoch is sent, of which `copy_limit` pages may be copied.
pub(super) async fn apply(
    tracker: &Tracker,
    progress: &Progress,
    copy_limit: usize,
    at_once: bool,
) -> ! {
    let _release = Release(tracker);
    let began = Instant::now();
    let most = (copy_limit as u64 / 4 * 3).max(LEAST_PAGES);
    tracker.brake(at_once.then_some(most));
    let mut mark = progress.mark();
    let mut progressed = began;
    loop {
        sleep(ADJUST_EVERY).await;
        if std::mem::replace(&mut mark, progress.mark()) != mark {
            progressed = Instant::now();
        }
        let pages = allowance(tracker.pages_read(), began.elapsed()).min(most);
        // A backup that has failed must not slow the guest.
        tracker.brake((progressed.elapsed() < TRANSFER).then_some(pages));
    }
}

struct Release<'a>(&'a Tracker);

impl Drop for Release<'_> {
    fn drop(&mut self) {
        self.0.brake(None);
    }
}
