//! Initial solutions: similar VMs together, or all spread by memory.

use std::{cmp::Reverse, collections::HashMap};

use rackferry_fleet::{
    HostName,
    placement::{Demand, Placer, Room, Spread, Unplaceable},
};

use crate::{
    Problem,
    classes::Classes,
    pace::shortest,
    state::{Place, State},
};

/// A VM joins others if they have at least this part of what it shares with any.
const ALIKE: f64 = 0.3;

/// Groups of VMs that have much in common; one of a single VM if it is like no other.
pub(crate) fn clusters(problem: &Problem, classes: &Classes) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..problem.vms.len()).collect();
    order.sort_by_key(|&vm| Reverse(problem.vms[vm].demand.memory_bytes));
    // The first group that had a class keeps it: so what everyone has does not join everyone.
    let mut owner: Vec<Option<usize>> = vec![None; classes.len()];
    let mut groups: Vec<Vec<usize>> = Vec::new();
    let mut common: HashMap<usize, f64> = HashMap::new();
    for vm in order {
        common.clear();
        let mut all = 0.0;
        for &class in classes.of_vm(vm) {
            all += classes.bytes(class);
            if let Some(group) = owner[class as usize] {
                *common.entry(group).or_default() += classes.bytes(class);
            }
        }
        let nearest = common.iter().max_by(|a, b| a.1.total_cmp(b.1).then(b.0.cmp(a.0)));
        let group = match nearest {
            Some((&group, &bytes)) if bytes >= ALIKE * all && bytes > 0.0 => group,
            _ => {
                groups.push(Vec::new());
                groups.len() - 1
            }
        };
        groups[group].push(vm);
        for &class in classes.of_vm(vm) {
            owner[class as usize].get_or_insert(group);
        }
    }
    groups
}

/// Places group after group, the largest first, where least is missing. False if a VM has found no
/// place.
pub(crate) fn together(state: &mut State<'_>, clusters: &[Vec<usize>]) -> bool {
    let memory = |group: &[usize], state: &State<'_>| -> u64 {
        group.iter().map(|&vm| state.rooms.need(vm)).sum()
    };
    let mut order: Vec<&Vec<usize>> = clusters.iter().collect();
    order.sort_by_key(|group| Reverse(memory(group, state)));
    let mut costs = Vec::new();
    for group in order {
        let mut left = memory(group, state);
        for &vm in group {
            state.costs(vm, &mut costs);
            let mut racks: Vec<usize> = (0..state.racks()).collect();
            racks.sort_by(|&a, &b| {
                // Where all of the group fits, it stays together.
                let splits = |rack| state.rooms.free_bytes(rack) < left;
                let free = |rack| Reverse(state.rooms.free_bytes(rack));
                let cheaper = costs[a].total_cmp(&costs[b]);
                splits(a).cmp(&splits(b)).then(cheaper).then(free(a).cmp(&free(b)))
            });
            if !racks.into_iter().any(|rack| state.put_in_rack(vm, rack)) {
                return false;
            }
            left -= state.rooms.need(vm);
        }
    }
    true
}

/// Spreads all VMs by memory, as if nothing was known of their contents.
pub(crate) fn spread(problem: &Problem, state: &mut State<'_>) -> Result<(), Unplaceable> {
    let rooms: Vec<Room> = problem.racks.iter().flat_map(|rack| &rack.rooms).cloned().collect();
    let demands: Vec<Demand> = problem.vms.iter().map(|vm| vm.demand.clone()).collect();
    let hosts = Spread.place(&demands, &rooms)?;
    let all_taken = given(problem, state, &hosts);
    debug_assert!(all_taken, "hosts take what was placed on them");
    Ok(())
}

/// Sends VMs to these hosts, one for each. False if a host is not there or does not take its VM.
pub(crate) fn given(problem: &Problem, state: &mut State<'_>, hosts: &[HostName]) -> bool {
    let rooms = problem.racks.iter().flat_map(|rack| &rack.rooms);
    let numbers: HashMap<&HostName, usize> =
        rooms.enumerate().map(|(number, room)| (&room.host, number)).collect();
    hosts.len() == state.vms()
        && hosts.iter().enumerate().all(|(vm, host)| {
            let host = numbers.get(host).copied().filter(|&host| state.rooms.takes(host, vm));
            let Some(host) = host else { return false };
            let (rack, _) = state.rooms.place_of(host);
            state.put(vm, Place { rack, host });
            true
        })
}

/// Spreads the VMs of each rack over its hosts anew, if that is possible: by memory, as far as that
/// delays nothing. Swaps leave some fuller than others.
pub(crate) fn even_out(problem: &Problem, state: &mut State<'_>) {
    // Hosts that are busy for half the time that others need are not waited for.
    let short = state.of_lanes().max(problem.pace.leaving()) / 2.0;
    for rack in 0..state.racks() {
        let mut vms: Vec<usize> = state.members(rack).iter().map(|&vm| vm as usize).collect();
        vms.sort_unstable_by_key(|&vm| {
            let demand = &problem.vms[vm].demand;
            (
                demand.group.is_none() && demand.rules.quota.is_none(),
                Reverse(demand.memory_bytes),
                vm,
            )
        });
        let mut deadline = f64::INFINITY;
        if problem.pace.is_known() {
            let least = state.rooms.even_seconds(rack).max(short);
            let now = state.rooms.seconds(rack);
            deadline = shortest(least, now, |time| state.place_anew(&vms, time)).max(least);
        }
        state.place_anew(&vms, deadline);
    }
}
