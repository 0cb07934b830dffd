//! Forecast of one migration, pass by pass, with the stop rule of real sessions.
//!
//! The first pass sends the contents that the target lacks, and references for the rest. Each later
//! one sends what the guest wrote during the one before. A pass takes as long as the slower of link
//! and hosts, on the rungs that [`Pass::mix`] expects.
//!
//! The rule is the session's own code ([`predict`], [`Convergence`]), so a forecast knows of raised
//! limits and of migrations that are given up as soon as sessions do.

use std::{ops::RangeInclusive, time::Duration};

use rackferry_dedup_index::{Estimate, PAGE_SIZE};
use rackferry_migrator_protocol::session::{
    convergence::{Advice, Convergence, Look, UNBOUNDED_MS},
    predict::{self, Sample},
};
use rackferry_model::{Compress, Disruption, MoveOptions};

use crate::mix::{Mix, Pass};
use crate::{Guest, REFERENCE_BYTES, Rung};

/// What every migration takes beside its copy, seconds: its target is prepared, its VM switches
/// over, both sides end.
pub const FIXED_SECONDS: f64 = 1.5;
/// Looks of a session at its VM are this far apart: no pass is judged sooner.
const PASS_SECONDS_MIN: f64 = 0.06;
/// What a busy guest may write more, and a calm one less, than when it was counted.
const WRITES_OFF: f64 = 1.5;
/// Where hosts have measured their CPUs, work and fixed times may be so many times more or less.
pub(crate) const HOSTS_OFF: f64 = 1.5;
/// What a stop may take longer or shorter than its bytes say: devices differ, and how much time
/// hosts have for them.
const STOP_OFF: f64 = 4.0;
/// What a session's own forecast of the stop leaves out, because waiting changes nothing of it: the
/// commit, the source's end, the target's start. Milliseconds.
const HANDOVER_MS: f64 = 12.0;
/// No session makes more passes before it gives up or stops its VM: four limits of 5 s each, in
/// passes of 60 ms.
const PASSES_MAX: u32 = 1000;
/// Steps in which a sufficient rate is found; each halves the factor.
const STEPS: usize = 24;
/// Longer times are not told apart: an agent may say anything of a VM's memory.
const SECONDS_MAX: f64 = 1e12;
/// No link carries more, bytes per second.
const RATE_MAX: f64 = 1e12;

/// What a migration may use.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rates {
    /// What the links between the racks carry for it, bytes per second.
    pub link: f64,
    /// What its hosts get through, guest bytes per second.
    pub host: f64,
    /// What their cores would get through before they pack and send any: `host` or more.
    pub passing: f64,
    /// What their cores pack with zstd at level 1, guest bytes per second, if they do nothing else.
    pub packing: f64,
    /// How many times faster their cores are than those for which `host` holds; at least 1.
    pub speed: f64,
}

impl Rates {
    fn above_zero(self) -> Self {
        let [link, host, passing, packing] =
            [self.link, self.host, self.passing, self.packing].map(|rate| rate.max(1.0));
        Self { link, host, passing, packing, ..self }
    }
}

/// How the copy of a VM will end.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Ending {
    /// Its stop fits into its limit.
    Converges,
    /// Its limit is raised first, to so many milliseconds; `u32::MAX`: to as long as it takes.
    /// Or post-copy keeps its limit.
    Disrupts(u32),
    /// The guest writes faster than is sent, and the migration is given up.
    GivesUp {
        /// The least rate of the link at which it converges, bytes per second; none if its hosts
        /// are too slow.
        needs_rate: Option<f64>,
    },
}

/// What a migration will take.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Forecast {
    /// Bytes on the core link.
    pub core_bytes: Estimate,
    /// From its first order to its end, seconds. Waiting for a turn is not in it.
    pub seconds: Estimate,
    /// How long the VM stops, milliseconds.
    pub stop_ms: Estimate,
    /// How its copy ends.
    pub ending: Ending,
}

/// One assumption about what is not known exactly.
#[derive(Clone, Copy)]
struct Case {
    new_bytes: fn(&Estimate) -> f64,
    /// Times the writes that were counted.
    writes: f64,
    /// Rungs are chosen as if the hosts were so many times slower.
    slower: f64,
    /// No higher rung saves more.
    top: Rung,
    /// Whether the guest's CPUs can be slowed down, which only its agent knows.
    can_be_slowed: bool,
}

