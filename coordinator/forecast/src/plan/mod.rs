//! Forecast of an evacuation.

mod choose;
mod cpus;
mod crossing;
mod disks;
mod guests;
#[cfg(test)]
mod worlds;

use std::collections::BTreeMap;

use rackferry_dedup_index::Estimate;
use rackferry_fleet::{
    Dedup, HostName, Leaving, LinkDirection, LinkName, Manner, RackName, Survey, VmName,
};
use rackferry_planner::{Cost, Problem, Solution, Vm};

use crate::alone::{host_rate, vm_rate};
use crate::{
    Calibration, Ending, FIXED_SECONDS, Forecast, Guest, Job, LINK_RATE, Measurements, Rates, Site,
    Span, forecast, largest, timetable,
};
pub use choose::Planning;
use choose::rate;
use cpus::{Machines, Work};
pub use crossing::core_bytes;
use disks::Parts;
pub use disks::UNREAD;

/// A copy sends its memory at the worst again and again; this many times is what is planned with.
const SENT_MOST: f64 = 20.0;
/// Hosts may be faster or slower than is assumed: so much a time is off by even if all bytes are
/// known.
const TIME_OFF: f64 = 1.1;
/// Where hosts have measured their CPUs, work and fixed times may be so many times more or less.
const HOSTS_OFF: f64 = 1.5;
/// A link that is full for this part of the time is the bottleneck.
const LINK_BOUND: f64 = 0.6;
/// Unread disks matter from this part of a VM's bytes on.
const UNREAD_MATTERS: f64 = 0.1;

/// What decides how long an evacuation takes. An error in the one says nothing of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bottleneck {
    Link,
    Hosts,
}

impl Bottleneck {
    fn of(busiest: Option<&Busiest>, seconds: f64) -> Self {
        let is_full = busiest.is_some_and(|link| link.seconds >= seconds * LINK_BOUND);
        if is_full { Self::Link } else { Self::Hosts }
    }
}

/// What is learned about separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Single migrations.
    Migration(Dedup, Bottleneck),
    /// Whole evacuations.
    Evacuation(Dedup, Bottleneck),
}

