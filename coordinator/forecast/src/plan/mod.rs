//! Forecast of an evacuation.

mod choose;
mod cpus;
mod crossing;
mod disks;
mod guests;
mod prepared;
mod shut_off;
mod ways;
#[cfg(test)]
mod worlds;

use std::{borrow::Cow, collections::BTreeMap};

use rackferry_dedup_index::Estimate;
use rackferry_fleet::{Dedup, Leaving, LinkName, Manner, Survey, VmName};
use rackferry_planner::{Cost, Problem, Solution, Vm};

use crate::{Calibration, Ending, Forecast, Job, Measurements, Rung, Site, largest};
pub use choose::Planning;
pub use crossing::core_bytes;
use guests::Sent;
pub use prepared::Prepared;
pub use shut_off::{ShutOffCopy, ShutOffForecast};
use ways::Ways;

/// A link that is full for this part of the time is the bottleneck.
const LINK_BOUND: f64 = 0.6;
/// Unread disks matter from this part of a VM's bytes on.
const UNREAD_MATTERS: f64 = 0.1;

/// What decides how long an evacuation takes. An error in the one says nothing of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bottleneck {
    Link,
    Hosts,
    /// Content was sent ahead, so it is mostly the pass over the memory, and what has changed.
    Prepared,
}

impl Bottleneck {
    fn of(busiest: Option<&Busiest>, seconds: f64) -> Self {
        let is_full = busiest.is_some_and(|link| link.seconds >= seconds * LINK_BOUND);
        if is_full { Self::Link } else { Self::Hosts }
    }
}

/// What is learned about separately. The rung is [`PlanForecast::rung`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Single migrations.
    Migration(Dedup, Bottleneck, Option<Rung>),
    /// Whole evacuations.
    Evacuation(Dedup, Bottleneck, Option<Rung>),
}

/// What an evacuation will take.
#[derive(Clone, Debug, PartialEq)]
pub struct PlanForecast {
    /// The forecast for each VM.
    pub vms: BTreeMap<VmName, VmForecast>,
    /// All together: bytes between the racks, the time until the last VM has moved, the longest
    /// stop. `ending` says nothing.
    pub all: Forecast,
    /// The forecast `all` before it was corrected by what was learned; without the stop.
    pub before: Forecast,
    /// Bytes that no plan could save: contents that no target has.
    pub bound_bytes: f64,
    /// What spread-by-memory would send in place of the contents in this plan; none if it finds no
    /// place for every VM.
    pub instead_of: Option<(f64, f64)>,
    /// What `--prefer bytes` would change, if it sends less and takes longer.
    pub thriftiest: Option<Thriftiest>,
    /// The lane that takes longest.
    pub busiest: Option<Busiest>,
    pub bottleneck: Bottleneck,
    /// The rung on which all memory is expected to be sent; none for a mix, whose bytes depend on
    /// the speed of the hosts.
    pub rung: Option<Rung>,
    /// VMs whose contents are not known.
    pub unknown: u32,
    /// VMs that are not expected to converge.
    pub diverging: u32,
    /// None if no VM goes to a rack that is prepared for it.
    pub prepared: Option<Prepared>,
    pub(crate) site: Site,
    /// The link of each lane of `site`.
    pub(crate) links: Vec<LinkName>,
    /// In the order in which they start.
    pub(crate) order: Vec<VmName>,
}

impl PlanForecast {
    /// The memory that crosses between racks and is not zero; none if some of it is not known.
    pub fn filled_bytes(&self) -> Option<f64> {
        self.crossing().map(|vm| vm.cost.as_ref().map(|_| vm.filled_bytes)).sum()
    }

    /// What copied disks send between racks.
    pub fn disk_bytes(&self) -> f64 {
        self.crossing().map(|vm| vm.disk_wire_bytes).sum()
    }

    fn crossing(&self) -> impl Iterator<Item = &VmForecast> {
        self.vms.values().filter(|vm| vm.before.core_bytes.expected > 0.0)
    }
}

