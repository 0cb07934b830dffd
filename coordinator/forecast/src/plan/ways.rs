//! The links and hosts that the migrations of a plan share, and what each migration gets of them.

use std::collections::BTreeMap;

use rackferry_dedup_index::{Estimate, PAGE_SIZE};
use rackferry_fleet::{Dedup, HostName, Leaving, LinkDirection, Manner, RackName, Survey};
use rackferry_migrator_protocol::session::pipelines;
use rackferry_planner::{Problem, Solution};

use super::choose::rate;
use super::cpus::{Charge, Machines, Work, speed};
use super::disks::Parts;
use super::{Busiest, filled_bytes, with_bases};
use crate::alone::{PACKING_RATE, host_rate, vm_rate};
use crate::migration::{HOSTS_OFF, first_mix};
use crate::{
    Ending, FIXED_SECONDS, Forecast, Guest, Job, LINK_RATE, Measurements, Rates, Rung, Site, Span,
    forecast, timetable,
};

/// A copy sends its memory at the worst again and again; this many times is what is planned with.
const SENT_MOST: f64 = 20.0;
/// Hosts may be faster or slower than is assumed: so much a time is off by even if all bytes are
/// known.
const TIME_OFF: f64 = 1.1;

/// What the links from one rack to another carry for one migration, bytes per second. `users` says
/// among how many migrations a lane is shared, given the part of this one's bytes that takes it.
pub(super) fn link_rate(
    survey: &Survey,
    from: &RackName,
    to: &RackName,
    users: impl Fn(&LinkDirection, f64) -> f64,
) -> f64 {
    let route = survey.routes.get(&(from.clone(), to.clone())).into_iter().flatten();
    let known = route.filter(|(lane, _)| survey.lanes.contains_key(lane));
    let most = LINK_RATE.max(host_rate(survey.cores));
    let shares = known.map(|(lane, part)| most.min(rate(survey, lane) / users(lane, *part)));
    shares.reduce(f64::min).unwrap_or(LINK_RATE)
}

/// Which ways migrations take, and how many are on them at a time.
pub(super) struct Ways {
    pub site: Site,
    pub jobs: Vec<Job>,
    /// What each migration takes of machines, by their numbers.
    charges: Vec<BTreeMap<usize, Charge>>,
    /// The cores that one migration gets of each machine.
    shares: Vec<f64>,
    /// See [`Machines::fewest_cores`].
    fewest_cores: Vec<f64>,
    /// See [`Machines::most_cores`].
    most_cores: Vec<f64>,
    /// Migrations that cross no link between racks.
    stays_in_rack: Vec<bool>,
    pub lanes: Vec<LinkDirection>,
    /// What each migration may put on its links, bytes per second.
    links: Vec<f64>,
    /// See [`Rates::speed`].
    speeds: Vec<f64>,
    /// Migrations that are under way at a time.
    together: f64,
}