/// What an evacuation will take.
#[derive(Clone, Debug, PartialEq)]
pub struct PlanForecast {
    /// Of each VM.
    pub vms: BTreeMap<VmName, VmForecast>,
    /// All together: bytes between the racks, the time until the last VM has moved, the longest
    /// stop. `ending` says nothing.
    pub all: Forecast,
    /// The same before it was corrected by what was learned; without the stop.
    pub before: Forecast,
    /// Bytes that no plan could save: contents that no target has.
    pub bound_bytes: f64,
    /// What spread-by-memory would send in place of the contents in this plan; none if it finds no
    /// place for every VM.
    pub instead_of: Option<(f64, f64)>,
    /// The plan that sends least, if it takes longer than this one.
    pub thriftiest: Option<Thriftiest>,
    /// The lane that takes longest.
    pub busiest: Option<Busiest>,
    pub bottleneck: Bottleneck,
    /// VMs whose contents are not known.
    pub unknown: u32,
    /// VMs that are not expected to converge.
    pub diverging: u32,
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
        let ways = Ways::new(survey, known, problem, solution);
        let costs = problem.vms.iter().zip(&solution.costs);
        let parts: Vec<_> = costs.map(|(vm, cost)| Parts::new(vm, cost.as_ref(), known)).collect();
        let guests = guests::guests(survey, known, &parts, solution, |vm| ways.rates(vm));
        let forecast =
            |(vm, one): (usize, &Leaving)| ways.one(vm, &guests[vm], &parts[vm], &one.manner);
        let (mut forecasts, disks): (Vec<_>, Vec<_>) =
            survey.leaving.iter().enumerate().map(forecast).unzip();
        let bases = disks::unread_bases(survey, known, solution);
        let before = ways.all(&mut forecasts, solution, &bases);
        let busiest = ways.busiest(&forecasts);
        let bottleneck = Bottleneck::of(busiest.as_ref(), before.seconds.expected);
        let one = Class::Migration(dedup, bottleneck);
        for (one, cost) in forecasts.iter_mut().zip(&solution.costs) {
            let chance = cost.as_ref().map_or(0.0, |cost| cost.chance_bytes);
            let chance = Estimate { expected: 0.0, low: -chance, high: chance };
            one.core_bytes = [one.core_bytes, chance].into_iter().sum();
        }
        let of_vm = |(at, vm): (usize, &Vm)| {
            let before = forecasts[at];
            let bytes = before.core_bytes.expected;
            let unread = parts[at].unread_bytes + bases[at];
            let forecast = VmForecast {
                forecast: with_bases(calibration.correct(&one, None, before), bases[at]),
                before,
                cost: solution.costs[at].clone(),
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
            calibration.correct(&Class::Evacuation(dedup, bottleneck), Some(&one), before);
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
            busiest: busiest.map(|busiest| Busiest {
                bytes: busiest.bytes * corrected.core_bytes.expected
                    / before.core_bytes.expected.max(1.0),
                ..busiest
            }),
            unknown: solution.costs.iter().filter(|cost| cost.is_none()).count() as u32,
            diverging: forecasts.iter().filter(diverges).count() as u32,
            vms,
            order: solution.order.iter().map(|&vm| problem.vms[vm].demand.vm.clone()).collect(),
            links: ways.lanes.into_iter().map(|lane| lane.link).collect(),
            site: ways.site,
        }
    }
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

/// What the links from one rack to another carry for each of so many migrations, bytes per second.
fn link_rate(survey: &Survey, from: &RackName, to: &RackName, together: f64) -> f64 {
    let route = survey.routes.get(&(from.clone(), to.clone())).into_iter().flatten();
    let known = route.filter(|(lane, _)| survey.lanes.contains_key(lane));
    let most = LINK_RATE.max(host_rate(survey.cores));
    let shares = known.map(|(lane, part)| most.min(rate(survey, lane) / part / together));
    shares.reduce(f64::min).unwrap_or(LINK_RATE)
}

/// Which ways migrations take, and how many are on them at a time.
struct Ways {
    site: Site,
    jobs: Vec<Job>,
    /// Migrations that cross no link between racks.
    stays_in_rack: Vec<bool>,
    lanes: Vec<LinkDirection>,
    /// What each migration may put on its links, bytes per second.
    links: Vec<f64>,
    /// Migrations that are under way at a time.
    together: f64,
}

impl Ways {
    fn new(
        survey: &Survey,
        known: &impl Measurements,
        problem: &Problem,
        solution: &Solution,
    ) -> Self {
        let mut hosts: BTreeMap<&HostName, usize> = BTreeMap::new();
        let racks: BTreeMap<&HostName, _> =
            survey.rooms.iter().map(|(rack, room)| (&room.host, rack)).collect();
        let lanes: Vec<LinkDirection> = survey.lanes.keys().cloned().collect();
        let mut machines = Machines::default();
        let pairs = survey.leaving.iter().zip(&solution.hosts);
        let jobs = pairs.clone().zip(&problem.vms).map(|((one, target), vm)| {
            let filled = filled_bytes(vm, known);
            let zeros = one.demand.memory_bytes as f64 - filled;
            let work = Work { filled, zeros, disks: one.disk_bytes as f64 };
            let cpus = [&one.source, target].into_iter().filter_map(|host| known.cpus(host));
            let cores = known.cpus(&one.source).map_or(survey.cores, |cpus| cpus.cores);
            let mut number = |host| {
                let next = hosts.len();
                *hosts.entry(host).or_insert(next)
            };
            let route = survey.routes.get(&(one.rack.clone(), racks[target].clone()));
            let lane = |(lane, part): (&LinkDirection, &f64)| {
                Some((lanes.binary_search(lane).ok()?, *part))
            };
            Job {
                source: number(&one.source),
                target: number(target),
                lanes: route.into_iter().flatten().filter_map(lane).collect(),
                core_bytes: 0.0,
                guest_bytes: (one.demand.memory_bytes + one.disk_bytes) as f64,
                cpu: cpus.map(|cpus| machines.charge(&cpus, &work)).collect(),
                rate: vm_rate(one.demand.memory_bytes, cores),
                fixed_seconds: FIXED_SECONDS,
            }
        });
        let jobs: Vec<Job> = jobs.collect();
        let stays_in_rack = pairs.clone().map(|(one, target)| one.rack == *racks[target]).collect();
        let together = survey.together() as f64;
        let link =
            |(one, target): (&Leaving, _)| link_rate(survey, &one.rack, racks[target], together);
        let links = pairs.map(link).collect();
        let rates = lanes.iter().map(|lane| rate(survey, lane)).collect();
        let site = Site {
            lanes: rates,
            host_rate: host_rate(survey.cores),
            cores: machines.cores,
            limits: survey.limits,
        };
        Self { site, jobs, stays_in_rack, lanes, links, together }
    }

