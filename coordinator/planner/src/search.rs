//! Stepwise improvement of a solution after Fiduccia and Mattheyses (1982); no step makes it worse.

use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::state::{SLOW, State};

/// Cells looked at for one solution: about two seconds of one core.
pub(crate) const WORK: u64 = 400_000_000;
/// VMs that are tried in the place of one for which a rack has no room.
const SWAPS: usize = 8;
/// Racks that a group is tried in.
const RACKS: usize = 4;
/// Of many attempts to shake a solution, the last so many brought nothing: it is good.
const CALM: usize = 200;

/// Improves a solution until nothing helps, or so much `work` was done. `clusters` are VMs that are
/// alike.
pub(crate) fn improve(state: &mut State<'_>, clusters: &[Vec<usize>], work: u64) {
    let mut search = Search {
        // The same problem has the same solution.
        random: Xoshiro256PlusPlus::seed_from_u64(state.vms() as u64),
        clusters,
        costs: Vec::new(),
        until: state.work + work,
    };
    search.settle(state);
    let mut calm = 0;
    while calm < CALM && state.work < search.until && state.racks() > 1 {
        calm = if search.shake(state) { 0 } else { calm + 1 };
    }
}

struct Search<'a> {
    random: Xoshiro256PlusPlus,
    clusters: &'a [Vec<usize>],
    costs: Vec<f64>,
    until: u64,
}

impl Search<'_> {
    /// Moves and swaps VMs and groups until nothing helps.
    fn settle(&mut self, state: &mut State<'_>) {
        let mut vms: Vec<usize> = (0..state.vms()).collect();
        let mut helps = true;
        while helps && state.work < self.until {
            helps = false;
            vms.shuffle(&mut self.random);
            for &vm in &vms {
                helps |= self.move_one(state, vm) || self.swap(state, vm);
                if state.work >= self.until {
                    return;
                }
            }
            for group in self.clusters.iter().filter(|group| group.len() > 1) {
                helps |= self.move_group(state, group);
            }
        }
    }

    /// Sends a VM to the cheapest rack that has room.
    fn move_one(&mut self, state: &mut State<'_>, vm: usize) -> bool {
        let costs = &mut self.costs;
        state.attempt(&[vm], |state| {
            state.costs(vm, costs);
            put_cheapest(state, vm, costs)
        })
    }

    /// Sends a VM to the cheapest rack, and one of there to where it is cheapest without it.
    fn swap(&mut self, state: &mut State<'_>, vm: usize) -> bool {
        let Some(here) = state.place(vm) else { return false };
        state.take_out(vm);
        state.costs(vm, &mut self.costs);
        state.put(vm, here);
        let wanted = (0..state.racks()).min_by(|&a, &b| self.costs[a].total_cmp(&self.costs[b]));
        let enough = self.costs[here.rack] * (1.0 - SLOW);
        let Some(wanted) = wanted.filter(|&rack| self.costs[rack] < enough) else {
            return false;
        };
        for _ in 0..SWAPS.min(state.members(wanted).len()) {
            let members = state.members(wanted);
            let other = members[self.random.random_range(0..members.len())] as usize;
            let costs = &mut self.costs;
            let swapped = state.attempt(&[vm, other], |state| {
                state.put_in_rack(vm, wanted) && {
                    state.costs(other, costs);
                    put_cheapest(state, other, costs)
                }
            });
            if swapped {
                return true;
            }
        }
        false
    }

    /// Sends the VMs of a group that go to one rack to another one, all of them.
    fn move_group(&mut self, state: &mut State<'_>, group: &[usize]) -> bool {
        let first = group[self.random.random_range(0..group.len())];
        let Some(here) = state.place(first) else { return false };
        let is_here = |vm: &usize| state.place(*vm).is_some_and(|place| place.rack == here.rack);
        let vms: Vec<usize> = group.iter().copied().filter(is_here).collect();
        (0..RACKS.min(state.racks())).any(|_| {
            let rack = self.random.random_range(0..state.racks());
            rack != here.rack
                && state.attempt(&vms, |state| vms.iter().all(|&vm| state.put_in_rack(vm, rack)))
        })
    }

    /// Changes a few places at random, settles, and goes back if that was no good.
    fn shake(&mut self, state: &mut State<'_>) -> bool {
        let best = state.cost();
        let places: Vec<_> = (0..state.vms()).map(|vm| state.place(vm)).collect();
        let mut vms = Vec::new();
        for _ in 0..self.random.random_range(2..=4) {
            let vm = self.random.random_range(0..state.vms());
            if !vms.contains(&vm) {
                vms.push(vm);
            }
        }
        for &vm in &vms {
            state.take_out(vm);
        }
        let random = &mut self.random;
        let all_placed = vms.iter().all(|&vm| {
            let start = random.random_range(0..state.racks());
            let racks = (0..state.racks()).map(|n| (start + n) % state.racks());
            racks.collect::<Vec<_>>().into_iter().any(|rack| state.put_in_rack(vm, rack))
        });
        if all_placed {
            self.settle(state);
        }
        if all_placed && state.cost() < best * (1.0 - 1e-9) {
            return true;
        }
        let changed: Vec<usize> =
            (0..state.vms()).filter(|&vm| state.place(vm) != places[vm]).collect();
        for &vm in &changed {
            state.take_out(vm);
        }
        for vm in changed {
            places[vm].into_iter().for_each(|place| state.put(vm, place));
        }
        false
    }
}

/// Puts a VM into the cheapest rack that has room for it.
fn put_cheapest(state: &mut State<'_>, vm: usize, costs: &[f64]) -> bool {
    let cheapest = (0..costs.len()).min_by(|&a, &b| costs[a].total_cmp(&costs[b]));
    if cheapest.is_some_and(|rack| state.put_in_rack(vm, rack)) {
        return true;
    }
    let mut racks: Vec<usize> = (0..costs.len()).collect();
    racks.sort_by(|&a, &b| costs[a].total_cmp(&costs[b]));
    racks.into_iter().skip(1).any(|rack| state.put_in_rack(vm, rack))
}
