//! What each VM of a plan has to send.

use std::collections::BTreeSet;

use rackferry_dedup_index::{Estimate, VmContent};
use rackferry_fleet::{Compress, Dedup, Survey};
use rackferry_planner::{Cost, Problem, Solution};

use super::cpus::compressors;
use crate::{Guest, Measurements};

/// Of the contents that only one VM has, the part that does not cross if a VM before it has gone
/// from the same host to the same host, for they are similar: what idle guests of one image save
/// (docs/decisions/0042-similar-pages.md).
const SIMILAR: f64 = 0.4;
/// It is no more than this part of what the VM has in common with others: what is random resembles
/// nothing.
const SIMILAR_MOST: f64 = 0.25;
/// Of the pages of a VM that is only sampled, the part that no other page equals. Guests that take
/// long to scan are large, and mostly hold data of their own.
const DISTINCT: Estimate = Estimate { expected: 0.85, low: 0.4, high: 1.0 };
/// The error of a sample.
const SAMPLED: Estimate = Estimate { expected: 1.0, low: 0.9, high: 1.1 };

/// In the order of the survey. `links`: bytes per second of each.
pub(super) fn guests(
    survey: &Survey,
    known: &impl Measurements,
    problem: &Problem,
    solution: &Solution,
    links: &[f64],
) -> Vec<Guest> {
    let follows = follows(survey, solution);
    let guest = |vm: usize| {
        let one = &survey.leaving[vm];
        let options = &one.manner.options;
        let memory_bytes = one.demand.memory_bytes;
        let sample = known.sample(&one.demand.vm);
        let scan = problem.vms[vm].content.as_deref().zip(solution.costs[vm].as_ref());
        let guest = match (scan, &sample) {
            (Some((content, cost)), _) => {
                let guest =
                    Guest::known(memory_bytes, content, new_bytes(content, cost, options.dedup));
                sample.as_ref().map_or(guest, |sample| guest.updated(content, sample))
            }
            (None, Some(sample)) if options.dedup == Dedup::Off => {
                Guest::sampled(memory_bytes, sample, SAMPLED)
            }
            (None, Some(sample)) => Guest::sampled(memory_bytes, sample, DISTINCT),
            (None, None) => Guest::unknown(memory_bytes),
        };
        let guest = Guest { compressors: compressors(survey, known, &one.source), ..guest };
        let Some((_, cost)) = scan.filter(|_| follows[vm] && options.dedup == Dedup::Rack) else {
            return guest;
        };
        match options.compress {
            Compress::Off => guest,
            // Any link counts as short then.
            Compress::Always => guest.resembling(similar(cost), 0.0),
            Compress::Zstd => guest.resembling(similar(cost), links[vm]),
        }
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

fn new_bytes(content: &VmContent, cost: &Cost, dedup: Dedup) -> Estimate {
    match dedup {
        Dedup::Rack => cost.sent_bytes,
        Dedup::Host => content.sketch.bytes(),
        // Contents cross as often as the VM has them.
        Dedup::Off => {
            let distinct = content.distinct_pages.max(1) as f64;
            content.sketch.bytes() * ((content.pages - content.zero_pages) as f64 / distinct)
        }
    }
}

/// The part of a VM's bytes that similar pages save.
fn similar(cost: &Cost) -> f64 {
    let sent = cost.sent_bytes.expected;
    let saved = (cost.new_bytes.expected * SIMILAR).min(cost.shared_bytes * SIMILAR_MOST);
    saved.min(sent / 2.0) / sent.max(1.0)
}
