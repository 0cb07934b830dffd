//! The latest two passes of a copy, and whether they rule pre-copy out (decision 173).

use std::time::Duration;

use super::convergence::Convergence;
use super::stop::Sight;

/// A pass whose pages cross so much faster than those before it may change the outlook.
const FASTER: f64 = 1.1;

/// The first look at a pass.
#[derive(Debug, Clone, Copy, Default)]
struct Start {
    round: u32,
    at: Duration,
    /// What the pass had to send.
    dirty_bytes: f64,
    /// See [`Sight::sent_bytes`].
    sent_bytes: u64,
    /// The rate at which the pass before it ended, in guest bytes per second.
    rate: f64,
}

#[derive(Debug)]
pub(super) struct Passes {
    previous: Option<Start>,
    present: Start,
    looked_at: Duration,
    /// See [`Sight::measured_rate`].
    rate: f64,
}

impl Passes {
    pub fn new() -> Self {
        let present = Start { round: 1, ..Start::default() };
        Self { previous: None, present, looked_at: Duration::ZERO, rate: 0.0 }
    }

    pub fn look(&mut self, sight: &Sight) {
        let &Sight { round, at, sent_bytes, .. } = sight;
        let unseen = at.saturating_sub(std::mem::replace(&mut self.looked_at, at));
        let rate = std::mem::replace(&mut self.rate, sight.measured_rate as f64);
        if round != self.present.round {
            // On average a pass begins halfway between two looks.
            let missed = sight.last_pass_rate as f64 * unseen.as_secs_f64() / 2.0;
            let dirty_bytes = sight.left_bytes as f64 + missed;
            let start = Start { round, at, dirty_bytes, sent_bytes, rate };
            self.previous = Some(std::mem::replace(&mut self.present, start));
        }
    }

    /// How long the longer one of them has taken so far; in the first pass that is not known.
    pub fn longest(&self) -> Duration {
        let previous = self.previous.map(|previous| self.present.at.saturating_sub(previous.at));
        previous.unwrap_or(Duration::MAX).max(self.age())
    }

    fn age(&self) -> Duration {
        self.looked_at.saturating_sub(self.present.at)
    }

    /// Whether they rule pre-copy out at the latest look, which is `sight`.
    pub fn rule_out(&self, sight: &Sight, rule: &Convergence) -> bool {
        let present = self.present;
        let is_whole = |it: &Start| it.round > 1 && it.round + 1 == present.round;
        let Some(previous) = self.previous.filter(is_whole) else { return false };
        let took = present.at.saturating_sub(previous.at);
        let sent = present.sent_bytes.saturating_sub(previous.sent_bytes) as f64;
        // With auto-converge, QEMU also counts a new pass in the middle of a long one.
        let gain = (previous.dirty_bytes - present.dirty_bytes) / sent.min(previous.dirty_bytes);
        let takes = self.age() + Duration::from_millis(sight.stop_ms.into());
        let Some(trial) = rule.rules_out_after(gain, took.min(takes)) else { return false };
        let rate = present.rate.max(sent / took.as_secs_f64());
        let sent_since = sight.sent_bytes.saturating_sub(present.sent_bytes) as f64;
        self.age() >= trial && sent_since <= FASTER * rate * self.age().as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::super::convergence::Disruption;
    use super::super::source::Phase;
    use super::super::stop::Stop;
    use super::*;

    const RATE: f64 = 5e6;

    /// Plays passes, from the first on, each with its megabytes and its multiple of [`RATE`].
    /// Returns the pass in which pre-copy is ruled out, and the whole seconds for which it has run.
    fn ruled_out(limit_ms: u32, passes: &[(f64, f64)]) -> Option<(u32, u64)> {
        let mut stop = Stop::new(Disruption::Brief, limit_ms);
        let (mut at, mut sent) = (Duration::ZERO, 0.0);
        for (round, (megabytes, speed)) in (1..).zip(passes) {
            let (began, rate) = (at, RATE * speed);
            let mut left = megabytes * 1e6;
            while left > 0.0 {
                let step = left.min(rate * 0.06);
                at += Duration::from_secs_f64(step / rate);
                left -= step;
                sent += if round > 1 { step } else { 0.0 };
                let sight = Sight {
                    at,
                    round,
                    first_pass_done: round > 1,
                    stopped: false,
                    stop_ms: (left / rate * 1e3) as u32 + 8,
                    last_pass_rate: RATE as u64,
                    measured_rate: rate as u64,
                    queue_ms: 0,
                    sent_bytes: sent as u64,
                    left_bytes: left as u64,
                };
                stop.look(&sight, &Phase::Switching);
                if stop.is_ruled_out() {
                    return Some((round, (at - began).as_secs()));
                }
            }
        }
        None
    }

    #[test]
    fn long_passes_that_gain_nothing_rule_pre_copy_out_early_in_the_third() {
        assert_eq!(ruled_out(300, &[(12.6, 1.0); 9]), Some((3, 1)));
        assert_eq!(ruled_out(300, &[(160.0, 1.0); 9]), Some((3, 10)));
    }

    #[test]
    fn passes_that_shrink_slowly_do_not() {
        let passes = Vec::from_iter((0..60).map(|pass| (200.0 * 0.95_f64.powi(pass), 1.0)));
        assert_eq!(ruled_out(300, &passes), None);
    }

    #[test]
    fn passes_that_a_limit_might_hold_do_not() {
        assert_eq!(ruled_out(300, &[(9.0, 1.0); 9]), None);
        assert_eq!(ruled_out(2000, &[(12.6, 1.0); 9]), None);
    }

    #[test]
    fn deltas_that_speed_the_third_pass_up_get_their_chance() {
        let with = |fourth| ruled_out(300, &[(99.0, 1.0), (99.0, 1.0), (99.0, 1.3), fourth]);
        assert_eq!([(80.0, 1.3), (99.0, 1.3)].map(with), [None, Some((4, 5))]);
    }
}
