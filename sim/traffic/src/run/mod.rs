//! Simulation of one evacuation: VMs are flows, with constant rates between events.
//!
//! Time is counted in whole nanoseconds, what crosses in whole bytes. The same scenario, strategy
//! and seed give the same result.

mod legs;
mod measure;
mod session;
mod tenants;
#[cfg(test)]
mod time_left;
mod trace;

use std::collections::{BTreeSet, VecDeque};

use rackferry_model::Dedup;
use rand_xoshiro::{Xoshiro256PlusPlus, rand_core::SeedableRng};

pub use measure::{Bytes, HeldBy, LaneUse, Outcome, Saving, percentile};

use crate::{
    admission::{self, Admission, Impossible, Order, Said, VmNumber},
    content::{Claims, Way},
    fair::{Divider, Flow, Resource},
    network::{Network, Part},
    pages::PageClaims,
    population::{Population, Vm},
    scenario::{Fidelity, Scenario},
    strategy::Strategy,
};
use measure::Measures;
use session::{Phase, Session};

const SECOND: u64 = 1_000_000_000;
/// A run ends when nothing has happened for so long, nanoseconds: longer than any pause between two
/// attempts.
const STILL: u64 = 1200 * SECOND;
/// Ticks are a second apart, or one part in so many of the time so far: a run of simulated years
/// ends as soon as one of days.
const TICKS: u64 = 3600;
/// A run ends after centuries, before its clock overflows.
const LONGEST: u64 = u64::MAX / 2;

/// Something that happens at a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A link fails or comes back, by the number of the failure.
    Link(usize, bool),
    /// For a VM: it is prepared, rested, or runs.
    Vm(VmNumber),
    /// A second is over.
    Tick,
}

/// An evacuation under way.
struct Run<'a> {
    scenario: &'a Scenario,
    strategy: &'a Strategy,
    population: &'a Population,
    network: Network,
    admission: Box<dyn Admission>,
    claims: Claims,
    /// In place of the claims of classes.
    pages: Option<PageClaims>,
    chance: Xoshiro256PlusPlus,
    now: u64,
    /// When something happened last that brings the end nearer.
    moved_on: u64,
    sessions: Vec<Session>,
    /// VMs that send, in the order in which they began to.
    flying: Vec<VmNumber>,
    timers: BTreeSet<(u64, Timer)>,
    orders: VecDeque<Order>,
    settled: usize,
    events: u64,
    /// Rates must be divided anew.
    changed: bool,
    divider: Divider,
    rates: Vec<f64>,
    /// Lanes that moves may take, and the tenants on each.
    lanes: Vec<u32>,
    tenants: Vec<Flow>,
    measures: Measures,
}

/// Runs a scenario once with a strategy.
pub fn run(scenario: &Scenario, strategy: &Strategy, seed: u64) -> Result<Outcome, Impossible> {
    let mut population = Population::new(scenario, seed);
    if let Some(age_ns) = scenario.prepared_ns.filter(|_| strategy.dedup == Dedup::Rack) {
        population.prepare(age_ns as f64 / SECOND as f64);
    }
    let admission = admission::of(scenario, &population, strategy)?;
    let mut run = Run::new(scenario, strategy, &population, admission, seed);
    run.go(&mut |_, _| {});
    Ok(run.outcome(seed))
}

impl<'a> Run<'a> {
    fn new(
        scenario: &'a Scenario,
        strategy: &'a Strategy,
        population: &'a Population,
        admission: Box<dyn Admission>,
        seed: u64,
    ) -> Self {
        // Stock tools know no limits of links.
        let limit = |link: &str| scenario.moves.limit(link).filter(|_| strategy.has_sessions());
        let mut network = Network::new(&scenario.site, limit, scenario.hosts.per_host);
        let lanes = lanes(&mut network, population);
        let way = |vm: &Vm| {
            let from = population.hosts[vm.host as usize].rack;
            Way { source: vm.host, from, target: vm.host, to: from }
        };
        let mut timers = BTreeSet::new();
        for (number, failure) in scenario.failures.iter().enumerate() {
            timers.insert((failure.at_ns, Timer::Link(number, false)));
            let again = failure.for_ns.map(|lasts| failure.at_ns.saturating_add(lasts));
            timers.extend(again.map(|at| (at, Timer::Link(number, true))));
        }
        if admission.ticks() {
            timers.insert((SECOND, Timer::Tick));
        }
        Self {
            tenants: tenants::flows(&scenario.tenants, &network, &lanes),
            measures: Measures::new(lanes.len()),
            sessions: population.vms.iter().map(|vm| Session::new(way(vm))).collect(),
            chance: Xoshiro256PlusPlus::seed_from_u64(!seed),
            scenario,
            strategy,
            population,
            network,
            admission,
            claims: Claims::new(population.served.clone()),
            pages: (scenario.fidelity == Fidelity::Pages).then(|| PageClaims::new(seed)),
            now: 0,
            moved_on: 0,
            flying: Vec::new(),
            timers,
            orders: VecDeque::new(),
            settled: 0,
            events: 0,
            changed: true,
            divider: Divider::default(),
            rates: Vec::new(),
            lanes,
        }
    }

