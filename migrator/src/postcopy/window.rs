//! Limits the pages that are requested in the background, because a fault waits behind them.

use std::collections::VecDeque;

use tokio::time::{Duration, Instant};

/// In pages.
const MIN: u32 = 8;
const MAX: u32 = 4096;
const REQUEST_MAX: u32 = 32;
/// They may queue for a twentieth of the time since the last fault, within these bounds.
const DELAY_MIN: Duration = Duration::from_millis(3);
const DELAY_MAX: Duration = Duration::from_millis(50);

struct Request {
    since: Instant,
    pages: u32,
    /// Pages that were open before it.
    behind: u32,
}

pub(super) struct Window {
    pub last_fault: Instant,
    requests: VecDeque<Request>,
    size: u32,
    /// What an answer takes without a queue of ours.
    base: Duration,
}

impl Window {
    pub fn new(now: Instant) -> Self {
        Self { last_fault: now, requests: VecDeque::new(), size: MIN, base: Duration::MAX }
    }

    /// Opens a request of at least `unit` pages if there is room, and returns its size.
    pub fn open(&mut self, unit: u32, now: Instant) -> Option<u32> {
        let behind: u32 = self.requests.iter().map(|it| it.pages).sum();
        let pages = (self.size / 2).min(REQUEST_MAX).max(unit);
        (behind == 0 || behind + pages <= self.size).then(|| {
            self.requests.push_back(Request { since: now, pages, behind });
            pages
        })
    }

    /// The oldest request is answered. None if there is none.
    pub fn close(&mut self, now: Instant) -> Option<()> {
        let Request { since, pages, behind } = self.requests.pop_front()?;
        let took = now - since;
        // A queue that the smallest window meets is that of other traffic.
        self.base = if behind + pages <= MIN { took } else { self.base.min(took) };
        if took > self.base + ((now - self.last_fault) / 20).clamp(DELAY_MIN, DELAY_MAX) {
            self.size = self.size.saturating_sub(pages / 4).max(MIN);
        } else if behind + pages >= self.size / 2 {
            self.size = MAX.min(self.size + pages / 4);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window's final size, while the guest faults all the time. A link takes
    /// `page_us` for a page, and other traffic adds `foreign_ms` after a while.
    fn open_pages(page_us: u64, foreign_ms: u64) -> u32 {
        let mut now = Instant::now();
        let (mut window, mut free, mut answers) = (Window::new(now), now, VecDeque::new());
        for round in 0..2000 {
            while let Some(pages) = window.open(1, now) {
                free = free.max(now) + Duration::from_micros(page_us) * pages;
                let foreign = Duration::from_millis(if round > 100 { foreign_ms } else { 0 });
                answers.push_back(free + foreign);
            }
            now = answers.pop_front().unwrap();
            window.last_fault = now;
            window.close(now).unwrap();
        }
        window.size
    }

    #[test]
    fn a_slow_link_has_a_short_queue() {
        assert!(open_pages(1000, 0) <= 16);
    }

    #[test]
    fn a_queue_of_other_traffic_does_not_starve_the_pull() {
        assert!(open_pages(10, 20) >= 1500);
    }
}
