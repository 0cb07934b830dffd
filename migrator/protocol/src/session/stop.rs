//! Conditions for stopping the VM, and the time-out of its switchover.
//!
//! One look at QEMU and the link follows another. Each is a forecast of the stop, which
//! [`Convergence`] judges; the verdict is an event for the [`Source`](super::source::Source)
//! machine, and what QEMU is to be told.

use std::collections::VecDeque;
use std::time::Duration;

use super::convergence::{Advice, Convergence, Disruption, Look, UNBOUNDED_MS};
use super::passes::Passes;
use super::source::{Event, Phase};

/// The source waits at least this long for the coordinator's decision, with the VM stopped, before
/// it takes the move back.
pub const DECISION_TIMEOUT: Duration = Duration::from_millis(1500);

/// A stopped VM that the target has not loaded by then goes on at the source: ten times what the
/// worst of its last passes may take, and short enough for its clients' connections to survive a
/// cut link. A longer limit raises it: see [`timeout_of`].
pub const LOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// In verify mode a target has at most so long to load: it hashes the whole memory before it says
/// that it has loaded.
pub const LOAD_TIMEOUT_VERIFY: Duration = Duration::from_secs(60);

/// Memory that a target hashes in a second at least, on a host that is busy with much else, bytes.
const HASHED_LEAST: u64 = 32 << 20;

/// A VM whose stop has no limit is waited for this many times its forecast, which may be off by as
/// much when the link is shared.
pub const LOAD_FORECASTS: u32 = 4;

/// But not longer than this, unless the forecast itself needs it: after two minutes no client's
/// connection to the VM is left to be saved.
pub const LOAD_TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// A rest that is never worth another pass, bytes.
pub const REST_LEAST: u64 = 64 << 10;

/// What is kept of a raised limit for device state and start, milliseconds.
const RESERVE_MS: u64 = 100;

/// Looks among which QEMU's highest rate is sought: about a second.
const LOOKS: usize = 16;

/// The time-out of a pause that may last so many milliseconds. A forecast may be off by half, and
/// device state takes its own time.
pub fn timeout_of(pause_ms: u32) -> Duration {
    LOAD_TIMEOUT.max(2 * Duration::from_millis(pause_ms.into()) + Duration::from_secs(1))
}

/// The part of the VM's limit that its last pages may take, with those that are on their way. Never
/// all of it: load and start need theirs.
///
/// It begins small and grows while the VM runs on: one more pass leaves an idle guest next to
/// nothing to send while it is stopped, and a busy one is not stopped later for it than its clients
/// would notice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Share {
    /// A 64th.
    #[default]
    Least,
    /// A 16th.
    Little,
    /// A quarter: device state and messages usually take more.
    Quarter,
    /// Half for what QEMU has left, and two thirds in all.
    Half,
}

impl Share {
    /// The next larger one, and after how long a VM that still runs gets it. QEMU takes up a change
    /// within 100 ms.
    pub const fn next(self) -> Option<(Duration, Self)> {
        match self {
            Self::Least => Some((Duration::from_millis(150), Self::Little)),
            Self::Little => Some((Duration::from_millis(150), Self::Quarter)),
            Self::Quarter => Some((Duration::from_secs(3), Self::Half)),
            Self::Half => None,
        }
    }

    const fn of(self, limit_ms: u64) -> u64 {
        match self {
            Self::Least => limit_ms / 64,
            Self::Little => limit_ms / 16,
            Self::Quarter => limit_ms / 4,
            Self::Half => limit_ms * 2 / 3,
        }
    }
}

/// One look at QEMU and the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sight {
    /// Since the session began.
    pub at: Duration,
    /// Number of the pass, from 1.
    pub round: u32,
    /// The first full pass is over.
    pub first_pass_done: bool,
    /// The VM is stopped already.
    pub stopped: bool,
    /// How long the VM would be stopped now, milliseconds; `u32::MAX`: not known.
    pub stop_ms: u32,
    /// Guest bytes per second at which the last pass goes; 0 if that is not known.
    pub last_pass_rate: u64,
    /// Guest bytes per second at which rewritten pages have crossed lately.
    pub measured_rate: u64,
    /// How long it takes to deliver what QEMU has sent already, milliseconds.
    pub queue_ms: u32,
    /// Guest bytes of all rewritten pages that have crossed so far.
    pub sent_bytes: u64,
    /// Dirty memory that QEMU has still to send in this pass, bytes.
    pub left_bytes: u64,
}

