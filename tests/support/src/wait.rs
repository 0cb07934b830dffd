//! Polling with a time limit.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// How long and how often to poll.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    limit: Duration,
    interval: Duration,
}

impl Wait {
    /// Polls every 100 ms.
    pub const fn within(limit: Duration) -> Self {
        Self { limit, interval: Duration::from_millis(100) }
    }

    pub const fn every_ms(self, interval: u64) -> Self {
        Self { interval: Duration::from_millis(interval), ..self }
    }

    /// The first value or error of `look`; `None` at the limit.
    pub fn try_find<T, E>(
        self,
        mut look: impl FnMut() -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        let began = Instant::now();
        loop {
            let found = look()?;
            if found.is_some() || began.elapsed() >= self.limit {
                return Ok(found);
            }
            std::thread::sleep(self.interval);
        }
    }

    /// The first value of `look`; `None` at the limit.
    #[must_use]
    pub fn find<T>(self, mut look: impl FnMut() -> Option<T>) -> Option<T> {
        let Ok(found) = self.try_find(|| Ok::<_, !>(look()));
        found
    }

    /// The first success of `attempt`; its last error at the limit.
    pub fn retry<T, E>(self, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        let began = Instant::now();
        loop {
            match attempt() {
                Err(_) if began.elapsed() < self.limit => std::thread::sleep(self.interval),
                last => return last,
            }
        }
    }

    /// Whether the condition comes true in time.
    #[must_use]
    pub fn sees(self, mut holds: impl FnMut() -> bool) -> bool {
        self.find(|| holds().then_some(())).is_some()
    }

    /// Panics at the limit.
    #[track_caller]
    pub fn until(self, what: &str, holds: impl FnMut() -> bool) {
        assert!(self.sees(holds), "waited {:?} in vain: {what}", self.limit);
    }

    /// Fails at the limit, or with the first error of `holds`.
    pub fn try_until(self, what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
        let found = self.try_find(|| holds().map(|is_so| is_so.then_some(())))?;
        found.with_context(|| format!("waited {:?} in vain: {what}", self.limit))
    }
}

/// Waits for a state. The limit only ends a test that would hang.
#[track_caller]
pub fn wait_until(what: &str, holds: impl FnMut() -> bool) {
    Wait::within(Duration::from_secs(120)).until(what, holds);
}
