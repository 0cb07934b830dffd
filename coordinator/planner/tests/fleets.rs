//! Plans for generated fleets: never worse than spreading by memory, much better for similar VMs,
//! near the optimum where it is known.

use proptest::prelude::*;
use rackferry_planner::{Pace, Problem, check, plan};

use crate::support::{Fleet, mix};

fn clustered() -> Fleet {
    Fleet {
        sources: 1,
        vms: 120,
        images: 6,
        contents: [8 << 10, 48 << 10, 8 << 10],
        racks: 3,
        hosts: 10,
        room: 1.3,
        served: 0,
        bits: 10,
        timed: false,
        seed: 1,
    }
}

fn fleets() -> impl Strategy<Value = Fleet> {
    let sizes = (1usize..3, 1usize..14, 1usize..5, 1usize..5, 1usize..4);
    let contents = [0u64..40, 0u64..40, 0u64..40].prop_map(|[a, b, c]| [a << 4, b << 4, c << 4]);
    (sizes, contents, 1.0f64..3.0, 0usize..3, any::<(bool, u64)>()).prop_map(
        |((sources, vms, images, racks, hosts), contents, room, served, (timed, seed))| Fleet {
            sources,
            vms,
            images,
            contents,
            racks,
            hosts,
            room,
            served,
            bits: 4,
            timed,
            seed,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]
    /// The checker counts both plans by itself.
    #[test]
    fn no_plan_is_worse_than_spread_by_memory(fleet in fleets()) {
        let problem = fleet.problem();
        if let Ok(solution) = plan(&problem) {
            prop_assert_eq!(check(&problem, &solution), vec![]);
        }
    }
}

/// `RACKFERRY_FLEETS=10000` looks at as many.
fn cases() -> u32 {
    std::env::var("RACKFERRY_FLEETS").ok().and_then(|text| text.parse().ok()).unwrap_or(200)
}

#[test]
fn alike_vms_go_together() {
    let problem = clustered().problem();
    let solution = plan(&problem).unwrap();
    assert_eq!(check(&problem, &solution), []);
    let spread = solution.spread_bytes.unwrap();
    let saved = 1.0 - solution.core_bytes.expected / spread;
    assert!(saved >= 0.2, "{saved}");
    assert!(solution.core_bytes.expected <= solution.bound_bytes * 1.1);
}

/// All fit into one rack, and would cross once; but its hosts would take three times as long.
#[test]
fn hosts_that_are_waited_for_are_all_used() {
    let fleet =
        Fleet { contents: [48 << 10, 1 << 10, 1 << 10], room: 4.0, timed: true, ..clustered() };
    let mut problem = fleet.problem();
    problem.pace = Pace { lanes: vec![1e12; 3], leaving: vec![], ..problem.pace };
    let fast = plan(&problem).unwrap();
    assert_eq!(check(&problem, &fast), []);
    problem.prefer_bytes = true;
    let thrifty = plan(&problem).unwrap();
    assert_eq!(check(&problem, &thrifty), []);
    assert!(thrifty.core_bytes.expected < fast.core_bytes.expected);
    assert!(thrifty.seconds > 2.0 * fast.seconds, "{} {}", thrifty.seconds, fast.seconds);

    // A link that all cross and that is waited for wants fewer bytes.
    problem.prefer_bytes = false;
    problem.pace.lanes.fill(1e3);
    problem.pace.routes.values_mut().for_each(|route| *route = vec![(0, 1.0)]);
    let busy = plan(&problem).unwrap();
    assert_eq!(check(&problem, &busy), []);
    assert!(busy.core_bytes.expected < fast.core_bytes.expected);
}

#[test]
fn vms_go_where_their_image_is_already() {
    let problem = Fleet { served: 3, images: 3, ..clustered() }.problem();
    let solution = plan(&problem).unwrap();
    let (bytes, bound) = (solution.core_bytes.expected, solution.bound_bytes);
    assert!(bytes <= bound * 1.05, "{bytes} {bound}");
    assert!(bytes <= solution.spread_bytes.unwrap() * 0.8);
}

#[test]
fn one_vm_of_each_image_is_first() {
    let fleet = Fleet { racks: 1, ..clustered() };
    let problem = fleet.problem();
    let solution = plan(&problem).unwrap();
    let bytes =
        |vm: &usize| solution.costs[*vm].as_ref().map_or(0.0, |cost| cost.new_bytes.expected);
    let [first, rest] = [&solution.order[..6], &solution.order[6..]];
    let least = first.iter().map(bytes).fold(f64::INFINITY, f64::min);
    let most = rest.iter().map(bytes).fold(0.0, f64::max);
    assert!(least > 2.0 * most, "{least} {most}");
}

#[test]
fn the_same_problem_has_the_same_solution() {
    let problem = clustered().problem();
    assert_eq!(plan(&problem), plan(&problem));
}

/// The least that crosses, found by looking at every assignment to racks.
fn optimum(problem: &Problem) -> Option<f64> {
    let (vms, racks) = (problem.vms.len(), problem.racks.len());
    let mut best: Option<f64> = None;
    'assignments: for number in 0..racks.pow(vms as u32) {
        let rack = |vm: usize| number / racks.pow(vm as u32) % racks;
        let mut bytes = 0.0;
        for (n, target) in problem.racks.iter().enumerate() {
            let here = (0..vms).filter(|&vm| rack(vm) == n).map(|vm| &problem.vms[vm]);
            // One host a rack: what it takes is what the rack takes.
            let needed: u64 = here.clone().map(|vm| vm.demand.memory_bytes).sum();
            if needed > target.rooms[0].free_bytes {
                continue 'assignments;
            }
            let mut groups: Vec<_> =
                here.clone().filter_map(|vm| vm.demand.group.clone()).collect();
            groups.sort();
            if groups.windows(2).any(|pair| pair[0] == pair[1]) {
                continue 'assignments;
            }
            let sketches = here.filter_map(|vm| vm.content.as_ref()).map(|one| one.sketch.clone());
            let all = sketches.reduce(|all, one| all.union(&one).expect("one epoch"));
            let missing = all.map(|all| match target.served.first() {
                Some(served) => all.difference(&served.sketch).expect("one epoch"),
                None => all,
            });
            bytes += missing.map_or(0.0, |missing| missing.bytes().expected);
        }
        best = Some(best.map_or(bytes, |best| best.min(bytes)));
    }
    best
}

#[test]
fn small_fleets_are_planned_within_5_percent_of_the_optimum() {
    let mut solved = 0;
    for seed in 0..250 {
        let random = mix(seed);
        let fleet = Fleet {
            sources: 1,
            vms: 3 + random as usize % 5,
            images: 1 + (random >> 8) as usize % 3,
            contents: [random >> 16 & 63, random >> 24 & 255, random >> 32 & 63].map(|n| n << 2),
            racks: 2 + (random >> 40) as usize % 2,
            hosts: 1,
            room: 1.1 + (random >> 44 & 7) as f64 / 8.0,
            served: (random >> 48) as usize % 3,
            bits: 2,
            timed: false,
            seed,
        };
        let problem = fleet.problem();
        let best = optimum(&problem);
        let found = plan(&problem).ok().map(|solution| solution.core_bytes.expected);
        let (Some(best), Some(found)) = (best, found) else { continue };
        assert!(found <= best * 1.05 + 1.0, "{fleet:?}: {found}, optimum {best}");
        assert!(found >= best * 0.999 - 1.0, "{fleet:?}: {found}, optimum {best}");
        solved += 1;
    }
    assert!(solved >= 200, "{solved}");
}
