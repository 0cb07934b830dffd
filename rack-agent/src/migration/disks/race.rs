//! Whether a copy in the background gains on its guest's writes (decision 95).

use std::time::Duration;

/// Between two calls of [`Race::judge`].
pub const LAP: Duration = Duration::from_secs(5);
/// One lost lap may be a burst, or the start of a further disk.
const SLOWED_AFTER: u32 = 2;
const LOST_AFTER: u32 = 24;
/// Bytes per second that a guest may always write.
const LEAST: u64 = 256 << 10;
/// Equal disks may lag by so many bytes, and by this part of a lap.
const LAG_BYTES: u64 = 4 << 20;
const LAG_PART: u64 = 10;

/// Why a VM stays that has lost its race at full speed.
pub const NOT_SLOWED: &str = "its guest writes faster than they are copied, and --disruption none keeps it from being slowed down";

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    GoOn,
    /// To so many bytes per second.
    SlowDown(u64),
    GiveUp,
}

#[derive(Debug, Default)]
pub struct Race {
    copied: u64,
    backlog: Option<u64>,
    /// In a row.
    lost_laps: u32,
    /// The best rate of a lost lap: other laps may have sent references, which equal disks do not.
    best_rate: u64,
    limit: Option<u64>,
}

impl Race {
    /// By the bytes that were `copied` so far, and those that are left.
    pub fn judge(&mut self, copied: u64, backlog: u64) -> Verdict {
        let moved = copied.saturating_sub(std::mem::replace(&mut self.copied, copied));
        let rate = moved / LAP.as_secs();
        let Some(before) = self.backlog.replace(backlog) else { return Verdict::GoOn };
        // Without a backlog, one disk may wait for its flush while another is written.
        let gains = backlog == 0 || before.saturating_sub(backlog) >= moved / 4;
        self.lost_laps = if gains { 0 } else { self.lost_laps + 1 };
        match self.lost_laps {
            ..SLOWED_AFTER => Verdict::GoOn,
            SLOWED_AFTER..LOST_AFTER => {
                self.best_rate = self.best_rate.max(rate);
                let limit = self.limit.map_or(rate / 4, |limit| (limit / 2).min(rate / 4));
                Verdict::SlowDown(*self.limit.insert(limit.max(LEAST)))
            }
            _ => Verdict::GiveUp,
        }
    }

    /// Like [`Self::judge`], for disks that have been equal, and need only stay close.
    pub fn judge_equal(&mut self, copied: u64, backlog: u64) -> Verdict {
        let lag = LAG_BYTES + copied.saturating_sub(self.copied) / LAG_PART;
        self.judge(copied, if backlog > lag { backlog } else { 0 })
    }

    /// For a guest that was slowed down: the limit with which its disks stay equal.
    pub fn lasting_limit(&self) -> Option<u64> {
        self.limit.map(|limit| limit.max(self.best_rate / 4))
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{GiveUp, GoOn, SlowDown};
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The verdicts on a copy at 16 MiB/s.
    fn verdicts(backlogs_mib: &[u64]) -> Vec<Verdict> {
        let mut race = Race::default();
        (1..).zip(backlogs_mib).map(|(lap, mib)| race.judge(lap * 80 * MIB, mib * MIB)).collect()
    }

    #[test]
    fn only_a_guest_that_keeps_up_with_its_copy_is_slowed_down() {
        assert!(verdicts(&[500, 420, 9000, 8950, 8900]).iter().all(|it| *it == GoOn));
        let slowed = [GoOn, GoOn, SlowDown(4 * MIB), SlowDown(2 * MIB), GoOn];
        assert_eq!(verdicts(&[500, 490, 600, 600, 530]), slowed);
        assert_eq!(verdicts(&[1; 25])[23..], [SlowDown(LEAST), GiveUp]);
    }

    #[test]
    fn writes_that_leave_no_backlog_are_not_limited() {
        assert!(verdicts(&[0; 30]).iter().all(|it| *it == GoOn));
    }

    #[test]
    fn equal_disks_may_lag_but_not_fall_behind() {
        let mut race = Race::default();
        for (lap, mib) in (1..).zip([8, 8, 8, 8, 100]) {
            assert_eq!(race.judge_equal(lap * 80 * MIB, mib * MIB), GoOn);
        }
        assert_eq!(race.judge_equal(480 * MIB, 200 * MIB), SlowDown(4 * MIB));
    }

    #[test]
    fn a_deduplicated_lap_does_not_raise_the_lasting_limit() {
        let mut race = Race::default();
        for copied in [8000, 8080, 8160, 8240] {
            race.judge(copied * MIB, 500 * MIB);
        }
        assert_eq!(race.lasting_limit(), Some(4 * MIB));
    }

    #[test]
    fn a_copy_that_stands_still_is_not_the_guests_fault() {
        let mut race = Race::default();
        assert!((0..99).all(|lap| race.judge(MIB, lap * MIB) == GoOn));
    }
}