const EXPECTED: Case = Case {
    new_bytes: |new| new.expected,
    writes: 1.0,
    slower: 1.0,
    top: Rung::Zstd9,
    can_be_slowed: true,
};
const LOW: Case = Case {
    new_bytes: |new| new.low,
    writes: 1.0 / WRITES_OFF,
    slower: 1.0 / HOSTS_OFF,
    can_be_slowed: false,
    ..EXPECTED
};
const HIGH: Case = Case {
    new_bytes: |new| new.high,
    writes: WRITES_OFF,
    slower: HOSTS_OFF,
    top: Rung::Zstd3,
    ..EXPECTED
};

impl Case {
    fn first_pass(&self, guest: &Guest) -> Pass {
        Pass {
            guest_bytes: guest.pages * PAGE_SIZE as f64,
            new_bytes: (self.new_bytes)(&guest.new_bytes),
            page_bytes: guest.page_bytes,
            similar: guest.similar,
            reference_bytes: guest.references * REFERENCE_BYTES,
        }
    }

    /// The rungs of the first pass, and those of the later ones, which must outrun the guest.
    fn rungs(&self, guest: &Guest, options: &MoveOptions) -> [RangeInclusive<Rung>; 2] {
        match (options.compress, guest.only_rung) {
            (Compress::Off, _) => [Rung::Raw..=Rung::Raw, Rung::Raw..=Rung::Raw],
            (_, Some(rung)) => [rung..=rung, rung..=rung],
            (Compress::Always, None) => [self.top..=self.top, Rung::Zstd1..=Rung::Zstd3],
            (Compress::Zstd, None) => {
                let contents = (self.new_bytes)(&guest.new_bytes) / guest.page_bytes;
                let least = Rung::least(contents, guest.references, guest.is_prepared);
                [least..=self.top, Rung::Raw..=Rung::Zstd3]
            }
        }
    }
}

/// One way it may go.
#[derive(Clone, Copy, Debug)]
struct Run {
    bytes: f64,
    seconds: f64,
    stop_ms: f64,
    ending: Ending,
}

/// Forecasts a migration.
pub fn forecast(guest: &Guest, rates: Rates, options: &MoveOptions) -> Forecast {
    let mut expected = run(guest, EXPECTED, rates, options);
    let low = run(guest, LOW, rates, options);
    let high = run(guest, HIGH, rates, options);
    if let Ending::GivesUp { .. } = expected.ending {
        let needs_rate = sufficient_rate(guest, rates, options);
        expected.ending = Ending::GivesUp { needs_rate };
    }
    let interval = |of: fn(&Run) -> f64| {
        // A guest that writes more may be given up sooner: then the middle one is the longest.
        let all = [of(&low), of(&expected), of(&high)];
        Estimate {
            expected: of(&expected),
            low: all.into_iter().fold(f64::INFINITY, f64::min),
            high: all.into_iter().fold(0.0, f64::max),
        }
    };
    let stop_ms = interval(|run| run.stop_ms);
    Forecast {
        core_bytes: interval(|run| run.bytes),
        seconds: interval(|run| run.seconds),
        stop_ms: Estimate {
            low: stop_ms.low.min(stop_ms.expected / STOP_OFF),
            high: stop_ms.high.max(stop_ms.expected * STOP_OFF),
            ..stop_ms
        },
        ending: expected.ending,
    }
}

/// The rungs on which the first pass is expected to be sent.
pub(crate) fn first_mix(guest: &Guest, rates: Rates, options: &MoveOptions) -> Mix {
    let [rungs, _] = EXPECTED.rungs(guest, options);
    EXPECTED.first_pass(guest).mix(rungs, rates.above_zero())
}

