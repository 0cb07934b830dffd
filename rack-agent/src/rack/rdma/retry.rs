//! Retry times of neighbours that could not be read. Pure: time is an argument.

use std::time::{Duration, Instant};

/// Pause after a first failure: a rack view that is late is there by then.
const FIRST: Duration = Duration::from_millis(100);
/// Longest pause.
const LONGEST: Duration = Duration::from_secs(60);

/// Failures in a row, each followed by a pause four times as long as the one before. A READ that
/// fails holds its pages up for a third of a second, so a fabric that is broken costs no more than
/// six of those, and then one a minute.
#[derive(Debug, Default)]
pub(super) struct Retry {
    pause: Duration,
    until: Option<Instant>,
}

impl Retry {
    /// Whether it may be tried now.
    pub(super) fn may_try(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    /// An attempt failed. What was under way together fails together, and counts once.
    pub(super) fn failed(&mut self, now: Instant) {
        if self.may_try(now) {
            self.pause = (self.pause * 4).clamp(FIRST, LONGEST);
            self.until = Some(now + self.pause);
        }
    }

    /// Pages were read.
    pub(super) fn worked(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_until_it_works() {
        let (mut retry, mut now) = (Retry::default(), Instant::now());
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert!(retry.may_try(now));
            retry.failed(now);
            retry.failed(now);
            let from = now;
            while !retry.may_try(now) {
                now += Duration::from_millis(100);
            }
            pauses.push(now.duration_since(from).as_millis());
        }
        assert_eq!(pauses, [100, 400, 1600, 6400, 25_600, 60_000, 60_000, 60_000]);
        retry.worked();
        retry.failed(now);
        assert!(retry.may_try(now + FIRST));
    }
}
