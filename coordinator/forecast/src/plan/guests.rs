//! What each VM of a plan has to send.

use std::collections::BTreeSet;

use rackferry_dedup_index::{Estimate, PAGE_SIZE, VmContent};
use rackferry_fleet::{Compress, Dedup, MoveOptions, Survey};
use rackferry_model::sample::MemorySample;
use rackferry_planner::{Cost, Problem, Solution};

use super::disks::{Parts, unread_bases};
use super::prepared::{self, Changes};
use crate::{Guest, Measurements};

/// Of the contents that only one VM has, the part that does not cross if a VM before it has gone
/// from the same host to the same host, for they are similar: what idle guests of one image save
/// (docs/decisions/0042-similar-pages.md).
const SIMILAR: f64 = 0.4;
/// The saving is no more than this part of what the VM has in common with others: what is random
/// resembles nothing.
const SIMILAR_MOST: f64 = 0.25;
/// Of the pages of a VM that is only sampled, the part that no other page equals. Guests that take
/// long to scan are large, and mostly hold data of their own.
const DISTINCT: Estimate = Estimate { expected: 0.85, low: 0.4, high: 1.0 };
/// The error of a sample.
const SAMPLED: Estimate = Estimate { expected: 1.0, low: 0.9, high: 1.1 };

/// What the VMs of a plan send, each list in the order of the survey.
pub(super) struct Sent {
    pub parts: Vec<Parts>,
    pub guests: Vec<Guest>,
    pub costs: Vec<Option<Cost>>,
    /// The bytes of unread bases.
    pub bases: Vec<f64>,
}

impl Sent {
    /// `ages_ms` has the age of the prepared content that each VM finds.
    pub fn new(
        survey: &Survey,
        known: &impl Measurements,
        problem: &Problem,
        solution: &Solution,
        ages_ms: &[Option<u64>],
    ) -> Self {
        let mut costs = solution.costs.clone();
        let vms = problem.vms.iter().zip(&costs);
        let mut parts: Vec<_> =
            vms.map(|(vm, cost)| Parts::new(vm, cost.as_ref(), known)).collect();
        let mut guests = guests(survey, known, &parts, solution);
        let mut bases = unread_bases(survey, known, solution);
        for (at, age_ms) in ages_ms.iter().enumerate() {
            let Some(age_ms) = *age_ms else { continue };
            let vm = &survey.leaving[at].demand.vm;
            let changes = Changes::new(vm, &guests[at], age_ms, known);
            let skipped_bytes = survey.prepared.get(vm).map_or(0, |it| it.skipped_bytes);
            guests[at] = changes.of_memory(&guests[at], skipped_bytes);
            costs[at] = costs[at].as_ref().map(|cost| prepared::cost(cost, &guests[at]));
            (parts[at].changes, bases[at]) = (Some(changes), 0.0);
        }
        Self { parts, guests, costs, bases }
    }
}

fn guests(
    survey: &Survey,
    known: &impl Measurements,
    parts: &[Parts],
    solution: &Solution,
) -> Vec<Guest> {
    let follows = follows(survey, solution);
    let guest = |vm: usize| {
        let one = &survey.leaving[vm];
        let options = &one.manner.options;
        let memory_bytes = one.demand.memory_bytes;
        let sample = known.sample(&one.demand.vm);
        let scan = parts[vm].memory.as_ref();
        let guest = match (scan, &sample) {
            (Some((content, cost)), _) => {
                scanned(memory_bytes, content, cost, sample.as_ref(), options)
            }
            (None, Some(sample)) if options.dedup == Dedup::Off => {
                Guest::sampled(memory_bytes, sample, SAMPLED)
            }
            (None, Some(sample)) => Guest::sampled(memory_bytes, sample, DISTINCT),
            (None, None) => Guest::unknown(memory_bytes),
        };
        let resembles = scan.filter(|_| follows[vm] && options.dedup == Dedup::Rack);
        let similar = resembles.map_or(0.0, |(_, cost)| similar(cost));
        Guest { similar, only_rung: known.only_rung(), ..guest }
    };
    (0..survey.leaving.len()).map(guest).collect()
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

pub(super) fn scanned(
    memory_bytes: u64,
    content: &VmContent,
    cost: &Cost,
    sample: Option<&MemorySample>,
    options: &MoveOptions,
) -> Guest {
    let filled = (content.pages - content.zero_pages) as f64;
    let once = content.sketch.bytes();
    // Below 1 if the sketch has drawn more than its share of the pages.
    let copies = filled / content.sketch.contents().expected.max(1.0);
    let known = |new_bytes| Guest::known(memory_bytes, content, new_bytes);
    let guest = match (options.dedup, options.compress) {
        (Dedup::Rack, _) => known(cost.sent_bytes * copies.min(1.0)),
        (Dedup::Host, _) => known(once * copies.min(1.0)),
        (Dedup::Off, Compress::Off) => {
            let page_bytes = PAGE_SIZE as f64;
            Guest { page_bytes, ..known(Estimate::exact(filled * page_bytes)) }
        }
        // Frequent pages are often fill patterns, which compress to nothing.
        (Dedup::Off, _) => {
            let sampled = sample.map(|it| it.compressed_bytes as f64 / once.expected.max(1.0));
            known(once * sampled.map_or(copies, |sampled| sampled.max(1.0).min(copies)))
        }
    };
    sample.map_or(guest, |sample| guest.updated(content, sample))
}

/// The part of a VM's bytes that similar pages save.
fn similar(cost: &Cost) -> f64 {
    let sent = cost.sent_bytes.expected;
    let saved = (cost.new_bytes.expected * SIMILAR).min(cost.shared_bytes * SIMILAR_MOST);
    saved.min(sent / 2.0) / sent.max(1.0)
}
