//! Forecast of an evacuation.

mod choose;
mod crossing;
#[cfg(test)]
mod worlds;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_dedup_index::Estimate;
use rackferry_fleet::{
    Compress, Dedup, HostName, Leaving, LinkDirection, LinkName, Manner, MoveOptions, RackName,
    Survey, VmName,
};
use rackferry_planner::{Cost, Problem, Solution};

use crate::alone::{host_rate, vm_rate};
use crate::{
    Calibration, Ending, FIXED_SECONDS, Forecast, Guest, Job, LINK_RATE, Rates, Site, Span,
    forecast, largest, timetable,
};
pub use choose::Planning;
use choose::rate;
pub use crossing::core_bytes;

/// A copy sends its memory at the worst again and again; this many times is what is planned with.
const SENT_MOST: f64 = 20.0;
/// Of the contents that only one VM has, the part that does not cross if a VM before it has gone
/// from the same host to the same host, for they are similar: what idle guests of one image save
/// (docs/decisions/0042-similar-pages.md).
const SIMILAR: f64 = 0.4;
/// It is no more than this part of what the VM has in common with others: what is random resembles
/// nothing.
const SIMILAR_MOST: f64 = 0.25;
/// Hosts may be faster or slower than is assumed: so much a time is off by even if all bytes are
/// known.
const TIME_OFF: f64 = 1.1;

