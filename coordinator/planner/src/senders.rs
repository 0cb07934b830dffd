//! Expected bytes per VM when VMs with shared pages move at the same time: the first to send a page
//! is random.

use std::collections::{BTreeMap, HashMap};

use rackferry_dedup_index::{Estimate, Tally};

use crate::{Problem, classes::Classes, order::Brought, state::State};

/// How many standard deviations the part that a VM sends of common contents is off from an equal
/// one, in 80 of 100 cases.
const CHANCE: f64 = 1.25;

/// What a VM is likely to send of contents, compressed bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sent {
    /// What it alone has, and an equal part of what VMs beside it have, too.
    pub(crate) bytes: Estimate,
    /// How far that may be off by chance.
    pub(crate) chance: f64,
}

/// What each VM is likely to send if they move in this order, as many at a time as may.
pub(crate) fn senders(
    problem: &Problem,
    classes: &Classes,
    state: &State<'_>,
    order: &[usize],
) -> Vec<Sent> {
    let mut sent = vec![Sent::default(); problem.vms.len()];
    let mut brought = Brought::new(classes, problem.racks.len());
    for side_by_side in order.chunks(problem.together.max(1)) {
        let places = side_by_side.iter().filter_map(|&vm| Some((vm, state.place(vm)?.rack)));
        let crossing: Vec<(usize, usize)> = places
            .filter(|&(vm, rack)| problem.racks[rack].name != problem.vms[vm].source)
            .collect();
        let mut senders: HashMap<(u32, usize), u32> = HashMap::new();
        for &(vm, rack) in &crossing {
            let lacks =
                |class: &u32| !classes.is_served(*class, rack) && !brought.has(*class, rack);
            for &class in classes.of_vm(vm).iter().filter(|class| lacks(class)) {
                *senders.entry((class, rack)).or_default() += 1;
            }
        }
        for &(vm, rack) in &crossing {
            let mut alone = classes.alone(vm);
            let mut common: BTreeMap<u32, Tally> = BTreeMap::new();
            for &class in classes.of_vm(vm) {
                match senders.get(&(class, rack)) {
                    None => {}
                    Some(1) => alone += classes.tally(class),
                    Some(&count) => *common.entry(count).or_default() += classes.tally(class),
                }
            }
            let parts = common.into_iter().map(|(count, tally)| {
                let count = f64::from(count);
                let part = tally.bytes(classes.bits) * count.recip();
                // One of them is ahead of the others with most pages: it sends all, or nothing.
                (part, part.expected * (count - 1.0).sqrt())
            });
            let (parts, deviations): (Vec<Estimate>, Vec<f64>) = parts.unzip();
            sent[vm] = Sent {
                bytes: parts.into_iter().chain([alone.bytes(classes.bits)]).sum(),
                chance: deviations.iter().sum::<f64>() * CHANCE,
            };
        }
        for (class, rack) in senders.into_keys() {
            brought.bring(class, rack);
        }
    }
    sent
}