fn run(guest: &Guest, case: Case, rates: Rates, options: &MoveOptions) -> Run {
    let rates = rates.above_zero();
    let page = PAGE_SIZE as f64;
    let writes = guest.writes.times(case.writes);
    let first = case.first_pass(guest);
    // A single page stands for the later passes.
    let written = Pass {
        guest_bytes: page,
        new_bytes: guest.page_bytes,
        similar: 0.0,
        reference_bytes: 0.0,
        ..first
    };
    let steered_by = Rates { link: rates.link * case.slower, ..rates };
    let [at_first, later] = case.rungs(guest, options);
    let (mix, again) = (first.mix(at_first, steered_by), written.mix(later, steered_by));
    let mut bytes = mix.bytes;
    let mut pass = first.seconds(&mix, rates);
    let mut seconds = FIXED_SECONDS + pass;
    let mut rule = Convergence::new(options.disruption, options.max_downtime_ms);
    rule.expect_post_copy(options.post_copy);
    let limit_ms = rule.limit_ms();
    // A guest that is slowed down takes all steps first.
    let is_slowed = case.can_be_slowed && options.disruption != Disruption::None;
    let turns_early = options.post_copy && !is_slowed;
    let mut earlier = None;
    for round in 2..PASSES_MAX {
        let dirty = writes.within(pass.max(PASS_SECONDS_MIN)).min(guest.pages);
        let next = (dirty * written.seconds(&again, rates)).max(PASS_SECONDS_MIN);
        let trial = earlier.replace(dirty).filter(|_| turns_early).and_then(|earlier: f64| {
            let length = Duration::from_secs_f64(pass.min(next).min(SECONDS_MAX));
            rule.rules_out_after(1.0 - dirty / earlier, length)
        });
        let last = dirty * again.bytes;
        let stop_ms = predict::stop_ms(&Sample {
            remaining_bytes: (dirty * page) as u64,
            in_flight_bytes: 0,
            wire_ratio: again.bytes / page,
            link_rate: rates.link,
            local_rate: rates.host,
        });
        let at = Duration::from_secs_f64(seconds.min(SECONDS_MAX));
        let fits = rule.fits(stop_ms, true);
        let advice = if fits { Advice::GoOn } else { rule.look(&Look { at, round, stop_ms }) };
        let is_vain = matches!(advice, Advice::GiveUp(_)) || rule.limit_ms() == UNBOUNDED_MS;
        if trial.is_some() || (options.post_copy && is_vain) {
            // The pause only reads the rest from QEMU; it crosses the link afterwards.
            let stop_ms = (dirty * page / rates.host * 1e3).min(limit_ms.into()) + HANDOVER_MS;
            let ending = Ending::Disrupts(limit_ms);
            let passes = 1.0 + trial.map_or(0.0, |trial| trial.as_secs_f64() / next);
            let (bytes, seconds) = (bytes + last * passes, seconds + pass * passes);
            return Run { bytes, seconds, stop_ms, ending };
        }
        if fits || matches!(advice, Advice::GiveUp(_)) {
            let ending = match advice {
                Advice::GiveUp(_) => Ending::GivesUp { needs_rate: None },
                _ if rule.limit_ms() != limit_ms => Ending::Disrupts(rule.limit_ms()),
                _ => Ending::Converges,
            };
            let stop_ms = if fits { f64::from(stop_ms) + HANDOVER_MS } else { 0.0 };
            return Run { bytes: bytes + last, seconds: seconds + stop_ms / 1e3, stop_ms, ending };
        }
        pass = next;
        bytes += last;
        seconds += pass;
    }
    Run { bytes, seconds, stop_ms: 0.0, ending: Ending::GivesUp { needs_rate: None } }
}

