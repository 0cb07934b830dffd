//! The time left of a running evacuation: the timetable of the bytes that remain, at measured
//! speeds (docs/decisions/0066-time-left.md).

mod overhead;
mod rest;
mod speed;

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::Estimate;
use rackferry_fleet::{LinkName, VmName};

use crate::{Job, PlanForecast, Site, timetable};
use overhead::Overhead;
use rest::Rest;
pub use rest::Transfer;
use speed::{Meter, Speed};

/// A lane that carries this part of its limit is the bottleneck.
const FULL: f64 = 0.7;
/// The forecast of bytes weighs as much as if this part of them had been sent as forecast.
const BELIEF: f64 = 0.1;
/// Measured speeds vary by this factor.
const SPEED_OFF: f64 = 1.2;
/// Hosts whose speed is not measured may be so many times slower or faster than typical ones.
const HOSTS_OFF: f64 = 4.0;
/// Reports of progress are up to so many seconds old.
const LAG: f64 = 1.0;
/// The last VM may need so many seconds to converge and switch over.
const TAIL: f64 = 3.0;
/// An interval whose upper end is more than so many times its lower end tells an operator nothing,
const USEFUL: f64 = 3.0;
/// and is not shown if VMs that were not scanned may send this part of the remaining bytes.
const GUESSED: f64 = 0.25;
/// Bytes per second that limit nothing.
const UNLIMITED: f64 = 1e15;

/// Seconds from now.
#[derive(Clone, Debug, PartialEq)]
pub struct TimeLeft {
    /// Until the last VM has moved.
    pub all: Estimate,
    /// Until each VM that is sending has moved.
    pub vms: BTreeMap<VmName, f64>,
}

impl TimeLeft {
    /// The same estimate, so many seconds later.
    #[must_use]
    pub fn after(&self, seconds: f64) -> Self {
        let less = |left: f64| (left - seconds).max(0.0);
        let Estimate { expected, low, high } = self.all;
        Self {
            all: Estimate { expected: less(expected), low: less(low), high },
            vms: self.vms.iter().map(|(vm, left)| (vm.clone(), less(*left))).collect(),
        }
    }
}

/// Follows one evacuation.
#[derive(Debug)]
pub struct Countdown {
    plan: Arc<PlanForecast>,
    /// The present limit of each lane, in bytes per second.
    lanes: Vec<f64>,
    meter: Meter,
    overhead: Overhead,
}

/// One assumption about the rest of the evacuation. Rates are in bytes per second.
#[derive(Clone, Copy)]
struct Case {
    bytes: fn(&Estimate) -> f64,
    fixed_seconds: f64,
    /// Times the planned CPU time.
    cpu: f64,
    core: f64,
    host: f64,
}

impl Countdown {
    pub fn new(plan: Arc<PlanForecast>) -> Self {
        Self {
            lanes: plan.site.lanes.clone(),
            plan,
            meter: Meter::default(),
            overhead: Overhead::default(),
        }
    }

    /// Takes the present limits of links. Speeds that were measured under others no longer count.
    pub fn set_rates(&mut self, rate: impl Fn(&LinkName) -> Option<u64>) {
        let rate = |link| rate(link).map_or(UNLIMITED, |rate| rate.max(1) as f64);
        let lanes: Vec<f64> = self.plan.links.iter().map(rate).collect();
        if lanes != self.lanes {
            (self.lanes, self.meter) = (lanes, Meter::default());
        }
    }

    /// Takes the state of all migrations at `now` seconds. The time left is unknown if one was
    /// not planned, if none makes progress, or if it would be a mere guess. One that is blocked
    /// counts as if it were queued.
    pub fn observe(&mut self, now: f64, all: &BTreeMap<&VmName, Transfer>) -> Option<TimeLeft> {
        let plan = &self.plan;
        let rest = |vm| Rest::new(&plan.vms[vm], all.get(vm).unwrap_or(&Transfer::Over(0)));
        let mut rests: Vec<Rest<'_>> = plan.order.iter().map(rest).collect();
        self.meter.sample(now, &rests, self.lanes.len());
        self.overhead.sample(now, rests.iter().map(|rest| rest.transfer));
        rests
            .iter_mut()
            .zip(self.overhead.prepared())
            .for_each(|(rest, seconds)| rest.prepared = *seconds);
        let speed = self.meter.speed();
        let is_forecast = |(vm, transfer): (&&VmName, &Transfer)| match transfer {
            Transfer::Over(_) => true,
            _ => plan.vms.contains_key(*vm),
        };
        // Until a speed is measured, that of the plan holds.
        let has_speed = speed.as_ref().is_none_or(|speed| speed.host >= 1.0);
        if !has_speed || !all.iter().all(is_forecast) {
            return None;
        }
        let believed = (plan.before.core_bytes.expected * BELIEF).max(1.0);
        let begun = rests.iter().filter(|rest| rest.sent > 0.0);
        let (sent, due) = begun
            .fold((believed, believed), |(sent, due), rest| (sent + rest.sent, due + rest.due()));
        let mut open: Vec<_> =
            plan.order.iter().zip(&rests).filter(|(_, rest)| !rest.is_over()).collect();
        open.sort_by_key(|(_, rest)| !rest.is_sending());
        let (names, open): (Vec<_>, Vec<_>) = open.into_iter().unzip();
        let (all, ends) = self.estimate(&open, sent / due, speed);
        if all.high > all.low * USEFUL && is_guessed(&open) {
            return None;
        }
        let sending = open.iter().filter(|rest| rest.is_sending()).count();
        Some(TimeLeft { all, vms: names.into_iter().cloned().zip(ends).take(sending).collect() })
    }