    /// What a migration may use while others are under way.
    fn rates(&self, vm: usize) -> Rates {
        let moves = f64::from(self.site.limits.outgoing_per_host.max(1)).min(self.together);
        let job = &self.jobs[vm];
        let by_cpus = job
            .cpu
            .iter()
            .map(|&(machine, seconds)| job.guest_bytes / seconds * self.site.cores[machine]);
        Rates {
            link: self.links[vm],
            host: job.rate.min(by_cpus.fold(self.site.host_rate, f64::min) / moves),
        }
    }

    /// One migration, and the bytes that its disks send between racks.
    fn one(&self, vm: usize, guest: &Guest, parts: &Parts, manner: &Manner) -> (Forecast, f64) {
        let mut one = forecast(guest, self.rates(vm), &manner.options);
        if self.stays_in_rack[vm] {
            return (Forecast { core_bytes: Estimate::default(), ..one }, 0.0);
        }
        let mut disks = parts.disk_bytes(guest.compressors, self.rates(vm), &manner.options);
        for Estimate { expected, low, high } in [&mut one.core_bytes, &mut disks] {
            for bytes in [expected, low, high] {
                *bytes = bytes.min(self.jobs[vm].guest_bytes * SENT_MOST);
            }
        }
        (Forecast { core_bytes: [one.core_bytes, disks].into_iter().sum(), ..one }, disks.expected)
    }

    /// All migrations together. Sets how long each takes beside the others.
    fn all(&self, forecasts: &mut [Forecast], solution: &Solution, bases: &[f64]) -> Forecast {
        let off = if self.site.cores.is_empty() { 1.0 } else { HOSTS_OFF };
        let expected = self.spans(forecasts, solution, |bytes| bytes.expected, 1.0);
        let low = self.spans(forecasts, solution, |bytes| bytes.low, 1.0 / off);
        let most: Vec<_> =
            forecasts.iter().zip(bases).map(|(one, bytes)| with_bases(*one, *bytes)).collect();
        let high = self.spans(&most, solution, |bytes| bytes.high, off);
        let interval = |of: &dyn Fn(&[Span]) -> f64| {
            let expected = of(&expected);
            Estimate {
                expected,
                low: of(&low).min(expected) / TIME_OFF,
                high: of(&high).max(expected) * TIME_OFF,
            }
        };
        for (vm, one) in forecasts.iter_mut().enumerate() {
            one.seconds = interval(&|spans| spans[vm].end - spans[vm].start);
        }
        let seconds = interval(&|spans| spans.iter().map(|span| span.end).fold(0.0, f64::max));
        let core_bytes = forecasts.iter().map(|one| one.core_bytes).sum();
        // The longest stop follows from those of the VMs once they are corrected.
        let stop_ms = Estimate::default();
        Forecast { core_bytes, seconds, stop_ms, ending: Ending::Converges }
    }

    /// When each VM moves if they send so many bytes, and hosts are so many times `slower`.
    fn spans(
        &self,
        forecasts: &[Forecast],
        solution: &Solution,
        bytes: fn(&Estimate) -> f64,
        slower: f64,
    ) -> Vec<Span> {
        let job = |vm: &usize| {
            let job = self.jobs[*vm].clone();
            let most = job.guest_bytes * SENT_MOST;
            Job {
                core_bytes: bytes(&forecasts[*vm].core_bytes).min(most),
                rate: job.rate / slower,
                fixed_seconds: job.fixed_seconds * slower,
                ..job
            }
        };
        let jobs: Vec<Job> = solution.order.iter().map(job).collect();
        let cores = self.site.cores.iter().map(|cores| cores / slower).collect();
        let site = Site { cores, host_rate: self.site.host_rate / slower, ..self.site.clone() };
        let mut spans = vec![Span::default(); forecasts.len()];
        for (&vm, span) in solution.order.iter().zip(timetable(&site, &jobs)) {
            spans[vm] = span;
        }
        spans
    }

    /// The lane that has most to carry for what it may.
    fn busiest(&self, forecasts: &[Forecast]) -> Option<Busiest> {
        let mut bytes = vec![0.0; self.lanes.len()];
        for (job, one) in self.jobs.iter().zip(forecasts) {
            for &(lane, part) in &job.lanes {
                bytes[lane] += one.core_bytes.expected * part;
            }
        }
        let seconds = |lane: usize| bytes[lane] / self.site.lanes[lane];
        let busiest = (0..bytes.len()).max_by(|&a, &b| seconds(a).total_cmp(&seconds(b)))?;
        let link = self.lanes[busiest].link.clone();
        Some(Busiest { link, bytes: bytes[busiest], seconds: seconds(busiest) })
    }
}