/// What a VM will take.
#[derive(Clone, Debug, PartialEq)]
pub struct VmForecast {
    /// Corrected by what was learned.
    pub forecast: Forecast,
    /// As it was computed.
    pub before: Forecast,
    /// Why it goes where it goes; none if its contents are not known.
    pub cost: Option<Cost>,
    /// How it is moved.
    pub manner: Manner,
    /// Much of its bytes are disks that nobody has read, and that count raw.
    pub has_unread_disks: bool,
    pub(crate) job: Job,
    pub(crate) disk_bytes: f64,
    /// Their part of the bytes in `before`.
    pub(crate) disk_wire_bytes: f64,
    /// Memory that is not zero; all of it if its contents are not known.
    pub(crate) filled_bytes: f64,
}

/// A plan that was not taken, beside the one that was.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Thriftiest {
    /// How much less it would send between racks.
    pub saved_bytes: f64,
    /// How many seconds longer it would take.
    pub more_seconds: f64,
}

/// A link in one direction, and what it has to carry.
#[derive(Clone, Debug, PartialEq)]
pub struct Busiest {
    pub link: LinkName,
    pub bytes: f64,
    /// How long that takes at what migrations may put on it, seconds.
    pub seconds: f64,
}

impl PlanForecast {
    /// Forecasts what a solution takes.
    pub fn new(
        survey: &Survey,
        known: &impl Measurements,
        problem: &Problem,
        solution: &Solution,
        dedup: Dedup,
        calibration: &Calibration<Class>,
    ) -> Self {
        let survey = &*as_routed(survey, solution);
        let with = |ages_ms: &[Option<u64>]| {
            Self::with_ages(survey, known, problem, (solution, ages_ms), dedup, calibration)
        };
        let ages_ms = prepared::ages_ms(survey, solution);
        let plain = with(&vec![None; ages_ms.len()]);
        let Some(&age_ms) = ages_ms.iter().flatten().max() else { return plain };
        let vms = ages_ms.iter().flatten().count() as u32;
        let forecast = with(&ages_ms);
        Self {
            prepared: Some(Prepared { vms, age_ms, unprepared: plain.all }),
            bound_bytes: plain.bound_bytes.min(forecast.all.core_bytes.low),
            instead_of: None,
            ..forecast
        }
    }