/// What follows from a look.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// For the machine.
    pub event: Option<Event>,
    /// The limit was raised: QEMU is to be told, and to slow the guest down if it can.
    pub raised: bool,
}

/// Decides about one VM. Bounded: it keeps the latest looks and the longest forecast.
#[derive(Debug)]
pub struct Stop {
    convergence: Convergence,
    wanted_ms: u32,
    forecast_ms: u32,
    longest_ms: u32,
    last_pass_rate: u64,
    queue_ms: u32,
    /// The times and sent bytes of the latest looks.
    sent: VecDeque<(Duration, u64)>,
    passes: Passes,
    is_ruled_out: bool,
    gave_up: bool,
}

impl Stop {
    /// For a copy that begins; `limit_ms` is how long the VM may be stopped.
    pub fn new(disruption: Disruption, limit_ms: u32) -> Self {
        Self {
            convergence: Convergence::new(disruption, limit_ms),
            wanted_ms: limit_ms,
            forecast_ms: 0,
            longest_ms: 0,
            last_pass_rate: 0,
            queue_ms: 0,
            sent: VecDeque::new(),
            passes: Passes::new(),
            is_ruled_out: false,
            gave_up: false,
        }
    }

    /// Takes a look; `phase` is the machine's.
    pub fn look(&mut self, sight: &Sight, phase: &Phase) -> Verdict {
        let &Sight { at, round, stop_ms, .. } = sight;
        self.forecast_ms = stop_ms;
        self.measure(sight);
        if sight.first_pass_done && stop_ms != u32::MAX {
            self.longest_ms = self.longest_ms.max(stop_ms);
        }
        let copies = matches!(phase, Phase::Copying | Phase::Switching) && !sight.stopped;
        let is_judged = copies && sight.first_pass_done;
        self.is_ruled_out = is_judged && self.passes.rule_out(sight, &self.convergence);
        let advice = if is_judged {
            self.convergence.look(&Look { at, round, stop_ms })
        } else {
            self.convergence.rest(at);
            Advice::GoOn
        };
        let raised = advice == Advice::Raised;
        if let Advice::GiveUp(why) = advice {
            self.gave_up = true;
            return Verdict { event: Some(Event::Cancel(why)), raised };
        }
        let ready = self.convergence.fits(stop_ms, sight.first_pass_done)
            && (copies || *phase == Phase::AwaitingSlot);
        Verdict { event: ready.then_some(Event::Ready), raised }
    }

    /// Compression and deltas count only while whole passes fit into the limit. The pages of a
    /// longer one may be unlike those that are left in the end.
    fn measure(&mut self, sight: &Sight) {
        self.passes.look(sight);
        let is_short = self.passes.longest().as_millis() <= u128::from(self.limit_ms());
        let measured = if is_short { sight.measured_rate } else { 0 };
        self.last_pass_rate = sight.last_pass_rate.max(measured);
        self.queue_ms = sight.queue_ms;
        self.sent.truncate(LOOKS);
        self.sent.push_front((sight.at, sight.sent_bytes));
    }

    /// Further passes would not shorten the pause.
    pub fn gains_nothing(&self) -> bool {
        self.convergence.gains_nothing()
    }

    /// The VM is to be stopped soon, however long. True if that changes the limit.
    pub fn force_switchover(&mut self) -> bool {
        self.convergence.force_switchover()
    }

    /// See [`Convergence::expect_post_copy`].
    pub fn expect_post_copy(&mut self, is_possible: bool) {
        self.convergence.expect_post_copy(is_possible);
    }

    /// Whether the latest look shows that no limit which the VM may be given will hold its last
    /// pass, unless its guest is slowed down.
    pub fn is_ruled_out(&self) -> bool {
        self.is_ruled_out
    }

    /// Whether post-copy begins, in place of the latest verdict: pre-copy would give up, or stop the VM
    /// without a limit. If the target refuses, later looks come to that verdict again.
    pub fn turns_to_post_copy(&mut self) -> bool {
        std::mem::take(&mut self.gave_up) || self.limit_ms() == UNBOUNDED_MS
    }