/// What is learned about separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Single migrations.
    Migration(Dedup),
    /// Whole evacuations.
    Evacuation(Dedup),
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

    /// Disks that are copied between racks.
    pub fn disk_bytes(&self) -> f64 {
        self.crossing().map(|vm| vm.disk_bytes).sum()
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
    pub(crate) job: Job,
    pub(crate) disk_bytes: f64,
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
        problem: &Problem,
        solution: &Solution,
        dedup: Dedup,
        calibration: &Calibration<Class>,
    ) -> Self {
        let ways = Ways::new(survey, solution);
        let manners = survey.leaving.iter().map(|one| &one.manner);
        let follows = follows(survey, solution);
        let forecast = |(vm, manner): (usize, &Manner)| {
            let options = &manner.options;
            let rates = ways.rates(vm);
            let guest = guest(problem, solution, (vm, follows[vm]), options, rates.link);
            let mut one = forecast(&guest, rates, options);
            let Estimate { expected, low, high } = &mut one.core_bytes;
            for bytes in [expected, low, high] {
                *bytes = bytes.min(ways.jobs[vm].guest_bytes * SENT_MOST);
            }
            if ways.stays_in_rack[vm] {
                return Forecast { core_bytes: Estimate::default(), ..one };
            }
            let disks = Estimate::exact(survey.leaving[vm].disk_bytes as f64);
            Forecast { core_bytes: [one.core_bytes, disks].into_iter().sum(), ..one }
        };
        let mut forecasts: Vec<Forecast> = manners.clone().enumerate().map(forecast).collect();
        let before = ways.all(&mut forecasts, solution);
        for (one, cost) in forecasts.iter_mut().zip(&solution.costs) {
            let chance = cost.as_ref().map_or(0.0, |cost| cost.chance_bytes);
            let chance = Estimate { expected: 0.0, low: -chance, high: chance };
            one.core_bytes = [one.core_bytes, chance].into_iter().sum();
        }
        let vms = problem.vms.iter().zip(&forecasts).zip(&solution.costs).zip(manners);
        let vms: BTreeMap<VmName, VmForecast> = vms
            .zip(ways.jobs.clone())
            .map(|((((vm, &before), cost), manner), job)| {
                let forecast = calibration.correct(&Class::Migration(dedup), None, before);
                let (cost, manner) = (cost.clone(), manner.clone());
                let zero = vm
                    .content
                    .as_ref()
                    .map_or(0.0, |content| content.zero_pages as f64 / content.pages.max(1) as f64);
                let filled_bytes = vm.demand.memory_bytes as f64 * (1.0 - zero.min(1.0));
                let disk_bytes = vm.disk_bytes as f64;
                (
                    vm.demand.vm.clone(),
                    VmForecast { forecast, before, cost, manner, job, disk_bytes, filled_bytes },
                )
            })
            .collect();
        let diverges = |one: &&Forecast| one.ending != Ending::Converges;
        let (all, one) = (Class::Evacuation(dedup), Class::Migration(dedup));
        let corrected = calibration.correct(&all, Some(&one), before);
        let stop_ms = largest(vms.values().map(|vm| vm.forecast.stop_ms));
        Self {
            all: Forecast { stop_ms, ..corrected },
            before,
            bound_bytes: solution.bound_bytes,
            instead_of: solution.spread_bytes.map(|spread| (spread, solution.core_bytes.expected)),
            thriftiest: None,
            busiest: ways.busiest(&forecasts).map(|busiest| Busiest {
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

/// Whether a VM before it goes from the same host to the same host, for each VM.
fn follows(survey: &Survey, solution: &Solution) -> Vec<bool> {
    let mut ways = BTreeSet::new();
    let mut follows = vec![false; survey.leaving.len()];
    for &vm in &solution.order {
        follows[vm] = !ways.insert((&survey.leaving[vm].source, &solution.hosts[vm]));
    }
    follows
}

/// What is known of a VM's memory, with these options and so many bytes per second of the links;
/// and whether it follows another one.
fn guest(
    problem: &Problem,
    solution: &Solution,
    (vm, follows): (usize, bool),
    options: &MoveOptions,
    link: f64,
) -> Guest {
    let one = &problem.vms[vm];
    let (Some(content), Some(cost)) = (&one.content, &solution.costs[vm]) else {
        return Guest::unknown(one.demand.memory_bytes);
    };
    let own = content.sketch.bytes();
    let new_bytes = match options.dedup {
        Dedup::Rack => cost.sent_bytes,
        Dedup::Host => own,
        // Contents cross as often as the VM has them.
        Dedup::Off => {
            let distinct = content.distinct_pages.max(1) as f64;
            own * ((content.pages - content.zero_pages) as f64 / distinct)
        }
    };
    let guest = Guest::known(one.demand.memory_bytes, content, new_bytes);
    if !follows || options.dedup != Dedup::Rack || options.compress == Compress::Off {
        return guest;
    }
    let (sent, saved) = (cost.sent_bytes.expected, cost.new_bytes.expected * SIMILAR);
    let saved = saved.min(cost.shared_bytes * SIMILAR_MOST).min(sent / 2.0);
    // Any link counts as short then.
    let link = if options.compress == Compress::Always { 0.0 } else { link };
    guest.resembling(saved / sent.max(1.0), link)
}

/// What the links from one rack to another carry for each of so many migrations, bytes per second.
fn link_rate(survey: &Survey, (from, to): (&RackName, &RackName), together: f64) -> f64 {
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
    fn new(survey: &Survey, solution: &Solution) -> Self {
        let mut hosts: BTreeMap<&HostName, usize> = BTreeMap::new();
        let racks: BTreeMap<&HostName, _> =
            survey.rooms.iter().map(|(rack, room)| (&room.host, rack)).collect();
        let lanes: Vec<LinkDirection> = survey.lanes.keys().cloned().collect();
        let jobs = survey.leaving.iter().zip(&solution.hosts).map(|(one, target)| {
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
                rate: vm_rate(one.demand.memory_bytes, survey.cores),
                fixed_seconds: FIXED_SECONDS,
            }
        });
        let jobs: Vec<Job> = jobs.collect();
        let pairs = survey.leaving.iter().zip(&solution.hosts);
        let stays_in_rack = pairs.clone().map(|(one, target)| one.rack == *racks[target]).collect();
        let together = survey.together() as f64;
        let link =
            |(one, target): (&Leaving, _)| link_rate(survey, (&one.rack, racks[target]), together);
        let links = pairs.map(link).collect();
        let rates = lanes.iter().map(|lane| rate(survey, lane)).collect();
        let site = Site { lanes: rates, host_rate: host_rate(survey.cores), limits: survey.limits };
        Self { site, jobs, stays_in_rack, lanes, links, together }
    }

    /// What a migration may use while others are under way.
    fn rates(&self, vm: usize) -> Rates {
        let moves = f64::from(self.site.limits.outgoing_per_host.max(1)).min(self.together);
        Rates { link: self.links[vm], host: self.jobs[vm].rate.min(self.site.host_rate / moves) }
    }

    /// All migrations together. Sets how long each takes beside the others.
    fn all(&self, forecasts: &mut [Forecast], solution: &Solution) -> Forecast {
        let expected = self.spans(forecasts, solution, |bytes| bytes.expected);
        let low = self.spans(forecasts, solution, |bytes| bytes.low);
        let high = self.spans(forecasts, solution, |bytes| bytes.high);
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

    /// When each VM moves if they send so many bytes.
    fn spans(
        &self,
        forecasts: &[Forecast],
        solution: &Solution,
        bytes: fn(&Estimate) -> f64,
    ) -> Vec<Span> {
        let job = |vm: &usize| {
            let job = self.jobs[*vm].clone();
            let most = job.guest_bytes * SENT_MOST;
            Job { core_bytes: bytes(&forecasts[*vm].core_bytes).min(most), ..job }
        };
        let jobs: Vec<Job> = solution.order.iter().map(job).collect();
        let mut spans = vec![Span::default(); forecasts.len()];
        for (&vm, span) in solution.order.iter().zip(timetable(&self.site, &jobs)) {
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
