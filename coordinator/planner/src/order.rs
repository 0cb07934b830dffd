//! Order of migrations: one VM of each kind first, so that the others can refer to its pages.

use std::cmp::Reverse;

use crate::{Problem, classes::Classes, state::State};

/// A VM goes first if it brings at least this part of what it shares with others.
const BRINGS: f64 = 0.5;
/// So does one that takes this part of the time of the busiest source, even alone.
const LONG: f64 = 0.5;

/// Which classes have come to which rack.
pub(crate) struct Brought {
    seen: Vec<u64>,
    racks: usize,
}

impl Brought {
    pub(crate) fn new(classes: &Classes, racks: usize) -> Self {
        Self { seen: vec![0; (classes.len() * racks).div_ceil(64)], racks }
    }

    fn cell(&self, class: u32, rack: usize) -> (usize, u64) {
        let cell = class as usize * self.racks + rack;
        (cell / 64, 1 << (cell % 64))
    }

    pub(crate) fn has(&self, class: u32, rack: usize) -> bool {
        let (word, bit) = self.cell(class, rack);
        self.seen[word] & bit != 0
    }

    /// A class comes to a rack; true if it is the first time.
    pub(crate) fn bring(&mut self, class: u32, rack: usize) -> bool {
        let (word, bit) = self.cell(class, rack);
        let is_new = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_new
    }
}

/// VMs in the order in which they move: by priority; of each, those that bring much for others
/// or would end last first, then the largest. VMs that are not expected to converge are the last of all.
pub(crate) fn order(problem: &Problem, classes: &Classes, state: &State<'_>) -> Vec<usize> {
    let vms = problem.vms.len();
    let rack_of = |vm: usize| state.place(vm).map_or(0, |place| place.rack);
    let shared = |vm: usize| {
        let rack = rack_of(vm);
        classes.of_vm(vm).iter().copied().filter(move |&class| !classes.is_served(class, rack))
    };
    let bytes = |vm: usize| shared(vm).map(|class| classes.bytes(class)).sum::<f64>();
    let mut by_shared: Vec<(usize, f64)> = (0..vms).map(|vm| (vm, bytes(vm))).collect();
    let rank = |vm: usize| (problem.vms[vm].is_last, problem.vms[vm].priority);
    by_shared.sort_by(|a, b| rank(a.0).cmp(&rank(b.0)).then(b.1.total_cmp(&a.1)));
    let mut brought = Brought::new(classes, problem.racks.len());
    // One that cannot use its whole host leaves that idle if it ends last.
    let pace = &problem.pace;
    let whole = problem.pace.leaving();
    let is_long = |vm: usize| {
        let rate = pace.vm_rates.get(vm).filter(|rate| **rate < pace.host_rate);
        rate.is_some_and(|rate| problem.vms[vm].demand.memory_bytes as f64 / rate >= whole * LONG)
    };
    let mut is_first: Vec<bool> = (0..vms).map(is_long).collect();
    for (vm, all) in by_shared {
        let rack = rack_of(vm);
        let new = shared(vm).filter(|&class| !brought.has(class, rack));
        let new: f64 = new.map(|class| classes.bytes(class)).sum();
        if new > 0.0 && new >= BRINGS * all {
            is_first[vm] = true;
            for class in shared(vm) {
                brought.bring(class, rack);
            }
        }
    }
    let mut order: Vec<usize> = (0..vms).collect();
    order.sort_by_key(|&vm| {
        (rank(vm), !is_first[vm], Reverse(problem.vms[vm].demand.memory_bytes), vm)
    });
    order
}
