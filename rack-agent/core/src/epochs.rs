//! How long a protected VM runs between two checkpoints.

use std::ops::RangeInclusive;
use std::time::Duration;

use rackferry_model::protection::ProtectionMode;

const STANDBY: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(5);
/// An epoch of full mode for which no packet waits.
const IDLE: Duration = Duration::from_secs(1);
/// The budget of so long can be saved.
const SAVED: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Pacer {
    /// A moving average, so that one slow pause does not keep clients waiting.
    pause: Option<Duration>,
    /// The time in which the budget pays for the pauses so far.
    debt: Duration,
}

impl Pacer {
    /// The time from the start of this pause to the next; the last one began `epoch` earlier.
    /// Packets that wait end the epoch as soon as the range allows.
    pub fn next(
        &mut self,
        epoch: Duration,
        pause: Duration,
        mode: ProtectionMode,
        budget_percent: u32,
    ) -> RangeInclusive<Duration> {
        let cost = |pause: Duration| pause * 100 / budget_percent.max(1);
        let mean = *self.pause.insert(self.pause.map_or(pause, |mean| (mean * 7 + pause) / 8));
        self.debt = (self.debt.saturating_sub(epoch) + cost(mean)).min(SAVED + IDLE);
        let standby = cost(mean).clamp(*STANDBY.start(), *STANDBY.end());
        match mode {
            ProtectionMode::Standby => standby..=standby,
            ProtectionMode::Full => self.debt.saturating_sub(SAVED)..=IDLE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ProtectionMode::{Full, Standby};

    #[test]
    fn epochs_follow_the_budget_within_the_limits_of_their_mode() {
        let ms = Duration::from_millis;
        for (pause, mode, budget, least, most) in [
            (5, Standby, 5, 1000, 1000),
            (100, Standby, 5, 2000, 2000),
            (900, Standby, 5, 5000, 5000),
            (5, Full, 5, 100, 1000),
            (2, Full, 50, 4, 1000),
            (900, Full, 5, 1000, 1000),
        ] {
            let mut pacer = Pacer::default();
            let next =
                |last: RangeInclusive<_>, _| pacer.next(*last.start(), ms(pause), mode, budget);
            assert_eq!((0..1000).fold(ms(0)..=ms(0), next), ms(least)..=ms(most));
        }
    }

    #[test]
    fn a_burst_spends_the_budget_that_was_saved() {
        let ms = Duration::from_millis;
        let mut pacer = Pacer::default();
        let mut wait = |epoch, pause| *pacer.next(ms(epoch), ms(pause), Full, 5).start();
        assert_eq!((0..).take_while(|_| wait(0, 5).is_zero()).count(), 20);
        assert_eq!([wait(100, 45), wait(1000, 5)], [ms(200), ms(0)]);
    }
}
