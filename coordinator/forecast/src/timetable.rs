//! Timetable of many migrations that share links and hosts.
//!
//! Data flow as a fluid: whenever a migration begins or ends, those under way get fair shares of
//! the links they cross and of the hosts they keep busy, by the coordinator's own division. Each
//! starts in turn as soon as its hosts have a place.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rackferry_fleet::{
    Limits,
    shares::{Pipe, divide},
};

/// Jobs of a source that are looked at when the first of them cannot begin.
const LOOKS: usize = 32;
const NANOSECONDS: f64 = 1e9;

/// What migrations share.
#[derive(Clone, Debug, PartialEq)]
pub struct Site {
    /// What migrations may put on each lane, bytes per second.
    pub lanes: Vec<f64>,
    /// What a host gets through, guest bytes per second, of all its migrations together.
    pub host_rate: f64,
    /// The cores that migrations get of each machine.
    pub cores: Vec<f64>,
    /// How many may be under way.
    pub limits: Limits,
}

/// A migration.
#[derive(Clone, Debug, PartialEq)]
pub struct Job {
    /// Number of its source host.
    pub source: usize,
    /// Number of its target host.
    pub target: usize,
    /// Numbers of the lanes it crosses, each with the part of its bytes that takes it.
    pub lanes: Vec<(usize, f64)>,
    /// Bytes it puts on them.
    pub core_bytes: f64,
    /// Guest memory that its hosts go through, bytes.
    pub guest_bytes: f64,
    /// Numbers of its hosts' machines, each with the CPU seconds that it takes there.
    pub cpu: Vec<(usize, f64)>,
    /// The most that it gets through by itself, guest bytes per second.
    pub rate: f64,
    /// What it takes however fast everything is, seconds.
    pub fixed_seconds: f64,
}

/// When a migration is under way, seconds from the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Span {
    /// Its first order.
    pub start: f64,
    pub end: f64,
}

/// When each of these migrations is under way. They begin in this order as far as hosts have places
/// for them.
pub fn timetable(site: &Site, jobs: &[Job]) -> Vec<Span> {
    let mut spans = vec![Span::default(); jobs.len()];
    let mut waiting = Waiting::new(site, jobs);
    let mut under_way: Vec<Active> = Vec::new();
    let mut now = 0.0;
    loop {
        while let Some(job) = waiting.next() {
            spans[job].start = now;
            let guest_bytes = jobs[job].guest_bytes.max(1.0);
            under_way.push(Active { job, fixed: jobs[job].fixed_seconds, left: guest_bytes });
        }
        let rates = rates(site, jobs, &under_way);
        let ends = under_way.iter().zip(&rates).map(|(one, rate)| one.next_change(*rate));
        let Some(step) = ends.min_by(f64::total_cmp) else { return spans };
        now += step;
        for (one, rate) in under_way.iter_mut().zip(&rates) {
            one.advance(step, *rate);
        }
        under_way.retain(|one| {
            if one.left > 0.0 {
                return true;
            }
            spans[one.job].end = now;
            waiting.ended(one.job);
            false
        });
    }
}

/// A migration under way.
struct Active {
    job: usize,
    /// Seconds before it copies.
    fixed: f64,
    /// Guest bytes left to copy.
    left: f64,
}

impl Active {
    /// Seconds until it copies, or until it ends.
    fn next_change(&self, rate: f64) -> f64 {
        if self.fixed > 0.0 { self.fixed } else { self.left / rate }
    }

    fn advance(&mut self, seconds: f64, rate: f64) {
        if self.fixed > 0.0 {
            self.fixed -= seconds;
            return;
        }
        // A rest below a byte is what rounding leaves.
        let left = self.left - rate * seconds;
        self.left = if left < 1.0 { 0.0 } else { left };
    }
}