    /// `ages_ms` has the age of the prepared content that each VM finds.
    fn with_ages(
        survey: &Survey,
        known: &impl Measurements,
        problem: &Problem,
        (solution, ages_ms): (&Solution, &[Option<u64>]),
        dedup: Dedup,
        calibration: &Calibration<Class>,
    ) -> Self {
        let Sent { parts, guests, costs, bases } =
            Sent::new(survey, known, problem, solution, ages_ms);
        let mut ways = Ways::new(survey, known, problem, solution, &guests);
        let pack =
            |(vm, one): (usize, &Leaving)| ways.pack(vm, &guests[vm], &parts[vm], &one.manner);
        let rungs = survey.leaving.iter().enumerate().map(pack);
        let rung = rungs.reduce(|all, one| all.filter(|_| all == one)).flatten();
        let forecast =
            |(vm, one): (usize, &Leaving)| ways.one(vm, &guests[vm], &parts[vm], &one.manner);
        let (mut forecasts, disks): (Vec<_>, Vec<_>) =
            survey.leaving.iter().enumerate().map(forecast).unzip();
        let before = ways.all(&mut forecasts, solution, &bases);
        let busiest = ways.busiest(&forecasts);
        let bottleneck = match ages_ms.iter().any(Option::is_some) {
            true => Bottleneck::Prepared,
            false => Bottleneck::of(busiest.as_ref(), before.seconds.expected),
        };
        let one = Class::Migration(dedup, bottleneck, rung);
        for (one, cost) in forecasts.iter_mut().zip(&costs) {
            let chance = cost.as_ref().map_or(0.0, |cost| cost.chance_bytes);
            let chance = Estimate { expected: 0.0, low: -chance, high: chance };
            one.core_bytes = [one.core_bytes, chance].into_iter().sum();
        }
        let of_vm = |(at, vm): (usize, &Vm)| {
            let before = forecasts[at];
            let bytes = before.core_bytes.expected;
            let unread = parts[at].raw_bytes() + bases[at];
            let forecast = VmForecast {
                forecast: with_bases(calibration.correct(&one, None, before), bases[at]),
                before,
                cost: costs[at].clone(),
                manner: survey.leaving[at].manner.clone(),
                has_unread_disks: unread.min(bytes) > bytes * UNREAD_MATTERS,
                job: ways.jobs[at].clone(),
                disk_bytes: vm.disk_bytes as f64,
                disk_wire_bytes: disks[at],
                filled_bytes: filled_bytes(vm, known),
            };
            (vm.demand.vm.clone(), forecast)
        };
        let vms: BTreeMap<_, _> = problem.vms.iter().enumerate().map(of_vm).collect();
        let diverges = |one: &&Forecast| one.ending != Ending::Converges;
        let corrected =
            calibration.correct(&Class::Evacuation(dedup, bottleneck, rung), Some(&one), before);
        let stop_ms = largest(vms.values().map(|vm| vm.forecast.stop_ms));
        Self {
            all: Forecast {
                stop_ms,
                seconds: no_narrower(corrected.seconds, before.seconds),
                ..with_bases(corrected, bases.iter().sum())
            },
            before,
            bound_bytes: solution.bound_bytes,
            instead_of: solution.spread_bytes.map(|spread| (spread, solution.core_bytes.expected)),
            thriftiest: None,
            bottleneck,
            rung,
            busiest: busiest.map(|busiest| Busiest {
                bytes: busiest.bytes * corrected.core_bytes.expected
                    / before.core_bytes.expected.max(1.0),
                ..busiest
            }),
            unknown: solution.costs.iter().filter(|cost| cost.is_none()).count() as u32,
            diverging: forecasts.iter().filter(diverges).count() as u32,
            prepared: None,
            vms,
            order: solution.order.iter().map(|&vm| problem.vms[vm].demand.vm.clone()).collect(),
            links: ways.lanes.into_iter().map(|lane| lane.link).collect(),
            site: ways.site,
        }
    }
}

/// The survey with the compression that the links to the chosen targets ask for.
fn as_routed<'a>(survey: &'a Survey, solution: &Solution) -> Cow<'a, Survey> {
    let racks: BTreeMap<_, _> =
        survey.rooms.iter().map(|(rack, room)| (&room.host, rack)).collect();
    let mut routed = Cow::Borrowed(survey);
    for (vm, (one, target)) in survey.leaving.iter().zip(&solution.hosts).enumerate() {
        let options = survey.options(one, racks[target]);
        if options != one.manner.options {
            routed.to_mut().leaving[vm].manner.options = options;
        }
    }
    routed
}

/// Targets may lack all unread bases, whatever the calibration has learned.
fn with_bases(mut forecast: Forecast, bytes: f64) -> Forecast {
    forecast.core_bytes.high += bytes;
    forecast
}

/// A few evacuations that took what was forecast do not make the next one more certain.
fn no_narrower(corrected: Estimate, before: Estimate) -> Estimate {
    let shifted = before * (corrected.expected / before.expected.max(f64::MIN_POSITIVE));
    Estimate {
        low: corrected.low.min(shifted.low),
        high: corrected.high.max(shifted.high),
        ..corrected
    }
}

/// The memory of a VM that is not zero; all of it if nothing is known.
fn filled_bytes(vm: &Vm, known: &impl Measurements) -> f64 {
    let scanned = vm.content.as_ref().map(|content| (content.zero_pages, content.pages));
    let sampled = known.sample(&vm.demand.vm).map(|sample| (sample.zero_pages, sample.pages));
    // Guests fill their memory and seldom clear it, so the fuller one is the newer.
    let zeros =
        scanned.into_iter().chain(sampled).map(|(zeros, all)| zeros as f64 / all.max(1) as f64);
    vm.demand.memory_bytes as f64 * (1.0 - zeros.reduce(f64::min).unwrap_or(0.0).min(1.0))
}