    /// The time until all have ended, and the expected end of each.
    fn estimate(
        &self,
        open: &[&Rest<'_>],
        bias: f64,
        speed: Option<Speed>,
    ) -> (Estimate, Vec<f64>) {
        let ends = |case| self.ends(open, bias, case);
        let last = |ends: &[f64]| ends.iter().copied().fold(0.0, f64::max);
        let host = speed.as_ref().map_or(0.0, |speed| speed.host);
        let usual = Case {
            bytes: |bytes| bytes.expected,
            fixed_seconds: self.overhead.seconds(),
            // Measured speeds include the CPUs.
            cpu: f64::from(speed.is_none()),
            core: UNLIMITED,
            host: host.max(self.plan.site.host_rate),
        };
        let quick = Case {
            bytes: |bytes| bytes.low,
            fixed_seconds: 0.0,
            cpu: 0.0,
            host: usual.host * HOSTS_OFF,
            ..usual
        };
        let slow = Case {
            bytes: |bytes| bytes.high,
            fixed_seconds: 2.0 * usual.fixed_seconds,
            cpu: 2.0 * usual.cpu,
            host: host.max(self.plan.site.host_rate / HOSTS_OFF),
            ..usual
        };
        let is_full = |speed: &Speed| {
            speed.lanes.iter().zip(&self.lanes).any(|(used, rate)| *used >= rate * FULL)
        };
        let (low, expected, high) = match speed {
            None => (last(&ends(quick)), ends(usual), last(&ends(slow))),
            Some(speed) if is_full(&speed) => {
                (last(&ends(quick)), ends(usual), last(&ends(Case { core: speed.core, ..slow })))
            }
            // Either the hosts are the bottleneck, or a network that is slower than its inventory.
            Some(Speed { core, migration, .. }) => {
                let either = |case| [Case { core, ..case }, Case { host, ..case }].map(ends);
                let [core_low, host_low] = either(quick);
                let [by_core, by_host] = either(usual);
                let alone = open.iter().map(|rest| rest.work / migration).fold(0.0, f64::max);
                (
                    last(&core_low).min(last(&host_low)),
                    by_core.iter().zip(by_host).map(|(core, host)| (core * host).sqrt()).collect(),
                    last(&ends(Case { core, host, ..slow })).max(alone),
                )
            }
        };
        let middle = last(&expected);
        let low = (low.min(middle) / SPEED_OFF - LAG).max(0.0);
        (Estimate { expected: middle, low, high: high.max(middle) * SPEED_OFF + TAIL }, expected)
    }

    fn ends(&self, open: &[&Rest<'_>], bias: f64, case: Case) -> Vec<f64> {
        // One more lane stands for the core as a whole.
        let core = (self.lanes.len(), 1.0);
        let lanes = self.lanes.iter().copied().chain([case.core.max(1.0)]).collect();
        let site = Site { lanes, host_rate: case.host, ..self.plan.site.clone() };
        let job = |rest: &&Rest<'_>| {
            let job = &rest.planned.job;
            let core_bytes = (case.bytes)(&rest.wire(bias));
            let work = rest.planned.filled_bytes + rest.planned.disk_bytes;
            let cpu = case.cpu * (rest.work / work.max(1.0)).min(1.0);
            Job {
                cpu: job.cpu.iter().map(|&(machine, seconds)| (machine, seconds * cpu)).collect(),
                lanes: job.lanes.iter().copied().chain([core]).collect(),
                core_bytes,
                guest_bytes: rest.work.max(core_bytes),
                fixed_seconds: if rest.is_sending() {
                    0.0
                } else {
                    (case.fixed_seconds - rest.prepared).max(0.0)
                },
                rate: job.rate * (case.host / self.plan.site.host_rate).max(1.0),
                ..*job
            }
        };
        let jobs: Vec<Job> = open.iter().map(job).collect();
        timetable(&site, &jobs).iter().map(|span| span.end).collect()
    }
}

/// Whether the rest depends on memories that nobody has read. While a VM is blocked, clients show
/// the time as unknown anyway, and scripts rely on getting a number.
fn is_guessed(open: &[&Rest<'_>]) -> bool {
    let most = |rest: &&Rest<'_>| rest.planned.before.core_bytes.high;
    let guessed: f64 = open.iter().filter(|rest| rest.planned.cost.is_none()).map(most).sum();
    guessed > open.iter().map(most).sum::<f64>() * GUESSED
        && open.iter().all(|rest| *rest.transfer != Transfer::Blocked)
}