/// Guest bytes per second of each migration that copies.
fn rates(site: &Site, jobs: &[Job], under_way: &[Active]) -> Vec<f64> {
    let mut lanes: BTreeMap<usize, Vec<(usize, f64)>> = BTreeMap::new();
    let mut hosts: BTreeMap<usize, Vec<(usize, f64)>> = BTreeMap::new();
    let mut machines: BTreeMap<usize, BTreeMap<usize, f64>> = BTreeMap::new();
    for (member, one) in under_way.iter().enumerate().filter(|(_, one)| one.fixed <= 0.0) {
        let job = &jobs[one.job];
        let wire = job.core_bytes / job.guest_bytes.max(1.0);
        for &(lane, part) in job.lanes.iter().filter(|_| wire > 0.0) {
            lanes.entry(lane).or_default().push((member, wire * part));
        }
        for &(machine, seconds) in job.cpu.iter().filter(|(_, seconds)| *seconds > 0.0) {
            let per_byte = seconds * NANOSECONDS / job.guest_bytes.max(1.0);
            *machines.entry(machine).or_default().entry(member).or_default() += per_byte;
        }
        for host in [job.source, job.target] {
            hosts.entry(host).or_default().push((member, 1.0));
        }
    }
    let lanes = lanes.into_iter().map(|(lane, members)| (site.lanes[lane], members));
    let hosts = hosts.into_values().map(|members| (site.host_rate, members));
    let machines = machines
        .into_iter()
        .map(|(machine, members)| (site.cores[machine] * NANOSECONDS, Vec::from_iter(members)));
    let own = under_way.iter().enumerate().map(|(member, one)| (jobs[one.job].rate, member));
    let own = own
        .filter(|(rate, _)| *rate < site.host_rate)
        .map(|(rate, member)| (rate, vec![(member, 1.0)]));
    let pipes = lanes
        .chain(hosts)
        .chain(machines)
        .chain(own)
        .map(|(budget, members)| Pipe { budget: budget as u64, members });
    let rates = divide(under_way.len(), &pipes.collect::<Vec<_>>());
    rates.into_iter().map(|rate| rate.unwrap_or(0).max(1) as f64).collect()
}

/// Migrations that have not begun, and how many places hosts have.
struct Waiting<'a> {
    jobs: &'a [Job],
    limits: Limits,
    by_source: BTreeMap<usize, VecDeque<usize>>,
    /// The first job of each source, and the source.
    heads: BTreeSet<(usize, usize)>,
    leaving: BTreeMap<usize, u32>,
    reaching: BTreeMap<usize, u32>,
    under_way: u32,
}

impl<'a> Waiting<'a> {
    fn new(site: &Site, jobs: &'a [Job]) -> Self {
        let mut by_source: BTreeMap<usize, VecDeque<usize>> = BTreeMap::new();
        for (number, job) in jobs.iter().enumerate() {
            by_source.entry(job.source).or_default().push_back(number);
        }
        let heads = by_source.iter().filter_map(|(source, jobs)| Some((*jobs.front()?, *source)));
        let heads = heads.collect();
        let leaving = BTreeMap::new();
        let reaching = BTreeMap::new();
        Self { jobs, limits: site.limits, by_source, heads, leaving, reaching, under_way: 0 }
    }

    /// The first that may begin.
    fn next(&mut self) -> Option<usize> {
        if self.under_way >= self.limits.moves_total.max(1) {
            return None;
        }
        let busy = |hosts: &BTreeMap<usize, u32>, host| hosts.get(&host).copied().unwrap_or(0);
        let leaves = |source| busy(&self.leaving, source) < self.limits.outgoing_per_host.max(1);
        let reaches = |job: usize| {
            busy(&self.reaching, self.jobs[job].target) < self.limits.incoming_per_host.max(1)
        };
        let mut first: Option<(usize, usize, usize)> = None;
        for &(head, source) in self.heads.iter().filter(|(_, source)| leaves(*source)) {
            // Sources whose first job comes later have no earlier one.
            if first.is_some_and(|(job, ..)| job < head) {
                break;
            }
            let jobs = &self.by_source[&source];
            let at = jobs.iter().take(LOOKS).position(|&job| reaches(job));
            let found = at.map(|at| (jobs[at], source, at));
            first = first.into_iter().chain(found).min();
        }
        let (job, source, at) = first?;
        let queue = self.by_source.get_mut(&source)?;
        self.heads.remove(&(*queue.front()?, source));
        queue.remove(at);
        self.heads.extend(queue.front().map(|head| (*head, source)));
        self.under_way += 1;
        *self.leaving.entry(source).or_default() += 1;
        *self.reaching.entry(self.jobs[job].target).or_default() += 1;
        Some(job)
    }

