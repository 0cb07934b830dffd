//! The CPU time that migrations need, and what hosts have for it
//! (docs/decisions/0081-samples.md).

use std::collections::BTreeMap;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_fleet::Survey;
use rackferry_model::sample::Cpus;

use crate::{Measurements, Rates};

/// What each of a migration's two hosts spends in QEMU, agent and kernel, in multiples of
/// [`Cpus::page_ns`]. Their sum is fitted to `cargo xtask bench real --forecasts 6 --seed 100`;
/// its parts are estimates.
const PER_PAGE: f64 = 1.25;
const PER_ZERO_PAGE: f64 = 0.1;
const PER_MIGRATION: f64 = 30_000.0;
/// The part of busy cores that the scheduler takes from guests for migrations.
const TAKEN: f64 = 0.5;
/// Cores of a host that QEMU and the sessions' own tasks keep from compressing.
const NOT_COMPRESSING: f64 = 2.0;

/// The machines whose CPUs a plan uses.
#[derive(Default)]
pub(super) struct Machines {
    /// By kernel.
    numbers: BTreeMap<u32, usize>,
    /// What migrations get of each.
    pub cores: Vec<f64>,
}

/// The bytes that a migration passes through its hosts.
pub(super) struct Work {
    pub filled: f64,
    pub zeros: f64,
    pub disks: f64,
}

impl Machines {
    /// The number of a host's machine, and its CPU seconds for this work.
    pub fn charge(&mut self, cpus: &Cpus, work: &Work) -> (usize, f64) {
        let number = *self.numbers.entry(cpus.kernel).or_insert_with(|| {
            self.cores.push(available(cpus));
            self.cores.len() - 1
        });
        let bytes = (work.filled + work.disks) * PER_PAGE + work.zeros * PER_ZERO_PAGE;
        (number, (PER_MIGRATION + bytes / PAGE_SIZE as f64) * f64::from(cpus.page_ns) / 1e9)
    }
}

fn available(cpus: &Cpus) -> f64 {
    cpus.idle_cores + (f64::from(cpus.cores) - cpus.idle_cores) * TAKEN
}

/// See [`crate::Guest::compressors`].
pub(super) fn compressors(survey: &Survey, source: Option<Cpus>, rates: Rates) -> f64 {
    let Some(cpus) = source else { return 1.0 };
    let moves = f64::from(survey.limits.outgoing_per_host.max(1));
    let cores = ((f64::from(cpus.cores) - NOT_COMPRESSING) / moves).max(1.0);
    cores * (rates.link / rates.host.max(1.0)).max(1.0)
}

/// Lets every host be as fast as the largest one that has reported its cores. Smaller ones are then
/// limited by their [`Machines`].
pub(super) fn count_cores(survey: &mut Survey, known: &impl Measurements) {
    let sources = survey.leaving.iter().map(|one| &one.source);
    let hosts = sources.chain(survey.rooms.iter().map(|(_, room)| &room.host));
    let cores = hosts.filter_map(|host| Some(known.cpus(host)?.cores));
    survey.cores = cores.fold(survey.cores, u32::max);
}