    /// `observe` gets each stretch of time with constant rates, by its end, before it passes.
    fn go(&mut self, observe: &mut dyn FnMut(&Self, u64)) {
        let mut out = Vec::new();
        self.admission.begin(&mut out);
        self.orders.extend(out);
        self.obey();
        while self.settled < self.sessions.len() {
            if self.changed {
                self.divide();
            }
            let leg = self.flying.iter().map(|&vm| self.sessions[vm as usize].ends).min();
            let timer = self.timers.first().map(|(at, _)| *at);
            let Some(next) = leg.into_iter().chain(timer).min() else { break };
            let flows = leg.is_some_and(|end| end < u64::MAX);
            let still = STILL.max(4 * self.tick_ns());
            if next > LONGEST || (!flows && next > self.moved_on + still) {
                break;
            }
            observe(self, next);
            self.events += 1;
            self.advance(next);
            self.legs_end();
            self.timers_end();
        }
    }

    fn tick_ns(&self) -> u64 {
        (self.now / SECOND / TICKS).max(1) * SECOND
    }

    /// Tells the admission, and does what it orders.
    fn tell(&mut self, said: Said) {
        let mut out = Vec::new();
        self.admission.hear(said, self.now, &mut out);
        self.orders.extend(out);
        self.obey();
    }

    /// Time passes, and bytes with it.
    fn advance(&mut self, to: u64) {
        if to == self.now {
            return;
        }
        let seconds = (to - self.now) as f64 / SECOND as f64;
        for &vm in &self.flying {
            let session = &mut self.sessions[vm as usize];
            session.left = (session.left - session.rate * seconds).max(0.0);
        }
        self.measures.advance(self.now, to);
        self.now = to;
    }

    /// Every flow gets its share.
    fn divide(&mut self) {
        self.changed = false;
        let moving = self.flying.iter().map(|&vm| &self.sessions[vm as usize].flow);
        let flows: Vec<&Flow> = self.tenants.iter().chain(moving).collect();
        self.divider.divide(self.network.capacities(), &flows, &mut self.rates);
        let (tenants, moves) = self.rates.split_at(self.tenants.len());
        for (&vm, &rate) in self.flying.iter().zip(moves) {
            let session = &mut self.sessions[vm as usize];
            session.rate = rate;
            let ns = (session.left / rate * SECOND as f64).ceil();
            // A rate of zero, and what takes centuries, has no end.
            session.ends = if ns < 1e18 { self.now + ns as u64 } else { u64::MAX };
        }
        let mut on_lanes = vec![0.0; self.network.lanes()];
        for session in self.flying.iter().map(|&vm| &self.sessions[vm as usize]) {
            for &(lane, part) in session.flow.uses.iter().take(session.path.len()) {
                on_lanes[lane as usize] += part * session.rate;
            }
        }
        let loads = self.lanes.iter().zip(tenants).zip(&self.tenants);
        let loads = loads.map(|((&lane, &got), flow)| {
            let got = if got.is_finite() { got } else { 0.0 };
            (on_lanes[lane as usize], got, flow.cap - got)
        });
        self.measures.set(loads);
        self.measures.held = self.held_by();
    }

    /// How many VMs are held back by what.
    fn held_by(&self) -> HeldBy {
        let mut held = HeldBy::default();
        for session in self.flying.iter().map(|&vm| &self.sessions[vm as usize]) {
            let full = |resource: Resource| {
                let capacity = self.network.capacities()[resource as usize];
                // A link without a limit is never full.
                capacity.is_finite() && self.divider.spare(resource) <= capacity * 1e-6
            };
            let short =
                session.flow.uses.iter().find(|(resource, part)| *part > 0.0 && full(*resource));
            *match short.map(|(resource, _)| self.network.kind(*resource)) {
                // What the coordinator allots is a part of a link.
                None if session.flow.cap < session.most => &mut held.links,
                None => &mut held.single_moves,
                Some(Part::Link) => &mut held.links,
                Some(Part::Card) => &mut held.cards,
                Some(Part::Host) => &mut held.hosts,
            } += 1.0;
        }
        held
    }
}

/// The lanes between racks that VMs leave and racks that take them.
fn lanes(network: &mut Network, population: &Population) -> Vec<u32> {
    let from: BTreeSet<u32> =
        population.vms.iter().map(|vm| population.hosts[vm.host as usize].rack).collect();
    let to = population.hosts.iter().filter(|host| host.takes).map(|host| host.rack);
    let to: BTreeSet<u32> = to.collect();
    let pairs = from.iter().flat_map(|&from| to.iter().map(move |&to| (from, to)));
    let routes: Vec<_> = pairs.filter_map(|(from, to)| network.route(from, to)).collect();
    let lanes: BTreeSet<u32> = routes.iter().flatten().map(|(lane, _)| *lane).collect();
    lanes.into_iter().collect()
}