    /// How long the VM may be stopped now, milliseconds; [`UNBOUNDED_MS`]: as long as it takes.
    pub fn limit_ms(&self) -> u32 {
        self.convergence.limit_ms()
    }

    /// The latest forecast, milliseconds.
    pub fn forecast_ms(&self) -> u32 {
        self.forecast_ms
    }

    /// The move is given up because its VM does not converge.
    pub fn gave_up(&self) -> bool {
        self.gave_up
    }

    /// What the pages that QEMU has left may take, milliseconds. A queue that never gets short
    /// takes at most three quarters of their time, so that it keeps no VM from moving.
    fn rest_ms(&self, share: Share) -> u64 {
        let limit = u64::from(self.limit_ms());
        let (all, most) = match self.limit_ms() {
            UNBOUNDED_MS => return limit,
            raised if raised > self.wanted_ms => (limit.saturating_sub(RESERVE_MS), limit),
            _ => (share.of(limit), limit / 2),
        };
        all.saturating_sub(self.queue_ms.into()).max(all / 4).min(most).max(1)
    }

    /// What may be left to send when the VM is stopped, bytes of its memory, by the rate of the
    /// latest look.
    pub fn rest_bytes(&self, share: Share, memory_bytes: u64) -> u64 {
        if self.limit_ms() == UNBOUNDED_MS {
            return memory_bytes;
        }
        let bytes = self.rest_ms(share).saturating_mul(self.last_pass_rate / 1000);
        bytes.clamp(REST_LEAST, memory_bytes.max(REST_LEAST))
    }

    /// What may be left to send, for a QEMU that takes only milliseconds. It multiplies them by its
    /// rate of the last 100 ms, or two looks, and so would stop the VM after any burst of cheap
    /// pages.
    pub fn qemu_ms(&self, share: Share) -> u64 {
        let spans = self.sent.iter().zip(self.sent.iter().skip(2));
        let per_ms = spans.filter_map(|(new, old)| {
            new.1.saturating_sub(old.1).checked_div(new.0.saturating_sub(old.0).as_millis() as u64)
        });
        let peak = per_ms.max().unwrap_or(0).max(1);
        (self.rest_bytes(share, u64::MAX) / peak).clamp(1, self.rest_ms(share))
    }

    /// How long a VM that is stopped now may take to be loaded, if the target hashes so many bytes
    /// first.
    pub fn load_timeout(&self, hashed_bytes: u64) -> Duration {
        let hashed = Duration::from_secs(hashed_bytes.div_ceil(HASHED_LEAST));
        let hashed = hashed.min(LOAD_TIMEOUT_VERIFY - LOAD_TIMEOUT);
        if self.limit_ms() != UNBOUNDED_MS {
            return timeout_of(self.limit_ms()) + hashed;
        }
        // Not the latest forecast: near the end of a pass it knows nothing of what was written
        // since the pass began.
        let forecast = Duration::from_millis(self.longest_ms.into());
        let least = timeout_of(self.wanted_ms.max(self.longest_ms)) + hashed;
        least.max((forecast * LOAD_FORECASTS).min(LOAD_TIMEOUT_MAX))
    }

    /// How long a loaded VM waits for the coordinator after it has been stopped for so long: what
    /// is left of its operator's limit may be used.
    pub fn decision_timeout(&self, stopped_for: Duration) -> Duration {
        let wanted = Duration::from_millis(self.wanted_ms.into());
        DECISION_TIMEOUT.max(wanted.saturating_sub(stopped_for))
    }

    /// Whether the limit is too short for an operator to cancel the move during the pause.
    pub fn is_short(&self) -> bool {
        Duration::from_millis(self.limit_ms().into()) <= LOAD_TIMEOUT
    }

