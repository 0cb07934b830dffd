//! Faults planted in good solutions, found by the checker.

use rackferry_dedup_index::Estimate;
use rackferry_planner::{Fault, Problem, Solution, assess, check, plan};

use crate::support::{Fleet, mix};

fn good() -> (Problem, Solution) {
    let fleet = Fleet {
        sources: 1,
        vms: 24,
        images: 3,
        contents: [512, 2048, 512],
        racks: 3,
        hosts: 4,
        room: 1.6,
        served: 1,
        bits: 4,
        timed: false,
        seed: 7,
    };
    let mut problem = fleet.problem();
    problem.vms[0].priority = 5;
    problem.vms[1].demand.group = Some("apart".to_owned());
    problem.vms[2].demand.group = Some("apart".to_owned());
    let solution = plan(&problem).expect("there is room");
    (problem, solution)
}

#[test]
fn a_good_solution_has_no_fault() {
    let (problem, solution) = good();
    assert_eq!(check(&problem, &solution), []);
}

/// A fault is planted; the checker must name this kind of it.
fn planted(change: impl FnOnce(&mut Problem, &mut Solution), found: fn(&Fault) -> bool) {
    let (mut problem, mut solution) = good();
    change(&mut problem, &mut solution);
    let faults = check(&problem, &solution);
    assert!(faults.iter().any(found), "{faults:?}");
}

#[test]
fn planted_faults_are_found() {
    let incomplete = |fault: &Fault| matches!(fault, Fault::Incomplete { .. });
    planted(|_, plan| drop(plan.hosts.pop()), incomplete);
    planted(|_, plan| drop(plan.costs.pop()), incomplete);
    let no_target = |fault: &Fault| matches!(fault, Fault::NoTarget(..));
    planted(|_, plan| plan.hosts[3] = "elsewhere".into(), no_target);
    planted(|problem, _| problem.racks.truncate(1), no_target);
    let full = |fault: &Fault| matches!(fault, Fault::TooFull { .. });
    planted(|_, plan| plan.hosts.fill("t0-0".into()), full);
    planted(|problem, _| problem.vms[4].demand.memory_bytes <<= 10, full);
    let together = |fault: &Fault| matches!(fault, Fault::Together(..));
    planted(|_, plan| plan.hosts[2] = plan.hosts[1].clone(), together);
    planted(
        |problem, plan| {
            let rooms = problem.racks.iter_mut().flat_map(|rack| &mut rack.rooms);
            let room = rooms.into_iter().find(|room| room.host == plan.hosts[1]).unwrap();
            room.groups.insert("apart".to_owned(), "there".into());
        },
        together,
    );
    let turns = |fault: &Fault| matches!(fault, Fault::Turns(..));
    planted(|_, plan| plan.order.truncate(3), turns);
    planted(|_, plan| plan.order[1] = plan.order[0], turns);
    planted(|_, plan| plan.order[1] = 99, turns);
    let order = |fault: &Fault| matches!(fault, Fault::OutOfOrder(..));
    planted(|_, plan| plan.order.rotate_right(1), order);
    let bytes = |fault: &Fault| matches!(fault, Fault::Bytes { .. });
    planted(|_, plan| plan.core_bytes = Estimate::exact(1.0), bytes);
    planted(|problem, _| problem.racks.iter_mut().for_each(|rack| rack.served.clear()), bytes);
    let sum = |fault: &Fault| matches!(fault, Fault::Sum { .. });
    planted(|_, plan| plan.costs[5] = None, sum);
    let below = |fault: &Fault| matches!(fault, Fault::BelowBound { .. });
    planted(|_, plan| plan.bound_bytes *= 2.0, below);
}

/// VMs of one size change places until more crosses than with spread-by-memory. All figures of the
/// plan are right, so nothing else is wrong with it.
#[test]
fn a_plan_that_is_worse_than_spread_is_found() {
    let (mut problem, solution) = good();
    for vm in &mut problem.vms {
        vm.demand.group = None;
        vm.demand.avoid.clear();
    }
    let mut hosts = solution.hosts;
    let mut found = Vec::new();
    for turn in 0..500 {
        let [a, b] = [turn, turn + 1].map(|n| mix(n) as usize % hosts.len());
        if problem.vms[a].demand.memory_bytes == problem.vms[b].demand.memory_bytes {
            hosts.swap(a, b);
        }
        let plan = assess(&problem, &hosts).expect("all hosts are as full as before");
        found = check(&problem, &plan);
        if !found.is_empty() {
            break;
        }
    }
    assert!(matches!(found[..], [Fault::WorseThanSpread { .. }]), "{found:?}");
}
