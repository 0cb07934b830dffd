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
}

#[derive(Debug)]
pub(super) struct Passes {
    previous: Option<Start>,
    present: Start,
    looked_at: Duration,
    /// The latest look before a rewritten page has crossed. The second pass waits for the backlog
    /// of the first.
    unsent_at: Duration,
}

impl Passes {
    pub fn new() -> Self {
        let present = Start { round: 1, ..Start::default() };
        Self { previous: None, present, looked_at: Duration::ZERO, unsent_at: Duration::ZERO }
    }

    pub fn look(&mut self, sight: &Sight) {
        let &Sight { round, at, sent_bytes, .. } = sight;
        let unseen = at.saturating_sub(std::mem::replace(&mut self.looked_at, at));
        if sent_bytes == 0 {
            self.unsent_at = at;
        }
        if round != self.present.round {
            // On average a pass begins halfway between two looks.
            let missed = sight.last_pass_rate as f64 * unseen.as_secs_f64() / 2.0;
            let dirty_bytes = sight.left_bytes as f64 + missed;
            let start = Start { round, at, dirty_bytes, sent_bytes };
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
        // The gain was made at the mean rate of that pass, however fast it was in the end.
        let crossed_for = present.at.saturating_sub(previous.at.max(self.unsent_at));
        let rate = if crossed_for.is_zero() { 0.0 } else { sent / crossed_for.as_secs_f64() };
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
        ruled_out_over(|_| 1.0, 0.0, limit_ms, passes)
    }

    /// The same over a `link` of which the VM gets a share that changes by the second. The second
    /// pass begins with a `backlog` of so many megabytes of the first.
    fn ruled_out_over(
        link: fn(u64) -> f64,
        backlog: f64,
        limit_ms: u32,
        passes: &[(f64, f64)],
    ) -> Option<(u32, u64)> {
        let mut stop = Stop::new(Disruption::Brief, limit_ms);
        let (mut at, mut sent) = (Duration::ZERO, 0.0);
        for (round, (megabytes, speed)) in (1..).zip(passes) {
            let (began, dirty) = (at, megabytes * 1e6);
            let mut left = dirty + if round == 2 { backlog * 1e6 } else { 0.0 };
            while left > 0.0 {
                let rate = RATE * speed * link(at.as_secs());
                let step = left.min(rate * 0.06);
                at += Duration::from_secs_f64(step / rate);
                left -= step;
                sent += if round > 1 && left < dirty { step } else { 0.0 };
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
                    left_bytes: left.min(dirty) as u64,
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
    fn a_backlog_of_the_first_pass_does_not_make_the_third_look_faster() {
        assert_eq!(ruled_out_over(|_| 1.0, 8.0, 300, &[(12.6, 1.0); 9]), Some((3, 1)));
    }

    /// The guest writes 1.5 MB/s. Three other VMs leave the link shortly before its second pass ends.
    #[test]
    fn a_pass_that_the_link_has_held_up_does_not_count_once_that_is_over() {
        let passes = [40.0, 48.0, 55.0, 16.5, 5.0, 1.5, 0.5].map(|megabytes| (megabytes, 1.0));
        let link = |second| if second < 68 { 0.25 } else { 1.0 };
        assert_eq!(ruled_out_over(link, 0.0, 300, &passes), None);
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
