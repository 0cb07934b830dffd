//! Limits the pages and digests that are requested in the background, because a fault waits behind
//! them.

use std::collections::VecDeque;

use tokio::time::{Duration, Instant};

/// In pages.
const MIN: u32 = 8;
const MAX: u32 = 4096;
const REQUEST_MAX: u32 = 32;
/// They may queue for a twentieth of the time since the last fault, within these bounds.
const DELAY_MIN: Duration = Duration::from_millis(3);
const DELAY_MAX: Duration = Duration::from_millis(50);
/// On a link with such a round trip, they may also queue for a quarter of that.
const LONG: Duration = Duration::from_millis(12);
/// Open requests for digests: one for each millisecond of the round trip, within these bounds.
const ASKS_MIN: u128 = 8;
const ASKS_MAX: u128 = 64;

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
    /// The quickest answer. Unlike `base` it never rises, or the windows of several VMs would take
    /// each other's queues for a longer link, and lengthen them again and again.
    round_trip: Option<Duration>,
    /// When the open requests for digests were made.
    digests: VecDeque<Instant>,
}

impl Window {
    pub fn new(now: Instant) -> Self {
        Self {
            last_fault: now,
            requests: VecDeque::new(),
            size: MIN,
            base: Duration::MAX,
            round_trip: None,
            digests: VecDeque::new(),
        }
    }

    /// Opens a request for digests if there is room. That does not depend on the requests for pages,
    /// which are few if the rack has most contents.
    pub fn open_digests(&mut self, now: Instant) -> bool {
        let room = self.round_trip.unwrap_or_default().as_millis().clamp(ASKS_MIN, ASKS_MAX);
        let has_room = self.digests.len() < room as usize;
        self.digests.extend(has_room.then_some(now));
        has_room
    }

    /// The oldest request for digests is answered. None if there is none.
    pub fn close_digests(&mut self, now: Instant) -> Option<()> {
        let since = self.digests.pop_front()?;
        self.answered(now - since);
        Some(())
    }

    /// Opens a request of at least `unit` pages if there is room, and returns its size.
    pub fn open(&mut self, unit: u32, now: Instant) -> Option<u32> {
        let behind: u32 = self.requests.iter().map(|it| it.pages).sum();
        // The time of its own pages counts as a queue, so a long link gets small requests.
        let parts = if self.long_trip().is_some() { 16 } else { 2 };
        let pages = (self.size / parts).clamp(MIN / 2, REQUEST_MAX).max(unit);
        (behind == 0 || behind + pages <= self.size).then(|| {
            self.requests.push_back(Request { since: now, pages, behind });
            pages
        })
    }

    /// The oldest request is answered. None if there is none.
    pub fn close(&mut self, now: Instant) -> Option<()> {
        let Request { since, pages, behind } = self.requests.pop_front()?;
        let took = now - since;
        self.answered(took);
        // A queue that the smallest window meets is that of other traffic.
        self.base = if behind + pages <= MIN { took } else { self.base.min(took) };
        let queued = took - self.base;
        let usual = ((now - self.last_fault) / 20).clamp(DELAY_MIN, DELAY_MAX);
        // A fault waits for the round trip anyway, and a long link is never timed so exactly.
        let on_long_link = self.long_trip().unwrap_or_default() / 4;
        if queued > usual.max(on_long_link) {
            self.size = self.size.saturating_sub(pages / 4).max(MIN);
        } else if behind + pages >= self.size / 2 {
            // Round trips are few there, so each adds half while the link shows no queue.
            let is_free = behind + pages > MIN && queued < on_long_link / 4;
            self.size = MAX.min(self.size + if is_free { pages / 2 } else { pages / 4 });
        }
        Some(())
    }

    fn answered(&mut self, took: Duration) {
        self.round_trip = Some(self.round_trip.map_or(took, |least| least.min(took)));
    }

    fn long_trip(&self) -> Option<Duration> {
        self.round_trip.filter(|round_trip| *round_trip >= LONG)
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

    /// The guest faults all the time. Returns the pages that arrive in the ten round trips after the
    /// first twenty, and the longest queue meanwhile.
    fn over_long_link(page: Duration, trip: Duration) -> (u32, Duration) {
        let start = Instant::now();
        let (mut window, mut answers) = (Window::new(start), VecDeque::new());
        let (mut now, mut free, mut arrived, mut queue) = (start, start, 0, Duration::ZERO);
        while now < start + 30 * trip {
            while let Some(pages) = window.open(1, now) {
                free = free.max(now) + page * pages;
                answers.push_back((free + trip, pages));
            }
            let (at, pages) = answers.pop_front().unwrap();
            if at > start + 20 * trip {
                (arrived, queue) = (arrived + pages, queue.max(free - now));
            }
            (now, window.last_fault) = (at, at);
            window.close(now).unwrap();
        }
        (arrived, queue)
    }

    #[test]
    fn a_long_link_is_filled_and_its_queue_stays_shorter_than_itself() {
        // 40 Mbit/s, 100 Mbit/s and 1 Gbit/s.
        for page in [820, 330, 33].map(Duration::from_micros) {
            for trip in [20, 40, 100, 300].map(Duration::from_millis) {
                let (arrived, queue) = over_long_link(page, trip);
                let possible = 10.0 * trip.div_duration_f64(page).min(MAX.into());
                let is_filled = f64::from(arrived) > 0.85 * possible;
                assert!(is_filled && queue < trip, "{page:?}, {trip:?}: {arrived}, {queue:?}");
            }
        }
    }

    /// The longest queue within 30 s on a short link that `vms` share, whose guests fault all the
    /// time. They begin a second apart.
    fn shared_queue(vms: usize, page: Duration) -> Duration {
        let start = Instant::now();
        let (mut windows, mut answers) = (Vec::new(), VecDeque::new());
        let (mut now, mut free, mut queue) = (start, start, Duration::ZERO);
        while now < start + Duration::from_secs(30) {
            if windows.len() < vms && now >= start + Duration::from_secs(windows.len() as u64) {
                windows.push(Window::new(now));
            }
            for (vm, window) in windows.iter_mut().enumerate() {
                while let Some(pages) = window.open(1, now) {
                    free = free.max(now) + page * pages;
                    answers.push_back((free + Duration::from_micros(200), vm));
                }
            }
            queue = queue.max(free - now);
            let (at, vm) = answers.pop_front().unwrap();
            (now, windows[vm].last_fault) = (at, at);
            windows[vm].close(now).unwrap();
        }
        queue
    }

    #[test]
    fn the_queue_of_other_vms_does_not_pass_for_a_long_link() {
        for page in [330, 33].map(Duration::from_micros) {
            for vms in [2, 4] {
                let queue = shared_queue(vms, page);
                let allowed = (page * MIN + 2 * DELAY_MIN) * vms as u32;
                assert!(queue < allowed, "{vms} VMs, {page:?}: {queue:?}");
            }
        }
    }

    #[test]
    fn digests_fill_a_long_link_although_no_page_is_requested() {
        let open = |round_trip_ms| {
            let now = Instant::now();
            let mut window = Window::new(now);
            assert!(window.open_digests(now));
            window.close_digests(now + Duration::from_millis(round_trip_ms)).unwrap();
            (0..).take_while(|_| window.open_digests(now)).count()
        };
        assert_eq!([0, 40, 300].map(open), [8, 40, 64]);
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