    /// Whether so much may be left that QEMU would not stop the VM by itself. Without a forecast
    /// that is assumed.
    pub fn is_far(&self) -> bool {
        self.sent.is_empty() || Duration::from_millis(self.forecast_ms.into()) > LOAD_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMORY: u64 = 1 << 30;

    fn sight(at_ms: u64, stop_ms: u32) -> Sight {
        let at = Duration::from_millis(at_ms);
        let (round, last_pass_rate) = (at_ms as u32 / 500 + 2, 10_000_000);
        Sight {
            at,
            round,
            first_pass_done: true,
            stopped: false,
            stop_ms,
            last_pass_rate,
            measured_rate: 0,
            sent_bytes: 0,
            left_bytes: 0,
            queue_ms: 0,
        }
    }

    #[test]
    fn what_is_on_its_way_counts_against_the_limit() {
        let mut stop = Stop::new(Disruption::Brief, 300);
        let rests = [0, 40, 120, 900].map(|queue_ms| {
            stop.look(&Sight { queue_ms, ..sight(0, 100) }, &Phase::Switching);
            [Share::Quarter, Share::Half].map(|share| stop.rest_ms(share))
        });
        assert_eq!(rests, [[75, 150], [35, 150], [18, 80], [18, 50]]);
    }

    #[test]
    fn deltas_count_only_while_whole_passes_fit_into_the_limit() {
        let mut stop = Stop::new(Disruption::Brief, 300);
        let looks = [(5000, 2), (6000, 3), (6100, 3), (6200, 4), (6400, 4), (6600, 4)];
        let rests = looks.map(|(at, round)| {
            let sight = Sight { round, measured_rate: 100_000_000, ..sight(at, 100) };
            stop.look(&sight, &Phase::Switching);
            stop.rest_bytes(Share::Half, MEMORY) / 1_500_000
        });
        assert_eq!(rests, [1, 1, 1, 10, 10, 1]);
    }

    #[test]
    fn a_burst_of_cheap_pages_lets_qemu_leave_no_more() {
        let mut stop = Stop::new(Disruption::Brief, 300);
        let limits = Vec::from_iter((0..30).map(|look| {
            let sent_bytes = look * 500_000 + if look < 5 { 0 } else { 4_000_000 };
            stop.look(&Sight { sent_bytes, ..sight(look * 50, 100) }, &Phase::Switching);
            stop.qemu_ms(Share::Half)
        }));
        assert_eq!([0, 4, 5, 15, 29].map(|look| limits[look]), [150, 150, 30, 30, 150]);
    }

    #[test]
    fn two_passes_without_gain_are_enough() {
        let mut stop = Stop::new(Disruption::None, 300);
        let found = (0..).zip([400, 200, 120, 118, 121, 119, 120]).position(|(pass, stop_ms)| {
            stop.look(&sight(pass * 500, stop_ms), &Phase::Switching);
            stop.gains_nothing()
        });
        assert_eq!(found, Some(5));
    }

    #[test]
    fn a_stop_that_fits_is_ready_while_it_is_copied_or_waits_for_its_slot() {
        let mut stop = Stop::new(Disruption::Brief, 300);
        let ready = Some(Event::Ready);
        for (phase, event) in [
            (Phase::Copying, &ready),
            (Phase::AwaitingSlot, &ready),
            (Phase::Switching, &ready),
            (Phase::Committing { dead: false }, &None),
        ] {
            assert_eq!(&stop.look(&sight(0, 100), &phase).event, event, "{phase:?}");
        }
        let first = Sight { first_pass_done: false, ..sight(0, 100) };
        assert_eq!(stop.look(&first, &Phase::Copying).event, None);
        let stopped = Sight { stopped: true, ..sight(0, 100) };
        assert_eq!(stop.look(&stopped, &Phase::Switching).event, None);
    }

    #[test]
    fn the_rest_is_what_the_link_carries_in_a_part_of_the_limit() {
        let mut stop = Stop::new(Disruption::Brief, 300);
        assert_eq!(stop.rest_bytes(Share::Quarter, MEMORY), REST_LEAST, "nothing is known yet");
        stop.look(&sight(0, 100), &Phase::Copying);
        assert_eq!(stop.rest_bytes(Share::Quarter, MEMORY), 750_000);
        assert_eq!(stop.rest_bytes(Share::Half, MEMORY), 1_500_000);
        assert!(stop.force_switchover() && !stop.force_switchover());
        assert_eq!(stop.rest_bytes(Share::Least, MEMORY), MEMORY, "no limit: whatever there is");
        stop.look(&Sight { last_pass_rate: 0, ..sight(0, 100) }, &Phase::Copying);
        assert_eq!(stop.rest_bytes(Share::Least, MEMORY), MEMORY, "whatever the rate");
    }

    /// 4 ms, 18 ms, then as much as a VM may have that writes all the time.
    #[test]
    fn a_vm_that_runs_on_may_have_more_left() {
        let mut stop = Stop::new(Disruption::Brief, 300);
        stop.look(&sight(0, 100), &Phase::Copying);
        let (mut share, mut rests) = (Share::default(), vec![]);
        let mut waited = Duration::ZERO;
        while let Some((pause, next)) = share.next() {
            rests.push((waited.as_millis(), stop.rest_bytes(share, MEMORY)));
            (share, waited) = (next, waited + pause);
        }
        assert_eq!(rests, [(0, REST_LEAST), (150, 180_000), (300, 750_000)]);
        assert_eq!((share, waited.as_millis()), (Share::Half, 3300));
    }

    #[test]
    fn a_load_without_a_limit_is_waited_for_by_the_longest_forecast() {
        let mut stop = Stop::new(Disruption::Allow, 300);
        for (at, stop_ms) in [(0, 2000), (100, 40), (200, u32::MAX)] {
            stop.look(&sight(at, stop_ms), &Phase::Copying);
        }
        assert_eq!(stop.load_timeout(0), LOAD_TIMEOUT);
        assert_eq!(stop.load_timeout(256 << 20), Duration::from_secs(11));
        assert_eq!(stop.load_timeout(1 << 40), LOAD_TIMEOUT_VERIFY);
        stop.force_switchover();
        assert_eq!(stop.load_timeout(0), Duration::from_secs(8));
        stop.look(&sight(300, 50_000), &Phase::Copying);
        assert_eq!(stop.load_timeout(0), LOAD_TIMEOUT_MAX);
        stop.look(&sight(400, 200_000), &Phase::Copying);
        assert_eq!(stop.load_timeout(0), Duration::from_secs(401), "no stop is begun in vain");
    }

    #[test]
    fn only_a_forecast_shows_that_a_copy_is_near_its_end() {
        let mut stop = Stop::new(Disruption::Brief, 300);
        assert!(stop.is_far());
        for (stop_ms, is_far) in [(u32::MAX, true), (60_000, true), (100, false)] {
            stop.look(&sight(0, stop_ms), &Phase::Copying);
            assert_eq!(stop.is_far(), is_far, "{stop_ms}");
        }
    }

    #[test]
    fn no_time_out_is_shorter_than_the_permitted_pause() {
        // The limit; the load, also verified and forced; the decision after 2 s; the early commit.
        for (limit_ms, expected_ms, is_short) in [
            (300, [3000, 11_000, 3000, 1500], true),
            (1000, [3000, 11_000, 3000, 1500], true),
            (10_000, [21_000, 29_000, 21_000, 8000], false),
            (200_000, [401_000, 409_000, 401_000, 198_000], false),
        ] {
            let mut stop = Stop::new(Disruption::Brief, limit_ms);
            assert_eq!(stop.is_short(), is_short, "{limit_ms}");
            let [plain, verified] = [0, 256 << 20].map(|bytes| stop.load_timeout(bytes));
            let decision = stop.decision_timeout(Duration::from_secs(2));
            stop.force_switchover();
            let all = [plain, verified, stop.load_timeout(0), decision];
            assert_eq!(all.map(|it| it.as_millis()), expected_ms, "{limit_ms}");
        }
    }

    #[test]
    fn what_does_not_converge_is_given_up_once_or_given_a_longer_stop() {
        let run = |disruption| {
            let mut stop = Stop::new(disruption, 300);
            let looks = (0..200).map(|n| sight(n * 100, 2500));
            let verdicts: Vec<_> = looks.map(|s| stop.look(&s, &Phase::Copying)).collect();
            let raised = verdicts.iter().filter(|verdict| verdict.raised).count();
            let cancelled = verdicts.iter().any(|v| matches!(v.event, Some(Event::Cancel(_))));
            (raised > 0, cancelled, stop.gave_up(), stop.limit_ms() > 300)
        };
        assert_eq!(run(Disruption::None), (false, true, true, false));
        assert_eq!(run(Disruption::Allow), (true, false, false, true));
    }
}
