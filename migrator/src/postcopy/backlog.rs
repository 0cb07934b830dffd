//! Stale pages that the target has not discarded yet. Their discards would add to the downtime, so
//! QEMU's stream waits while they are too many.
//!
//! A guest may scatter its writes faster than they are discarded. Then ever larger groups of pages
//! are discarded with each, until its writes meet only pages that are missing anyway.

use std::time::{Duration, Instant};

use rackferry_migrator_protocol::frame::Postcopy;
use roaring::RoaringBitmap;

use super::discard::GAP_SAVED;
use crate::replication::layout::Layout;

/// Costs of the target, in pages of a long range: of a valid page that it saves and puts back, and
/// of about a millisecond.
const SAVE: u64 = 8;
const MS: u64 = 4096;
/// Groups grow once the stream has been held up for so long, and double after each step more.
const PATIENCE: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_millis(500);
/// Up to a transparent huge page.
const DOUBLINGS: u128 = 9;
/// Fits into a frame.
const MESSAGE_PAGES: usize = 1 << 16;

pub(super) struct Backlog {
    layout: Layout,
    /// What the target discards for the pages so far. Only costs depend on it.
    covered: RoaringBitmap,
    /// The end of the last group.
    end: u32,
    untold: Vec<u32>,
    untold_cost: u64,
    /// The cost of the one message that is not answered.
    open_cost: Option<u64>,
    most: u64,
    held: Duration,
    last_wait: Option<Instant>,
}

impl Backlog {
    /// It gets a fifth of the downtime limit.
    pub fn new(layout: Layout, limit_ms: u32) -> Self {
        let most = u64::from(limit_ms / 5).clamp(5, 60) * MS;
        let (covered, end, untold, untold_cost, open_cost, held, last_wait) = Default::default();
        Self { layout, covered, end, untold, untold_cost, open_cost, most, held, last_wait }
    }

    fn group(&self) -> u32 {
        1 << (self.held.saturating_sub(PATIENCE).as_millis() / STEP.as_millis()).min(DOUBLINGS)
    }

    pub fn push(&mut self, page: u32) {
        self.untold.push(page);
        if !self.covered.contains(page) {
            let group = self.layout.around(page, self.group());
            let gap = std::mem::replace(&mut self.end, group.end).abs_diff(group.start);
            self.untold_cost += GAP_SAVED.min(gap.into()) * SAVE + self.covered.insert_range(group);
        }
    }

    pub fn is_told(&self) -> bool {
        self.untold.is_empty()
    }

    /// The next message. Only the last one does not wait for the answer to the one before.
    pub fn message(&mut self, is_last: bool) -> Option<Postcopy> {
        (!self.is_told() && (is_last || self.open_cost.is_none())).then(|| {
            self.open_cost = Some(std::mem::take(&mut self.untold_cost));
            Postcopy::Stale { pages: std::mem::take(&mut self.untold), group: self.group() }
        })
    }

    /// The stream must wait for an answer.
    pub fn is_full(&self) -> bool {
        let is_long = self.untold.len() > MESSAGE_PAGES;
        self.open_cost.is_some_and(|open| is_long || open + self.untold_cost > self.most)
    }

    /// The stream waits. That puts the stop off, so the time since a recent wait counts, too.
    pub fn waits(&mut self, now: Instant, is_stopped: bool) {
        self.held += STEP.min(now - self.last_wait.replace(now).unwrap_or(now));
        if is_stopped {
            self.held = self.held.max(PATIENCE) + 5 * STEP;
        }
    }

    pub fn answered(&mut self) {
        self.open_cost = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pages of 64 GiB.
    const PAGES: u32 = 1 << 24;

    fn backlog() -> Backlog {
        Backlog::new(crate::postcopy::layout(std::slice::from_ref(&(0..PAGES.into()))), 300)
    }

    /// A pass with a target that answers only a stream that waits. Gives the size of each message.
    fn pass(backlog: &mut Backlog, first: u32, step: usize) -> Vec<usize> {
        let mut messages = Vec::new();
        for page in (first..PAGES).step_by(step) {
            backlog.push(page);
            if backlog.is_full() {
                let last = backlog.last_wait.unwrap_or_else(Instant::now);
                backlog.waits(last + Duration::from_millis(30), false);
                backlog.answered();
            }
            messages.extend(backlog.message(false));
        }
        messages.extend(backlog.message(true));
        let told = messages.into_iter().map(|message| match message {
            Postcopy::Stale { pages, .. } => pages,
            other => panic!("{other:?}"),
        });
        let told = Vec::from_iter(told);
        assert!(told.concat().into_iter().eq((first..PAGES).step_by(step)));
        told.iter().map(Vec::len).collect()
    }

    #[test]
    fn some_scattered_pages_go_in_small_steps_and_lose_no_others() {
        let mut backlog = backlog();
        assert!(pass(&mut backlog, 0, 2000).iter().all(|pages| *pages < 256));
        assert_eq!(backlog.group(), 1);
    }

    #[test]
    fn a_guest_that_keeps_scattering_is_soon_not_waited_for() {
        let mut backlog = backlog();
        let messages = [0, 100, 200].map(|first| pass(&mut backlog, first, 300).len());
        assert!(messages[0] > 50 * messages[2], "{messages:?}");
    }
}