    fn ended(&mut self, job: usize) {
        let Job { source, target, .. } = self.jobs[job];
        self.under_way -= 1;
        for (hosts, host) in [(&mut self.leaving, source), (&mut self.reaching, target)] {
            if let Some(busy) = hosts.get_mut(&host) {
                *busy -= 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn job(source: usize, target: usize, core_bytes: f64) -> Job {
        let lanes = vec![(0, 1.0)];
        Job {
            source,
            target,
            lanes,
            core_bytes,
            guest_bytes: 1e9,
            cpu: vec![],
            rate: 1e9,
            fixed_seconds: 0.0,
        }
    }

    fn site(lane: f64) -> Site {
        Site { lanes: vec![lane], host_rate: 1e9, cores: vec![2.0], limits: Limits::default() }
    }

    fn ends(spans: &[Span]) -> Vec<f64> {
        spans.iter().map(|span| (span.end * 100.0).round() / 100.0).collect()
    }

    #[test]
    fn a_link_is_shared() {
        let jobs = [job(0, 10, 1e9), job(1, 11, 1e9)];
        assert_eq!(ends(&timetable(&site(1e8), &jobs)), [20.0, 20.0]);
    }

    #[test]
    fn hosts_are_slow_where_links_are_not() {
        let jobs = [job(0, 10, 1e6), job(0, 11, 1e6), job(1, 12, 1e6)];
        assert_eq!(ends(&timetable(&site(1e10), &jobs)), [2.0, 2.0, 1.0]);
    }

    #[test]
    fn migrations_share_the_cores_of_a_machine() {
        let jobs =
            [0, 1].map(|host| Job { cpu: vec![(0, 2.0), (0, 3.0)], ..job(host, 10 + host, 1e6) });
        assert_eq!(ends(&timetable(&site(1e10), &jobs)), [5.0, 5.0]);
    }

    #[test]
    fn a_host_has_two_places() {
        let jobs = [10, 11, 12].map(|target| job(0, target, 1e6));
        let spans = timetable(&site(1e10), &jobs);
        assert_eq!((spans[2].start, ends(&spans)[2]), (spans[0].end, 3.0));
    }

    #[test]
    fn what_cannot_begin_lets_others_pass() {
        let mut jobs = vec![job(0, 10, 1e6), job(1, 10, 1e6), job(2, 10, 1e6), job(2, 11, 1e6)];
        jobs[3].fixed_seconds = 0.5;
        let spans = timetable(&site(1e10), &jobs);
        assert!(spans[2].start > 1.9 && spans[3].start == 0.0, "{spans:?}");
        assert_eq!(ends(&spans)[3], 1.5);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// No time is below what the lane and the hosts need, nor above what they need one after
        /// the other.
        #[test]
        fn times_are_between_their_bounds(
            moves in prop::collection::vec((0usize..4, 4usize..8, 0.0f64..2e9), 1..30),
            lane in 1e7f64..1e10,
        ) {
            let jobs: Vec<Job> = moves.iter().map(|&(from, to, bytes)| job(from, to, bytes)).collect();
            let spans = timetable(&site(lane), &jobs);
            let last = spans.iter().map(|span| span.end).fold(0.0, f64::max);
            let on_lane = jobs.iter().map(|job| job.core_bytes).sum::<f64>() / lane;
            let busiest = (0..8)
                .map(|host| jobs.iter().filter(|job| job.source == host || job.target == host).count())
                .max()
                .unwrap_or(0);
            let least = on_lane.max(busiest as f64);
            let one_by_one: f64 = jobs.iter().map(|job| (job.core_bytes / lane).max(1.0)).sum();
            prop_assert!(last >= least * 0.999, "{last} {least}");
            prop_assert!(last <= one_by_one * 1.001 + 0.001, "{last} {one_by_one}");
            prop_assert!(spans.iter().all(|span| span.end > span.start));
        }
    }

    #[test]
    fn one_vm_may_be_slower_than_its_host() {
        let slow = Job { rate: 0.25e9, ..job(0, 1, 0.0) };
        let spans = timetable(&site(1e9), &[slow.clone(), slow]);
        assert!(spans.iter().all(|span| (span.end - 4.0).abs() < 0.01), "{spans:?}");
    }
}
