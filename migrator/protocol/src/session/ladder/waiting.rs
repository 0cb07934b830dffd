//! Tells a slow target from a slow link: only behind a slow link does the target wait for frames.

use std::time::Duration;

/// Time over which a target's waiting is judged.
const JUDGED_OVER: Duration = Duration::from_millis(20);

/// How much of its time a target waits, by what it says.
#[derive(Debug, Default)]
pub struct Waiting {
    since: Duration,
    waited: Duration,
    part: Option<f64>,
}

impl Waiting {
    /// At a time of this session the target says that it has waited for so long altogether.
    pub fn told(&mut self, now: Duration, waited: Duration) {
        let passed = now.saturating_sub(self.since);
        if passed >= JUDGED_OVER {
            let more = waited.saturating_sub(self.waited);
            self.part = Some(more.as_secs_f64() / passed.as_secs_f64());
            (self.since, self.waited) = (now, waited);
        }
    }

    /// The part of its time, 0..1; none if it has not said enough.
    pub fn part(&self) -> Option<f64> {
        self.part
    }
}