impl Ways {
    pub fn new(
        survey: &Survey,
        known: &impl Measurements,
        problem: &Problem,
        solution: &Solution,
        guests: &[Guest],
    ) -> Self {
        let mut hosts: BTreeMap<&HostName, usize> = BTreeMap::new();
        let racks: BTreeMap<&HostName, _> =
            survey.rooms.iter().map(|(rack, room)| (&room.host, rack)).collect();
        let lanes: Vec<LinkDirection> = survey.lanes.keys().cloned().collect();
        let mut machines = Machines::new(survey);
        let mut charges: Vec<BTreeMap<usize, Charge>> = Vec::new();
        let pairs = survey.leaving.iter().zip(&solution.hosts);
        let jobs =
            pairs.clone().zip(&problem.vms).zip(guests).map(|(((one, target), vm), guest)| {
                let filled = filled_bytes(vm, known);
                let zeros = one.demand.memory_bytes as f64 - filled;
                let is_hashed = one.manner.options.dedup != Dedup::Off;
                let references = if is_hashed { guest.references } else { 0.0 };
                let referenced = (references * PAGE_SIZE as f64).min(filled);
                let work =
                    Work { filled, referenced, zeros, disks: one.disk_bytes as f64, is_hashed };
                charges.push(machines.charge([&one.source, target], known, &work));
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
                    cpu: Vec::new(),
                    rate: vm_rate(one.demand.memory_bytes, cores),
                    fixed_seconds: FIXED_SECONDS,
                }
            });
        let jobs: Vec<Job> = jobs.collect();
        let stays_in_rack = pairs.clone().map(|(one, target)| one.rack == *racks[target]).collect();
        let together = survey.together() as f64;
        // The migrations under way are spread over the lanes as all of them are.
        let mut used: BTreeMap<&LinkDirection, f64> = BTreeMap::new();
        for &(lane, part) in jobs.iter().flat_map(|job| &job.lanes) {
            *used.entry(&lanes[lane]).or_default() += part * together / jobs.len() as f64;
        }
        let users = |lane: &LinkDirection, part: f64| used[lane].max(part);
        let link =
            |(one, target): (&Leaving, _)| link_rate(survey, &one.rack, racks[target], users);
        let links: Vec<f64> = pairs.map(link).collect();
        for (vm, one) in survey.leaving.iter().enumerate() {
            let Some(cpus) = known.cpus(&one.source) else { continue };
            let count = pipelines::of_vm(one.demand.memory_bytes, cpus.cores, links[vm]);
            charges[vm].extend(machines.charge_session(vm, &one.source, &cpus, count));
        }
        let shares = machines.shares(survey);
        let rates = lanes.iter().map(|lane| rate(survey, lane)).collect();
        let site = Site {
            lanes: rates,
            host_rate: host_rate(survey.cores),
            cores: machines.cores,
            limits: survey.limits,
        };
        let speeds = survey.leaving.iter().map(|one| speed(known.cpus(&one.source))).collect();
        Self {
            site,
            jobs,
            charges,
            shares,
            fewest_cores: machines.fewest_cores,
            most_cores: machines.most_cores,
            stays_in_rack,
            lanes,
            links,
            speeds,
            together,
        }
    }

    /// What a migration may use while others are under way.
    fn rates(&self, vm: usize) -> Rates {
        let moves = f64::from(self.site.limits.outgoing_per_host.max(1)).min(self.together);
        let job = &self.jobs[vm];
        let slowest = |seconds: fn(&Charge) -> f64| {
            let charges = self.charges[vm].iter();
            charges.map(|(machine, it)| seconds(it) / self.shares[*machine]).reduce(f64::max)
        };
        let most = job.rate.min(self.site.host_rate / moves);
        let passing = slowest(|it| it.passing).map_or(most, |all| job.guest_bytes / all);
        Rates {
            link: self.links[vm],
            host: most.min(passing),
            passing,
            packing: slowest(|it| it.packing).map_or(PACKING_RATE, f64::recip),
            speed: self.speeds[vm],
        }
    }

    /// Charges a migration's machines for the rungs on which it is expected to send. Returns the
    /// rung of its memory; none if that is between two.
    pub fn pack(
        &mut self,
        vm: usize,
        guest: &Guest,
        parts: &Parts,
        manner: &Manner,
    ) -> Option<Rung> {
        let rates = self.rates(vm);
        let mix = |guest: &Guest| first_mix(guest, rates, &manner.options);
        let memory = mix(guest);
        let disks = parts.read_disks(guest, &manner.options).map_or(0.0, |disks| mix(&disks).work);
        let job = &mut self.jobs[vm];
        let work = (memory.work + disks).min(job.guest_bytes * SENT_MOST);
        let charges = self.charges[vm].iter();
        job.cpu = charges.map(|(machine, it)| (*machine, it.passing + it.packing * work)).collect();
        memory.rung
    }

    /// One migration, and the bytes that its disks send between racks.
    pub fn one(&self, vm: usize, guest: &Guest, parts: &Parts, manner: &Manner) -> (Forecast, f64) {
        let mut one = forecast(guest, self.rates(vm), &manner.options);
        if self.stays_in_rack[vm] {
            return (Forecast { core_bytes: Estimate::default(), ..one }, 0.0);
        }
        let mut disks = parts.disk_bytes(guest, self.rates(vm), &manner.options);
        for Estimate { expected, low, high } in [&mut one.core_bytes, &mut disks] {
            for bytes in [expected, low, high] {
                *bytes = bytes.min(self.jobs[vm].guest_bytes * SENT_MOST);
            }
        }
        (Forecast { core_bytes: [one.core_bytes, disks].into_iter().sum(), ..one }, disks.expected)
    }

    /// All migrations together. Sets how long each takes beside the others.
    pub fn all(&self, forecasts: &mut [Forecast], solution: &Solution, bases: &[f64]) -> Forecast {
        let cores = &self.site.cores;
        let off = if cores.is_empty() { 1.0 } else { HOSTS_OFF };
        let expected = self.spans(forecasts, solution, |bytes| bytes.expected, cores, 1.0);
        let low = self.spans(forecasts, solution, |bytes| bytes.low, &self.most_cores, 1.0 / off);
        let most: Vec<_> =
            forecasts.iter().zip(bases).map(|(one, bytes)| with_bases(*one, *bytes)).collect();
        let high = self.spans(&most, solution, |bytes| bytes.high, &self.fewest_cores, off);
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

    /// When each VM moves if they send so many bytes, and hosts with so many `cores` for them are
    /// so many times `slower`.
    fn spans(
        &self,
        forecasts: &[Forecast],
        solution: &Solution,
        bytes: fn(&Estimate) -> f64,
        cores: &[f64],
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
        let cores = cores.iter().map(|cores| cores / slower).collect();
        let site = Site { cores, host_rate: self.site.host_rate / slower, ..self.site.clone() };
        let mut spans = vec![Span::default(); forecasts.len()];
        for (&vm, span) in solution.order.iter().zip(timetable(&site, &jobs)) {
            spans[vm] = span;
        }
        spans
    }

    /// The lane that has most to carry for what it may.
    pub fn busiest(&self, forecasts: &[Forecast]) -> Option<Busiest> {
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