/// The least rate of the link at which the VM's stop fits into its limit.
fn sufficient_rate(guest: &Guest, rates: Rates, options: &MoveOptions) -> Option<f64> {
    let converges = |link: f64| {
        let rates = Rates { link, ..rates };
        run(guest, EXPECTED, rates, options).ending == Ending::Converges
    };
    if !converges(RATE_MAX) {
        return None;
    }
    let mut low = rates.link.max(1.0);
    let mut high = RATE_MAX;
    for _ in 0..STEPS {
        let middle = (low * high).sqrt();
        (low, high) = if converges(middle) { (low, middle) } else { (middle, high) };
    }
    Some(high)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Writes;

    const RATES: Rates =
        Rates { link: 100e6, host: 500e6, passing: 500e6, packing: f64::INFINITY, speed: 1.0 };

    /// 1 GiB that needs 100 MB of contents.
    fn guest(writes: Writes) -> Guest {
        Guest {
            pages: 262_144.0,
            references: 100_000.0,
            new_bytes: Estimate { expected: 100e6, low: 90e6, high: 110e6 },
            page_bytes: 1600.0,
            writes,
            similar: 0.0,
            only_rung: Some(Rung::Zstd1),
            is_prepared: false,
        }
    }

    fn on_ladder(writes: Writes) -> Guest {
        Guest { only_rung: None, ..guest(writes) }
    }

    fn with(disruption: Disruption) -> MoveOptions {
        MoveOptions { disruption, ..MoveOptions::default() }
    }

    #[test]
    fn an_idle_vm_costs_its_new_contents_and_references() {
        let idle = forecast(&guest(Writes::steady(0.0)), RATES, &MoveOptions::default());
        assert_eq!(idle.core_bytes.expected, 102e6);
        assert_eq!(idle.ending, Ending::Converges);
        // The host is what is slow: 1 GiB at 500 MB/s.
        assert!((2.1..2.2).contains(&(idle.seconds.expected - FIXED_SECONDS)), "{idle:?}");
        assert_eq!(idle.stop_ms.expected, 20.0);
    }

    #[test]
    fn a_vm_that_writes_too_fast_says_what_it_needs() {
        let busy = guest(Writes::steady(70_000.0));
        let given_up = forecast(&busy, RATES, &with(Disruption::Brief));
        let Ending::GivesUp { needs_rate: Some(rate) } = given_up.ending else {
            panic!("{given_up:?}");
        };
        assert!((112e6..1e9).contains(&rate), "{rate}");
        let enough = Rates { link: rate * 1.01, ..RATES };
        assert_eq!(forecast(&busy, enough, &with(Disruption::Brief)).ending, Ending::Converges);
        let post_copy = MoveOptions { post_copy: true, ..with(Disruption::Allow) };
        assert_eq!(forecast(&busy, RATES, &post_copy).ending, Ending::Disrupts(300));
        let stopped = forecast(&busy, RATES, &with(Disruption::Allow));
        assert_eq!(stopped.ending, Ending::Disrupts(u32::MAX));
        assert!(stopped.stop_ms.expected > 1000.0);
    }

    #[test]
    fn post_copy_that_waits_for_no_slowdown_follows_early_in_the_third_pass() {
        // The guest rewrites all its pages in every pass.
        let busy = guest(Writes::steady(1e7));
        let passes = |disruption| {
            let options = MoveOptions { post_copy: true, ..with(disruption) };
            let bytes = forecast(&busy, RATES, &options).core_bytes.expected;
            (bytes - 102e6) / (busy.pages * busy.page_bytes)
        };
        let [at_once, slowed] = [Disruption::None, Disruption::Brief].map(passes);
        assert!((2.2..2.5).contains(&at_once) && slowed > 9.0, "{at_once}, {slowed}");
        // A guest that cannot be slowed down turns as early, whatever is allowed.
        let least = |disruption| {
            let options = MoveOptions { post_copy: true, ..with(disruption) };
            forecast(&busy, RATES, &options).core_bytes.low
        };
        assert_eq!(least(Disruption::Brief), least(Disruption::None));
    }

    #[test]
    fn a_slow_host_is_not_helped_by_a_link() {
        let busy = guest(Writes::steady(150_000.0));
        let hopeless = forecast(&busy, RATES, &with(Disruption::None));
        assert_eq!(hopeless.ending, Ending::GivesUp { needs_rate: None });
    }

    /// Sketches come from agents, and a wrong one must not end the coordinator's plans.
    #[test]
    fn contents_beyond_all_measure_are_forecast_too() {
        let new_bytes = Estimate::exact(1e32);
        let huge = Guest { new_bytes, ..guest(Writes::steady(0.0)) };
        let seconds = forecast(&huge, RATES, &MoveOptions::default()).seconds;
        assert!(seconds.expected > 1e23 && seconds.high.is_finite(), "{seconds:?}");
    }

    #[test]
    fn a_faster_link_makes_no_migration_slower() {
        let full = Guest {
            references: 0.0,
            new_bytes: Estimate::exact(262_144.0 * 1600.0),
            similar: 0.4,
            ..on_ladder(Writes::steady(0.0))
        };
        let seconds = |step: u32| {
            let rates = Rates {
                link: 5e6 * f64::from(step),
                host: 800e6,
                passing: 800e6,
                packing: 200e6,
                speed: 1.0,
            };
            forecast(&full, rates, &MoveOptions::default()).seconds.expected
        };
        let seconds: Vec<f64> = (1..200).map(seconds).collect();
        assert!(seconds.is_sorted_by(|slower, faster| faster <= &(slower * 1.001)), "{seconds:?}");
    }

    #[test]
    fn preferring_time_is_fastest_and_sends_between_the_other_modes() {
        let full = Guest {
            new_bytes: Estimate::exact(262_144.0 * 1600.0),
            ..on_ladder(Writes::steady(0.0))
        };
        let rates = Rates { packing: 200e6, ..RATES };
        let [off, time, bytes] =
            [Compress::Off, Compress::Zstd, Compress::Always].map(|compress| {
                forecast(&full, rates, &MoveOptions { compress, ..Default::default() })
            });
        let sent = [bytes, time, off].map(|one| (one.core_bytes.expected / 1e8).round());
        assert_eq!(sent, [3.0, 6.0, 11.0]);
        let seconds = [time, off, bytes].map(|one| one.seconds.expected.round());
        assert_eq!(seconds, [7.0, 12.0, 33.0]);
        // Hosts that are faster or slower than they have measured send other bytes.
        assert!(time.core_bytes.high > time.core_bytes.low * 1.5, "{time:?}");
    }

    /// Its first pass has nothing to compress, and its later ones fill the link.
    #[test]
    fn a_vm_whose_contents_are_there_compresses_what_it_writes() {
        let busy = Guest { new_bytes: Estimate::default(), ..on_ladder(Writes::steady(30_000.0)) };
        let ending = |compress| {
            forecast(&busy, RATES, &MoveOptions { compress, ..with(Disruption::None) }).ending
        };
        assert_eq!(ending(Compress::Zstd), Ending::Converges);
        assert_ne!(ending(Compress::Off), Ending::Converges);
    }

    /// As `a_vm_that_writes_too_fast_says_what_it_needs`, with hosts and writes that are faster.
    #[test]
    fn the_rate_that_a_vm_needs_is_enough_where_pages_are_sent_as_they_are() {
        let busy = on_ladder(Writes::steady(150_000.0));
        let rates = Rates { host: 5e9, passing: 5e9, packing: 2e9, ..RATES };
        let given_up = forecast(&busy, rates, &with(Disruption::Brief));
        let Ending::GivesUp { needs_rate: Some(rate) } = given_up.ending else {
            panic!("{given_up:?}");
        };
        let enough = Rates { link: rate * 1.01, ..rates };
        let then = forecast(&busy, enough, &with(Disruption::Brief)).ending;
        assert_eq!(then, Ending::Converges, "{rate} bytes/s were said to be enough");
    }

    /// Its 90 % at the most are those of random content, which does not shrink.
    #[test]
    fn an_unknown_vm_does_not_send_more_than_its_memory() {
        let memory = 8u64 << 30;
        let idle = Guest { writes: Writes::steady(0.0), ..Guest::unknown(memory) };
        let rates = Rates { link: 1.25e9, ..RATES };
        let bytes = forecast(&idle, rates, &MoveOptions::default()).core_bytes;
        assert!(bytes.high <= memory as f64 * 1.05, "{bytes:?} of {memory} bytes");
    }

    proptest! {
        #[test]
        fn intervals_hold_their_middle(
            link in 1e5f64..1e10, host in 1e6f64..1e10,
            hot in 0.0f64..1e5, hot_rate in 0.0f64..1e6, cold_rate in 0.0f64..1e5,
        ) {
            let writes = Writes { hot_pages: hot, hot_rate, cold_rate };
            let all = forecast(&on_ladder(writes), Rates { link, host, passing: host, packing: host, speed: 1.0 }, &MoveOptions::default());
            for one in [all.core_bytes, all.seconds, all.stop_ms] {
                prop_assert!(one.low <= one.expected && one.expected <= one.high, "{all:?}");
                prop_assert!(one.high.is_finite());
            }
        }
    }
}
