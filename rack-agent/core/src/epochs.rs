//! How long a protected VM runs between two checkpoints.

use std::ops::RangeInclusive;
use std::time::Duration;

use rackferry_model::protection::ProtectionMode;

const STANDBY: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(5);
const FULL: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Pacer {
    /// A moving average, so that one slow pause does not keep clients waiting.
    pause: Option<Duration>,
}

impl Pacer {
    /// The time from the start of this pause to the next. Packets that wait end the epoch as soon
    /// as the range allows.
    pub fn next(
        &mut self,
        pause: Duration,
        mode: ProtectionMode,
        budget_percent: u32,
    ) -> RangeInclusive<Duration> {
        let pause = *self.pause.insert(self.pause.map_or(pause, |mean| (mean * 7 + pause) / 8));
        let within = |range: RangeInclusive<_>| {
            (pause * 100 / budget_percent.max(1)).clamp(*range.start(), *range.end())
        };
        match mode {
            ProtectionMode::Standby => within(STANDBY)..=within(STANDBY),
            ProtectionMode::Full => within(FULL)..=*FULL.end(),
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
            (2, Full, 50, 10, 1000),
            (900, Full, 5, 1000, 1000),
        ] {
            assert_eq!(Pacer::default().next(ms(pause), mode, budget), ms(least)..=ms(most));
        }
        let mut pacer = Pacer::default();
        pacer.next(ms(5), Full, 5);
        assert_eq!(*pacer.next(ms(45), Full, 5).start(), ms(200));
    }
}
