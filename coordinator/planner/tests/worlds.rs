//! Worlds that the generated fleets do not have: links of very different rates, hosts and racks of
//! very different size, VMs that have nothing in common, VMs of which nothing is known.

use std::collections::BTreeMap;
use std::sync::Arc;

use rackferry_dedup_index::{Digest, DomainKey, SketchBuilder, SketchKey, VmContent};
use rackferry_fleet::{
    Leaving, Limits, LinkDirection, Manner, MoveOptions, Survey, USUAL_PRIORITY, VmName,
    placement::{Demand, Quota, Room},
};
use rackferry_planner::{Load, Memories, Pace, Problem, Rack, Solution, Vm, assess, check, plan};

use crate::support::mix;

const GIB: u64 = 1 << 30;
/// One content in 16 is sampled.
const BITS: u8 = 4;

/// Contents of these sets, so many samples of each: 16 contents of 2 KB a sample.
fn content(sets: &[(u64, u64)]) -> Arc<VmContent> {
    let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), BITS);
    for &(set, samples) in sets {
        for number in 0..samples {
            let content = mix(mix(set) ^ number);
            let digest = u128::from(content) << 64 | u128::from(mix(content ^ 0x5555));
            builder.insert(&Digest((digest >> BITS).to_be_bytes()), 2048);
        }
    }
    let pages = sets.iter().map(|(_, samples)| samples << BITS).sum();
    let sketch = builder.finish();
    Arc::new(VmContent { pages, distinct_pages: pages, sketch, ..VmContent::default() })
}

fn vm(number: u64, content: Option<Arc<VmContent>>) -> Vm {
    let demand = Demand {
        vm: format!("vm{number:03}").as_str().into(),
        memory_bytes: 4 * GIB,
        group: None,
        avoid: Default::default(),
        devices: Default::default(),
        rules: Default::default(),
    };
    Vm {
        demand,
        disk_bytes: 0,
        raw_disk_bytes: 0,
        source: "s".into(),
        content,
        priority: 0,
        is_last: false,
    }
}

/// A rack with hosts of these sizes.
fn rack(name: &str, free_gib: &[u64], served: Vec<Arc<VmContent>>) -> Rack {
    let room = |(number, free): (usize, &u64)| Room {
        host: format!("{name}-{number}").as_str().into(),
        free_bytes: free * GIB,
        groups: BTreeMap::new(),
        devices: Default::default(),
        placed: Default::default(),
    };
    Rack { name: name.into(), rooms: free_gib.iter().enumerate().map(room).collect(), served }
}

/// A lane to each rack, of so many bytes per second; hosts go through 800 MB/s.
fn problem(vms: Vec<Vm>, racks: Vec<Rack>, lanes: &[f64]) -> Problem {
    let ways = racks.iter().enumerate();
    let routes = ways.map(|(lane, rack)| (("s".into(), rack.name.clone()), vec![(lane, 1.0)]));
    let pace =
        Pace { host_rate: 8e8, lanes: lanes.to_vec(), routes: routes.collect(), ..Pace::default() };
    Problem { vms, racks, together: 8, pace, prefer_bytes: false }
}

/// Guest memory that comes to each host that gets some, GiB.
fn loads(solution: &Solution) -> BTreeMap<String, u64> {
    let mut loads = BTreeMap::new();
    solution.hosts.iter().for_each(|host| *loads.entry(host.to_string()).or_default() += 4);
    loads
}

/// How many VMs go to a rack.
fn coming(solution: &Solution, rack: &str) -> usize {
    solution.hosts.iter().filter(|host| host.to_string().starts_with(rack)).count()
}

/// 10 Gbit/s to one rack, 100 Mbit/s to another one whose hosts have a little more memory: a VM
/// takes longer there than all of them on a host of the first rack.
#[test]
fn vms_that_share_nothing_take_the_fast_link_too() {
    let vms = (0..8).map(|number| vm(number, Some(content(&[(number, 20_000)])))).collect();
    let racks = vec![rack("fast", &[100, 100], vec![]), rack("slow", &[110, 110], vec![])];
    let problem = problem(vms, racks, &[1.25e9, 12.5e6]);
    let solution = plan(&problem).unwrap();
    assert_eq!(coming(&solution, "slow"), 0, "{:?}", loads(&solution));
}

/// A fast and a slow link, and a single VM: `evacuate` of a host with one VM.
#[test]
fn a_single_vm_takes_the_fast_link() {
    let racks = vec![rack("fast", &[100], vec![]), rack("slow", &[110], vec![])];
    let problem = problem(vec![vm(0, Some(content(&[(0, 500)])))], racks, &[1.25e9, 12.5e6]);
    assert_eq!(coming(&plan(&problem).unwrap(), "slow"), 0);
}

/// 12 VMs of one image.
fn of_one_image() -> Vec<Vm> {
    (0..12).map(|number| vm(number, Some(content(&[(1, 500), (10 + number, 10)])))).collect()
}

/// A host is empty, three have room for all VMs as well. Links are free, so hosts are what is
/// waited for.
#[test]
fn an_empty_host_does_not_get_all_vms() {
    let racks = vec![rack("a", &[512, 64, 64, 64], vec![])];
    let solution = plan(&problem(of_one_image(), racks, &[1e12])).unwrap();
    let most = *loads(&solution).values().max().unwrap();
    assert!(most <= 24, "even: 12 GiB a host; planned: {:?}", loads(&solution));
}

/// An empty host beside fuller ones, and a second target rack.
#[test]
fn an_empty_host_does_not_get_all_vms_of_two_racks() {
    let racks = vec![rack("a", &[512, 64, 64, 64], vec![]), rack("b", &[64, 64], vec![])];
    let solution = plan(&problem(of_one_image(), racks, &[1e12, 1e12])).unwrap();
    let most = *loads(&solution).values().max().unwrap();
    assert!(most <= 24, "even: 8 GiB a host; planned: {:?}", loads(&solution));
}

/// One rack is behind a narrow link and has the contents already: what is sent to it is a tenth.
#[test]
fn who_prefers_bytes_gets_the_fewest_bytes() {
    let vms = || (0..4).map(|number| vm(number, Some(content(&[(1, 900), (10 + number, 100)]))));
    let racks = vec![
        rack("wide", &[100, 100], vec![]),
        rack("narrow", &[100, 100], vec![content(&[(1, 900)])]),
    ];
    let problem =
        Problem { prefer_bytes: true, ..problem(vms().collect(), racks, &[1.25e9, 1.25e8]) };
    let solution = plan(&problem).unwrap();
    let there: Vec<_> =
        (0..4).map(|number| format!("narrow-{}", number % 2).as_str().into()).collect();
    let least = assess(&problem, &there).unwrap();
    assert_eq!(check(&problem, &least), []);
    let (sent, least) = (solution.core_bytes.expected, least.core_bytes.expected);
    assert!(sent <= least * 1.01, "{sent} bytes; possible are {least}");
}

/// Bytes are not preferred, and the source's host is what is waited for: all plans are as fast. The
/// hosts behind the narrow link have more memory, so placement by memory sends all VMs there.
#[test]
fn no_plan_sends_more_than_placement_by_memory_over_links_of_other_rates_either() {
    let vms = || (0..4).map(|number| vm(number, Some(content(&[(1, 900), (10 + number, 100)]))));
    let racks = vec![
        rack("wide", &[100, 100], vec![]),
        rack("narrow", &[200, 200], vec![content(&[(1, 900)])]),
    ];
    let mut problem = problem(vms().collect(), racks, &[1.25e9, 1.25e8]);
    problem.pace.leaving = vec![Load { vms: 4, bytes: 16 * GIB }];
    let solution = plan(&problem).unwrap();
    let (sent, spread) = (solution.core_bytes.expected, solution.spread_bytes.unwrap());
    assert!(sent <= spread * 1.01, "{sent} bytes; placement by memory sends {spread}");
}

/// Nothing is known of most VMs. They cross links all the same.
#[test]
fn vms_of_which_nothing_is_known_are_not_sent_over_a_slow_link() {
    let known = (0..2).map(|number| vm(number, Some(content(&[(1, 100), (10 + number, 10)]))));
    let vms: Vec<Vm> = known.chain((2..12).map(|number| vm(number, None))).collect();
    let racks = vec![rack("fast", &[100, 100], vec![]), rack("slow", &[110, 110], vec![])];
    let problem = problem(vms, racks, &[1.25e9, 12.5e6]);
    let solution = plan(&problem).unwrap();
    assert_eq!(coming(&solution, "slow"), 0, "{:?}", loads(&solution));
}

/// A link of the same rate to each rack, and what VMs have alone is what takes time: half of them
/// should take each link.
#[test]
fn links_share_the_work_though_one_rack_has_few_hosts() {
    let vms = || (0..20).map(|number| vm(number, Some(content(&[(1, 10), (10 + number, 1000)]))));
    let racks = vec![rack("small", &[100], vec![]), rack("large", &[100; 9], vec![])];
    let problem = problem(vms().collect(), racks, &[1e6, 1e6]);
    let solution = plan(&problem).unwrap();
    let small = coming(&solution, "small");
    let even: Vec<_> = (0..20)
        .map(|number| {
            if number < 10 {
                "small-0".into()
            } else {
                format!("large-{}", number % 9).as_str().into()
            }
        })
        .collect();
    let half = assess(&problem, &even).unwrap();
    assert!(half.core_bytes.expected <= solution.spread_bytes.unwrap() * 1.001);
    // Seconds of the busier link, in VMs.
    assert!(small.max(20 - small) <= 12, "{small} of 20 VMs take one link");
}

/// Disks of libvirt's domains go along: 100 GiB each. One rack has the VMs' contents, behind a link
/// of 100 Mbit/s.
#[test]
fn disks_take_the_fast_link() {
    struct Known(BTreeMap<VmName, Arc<VmContent>>);
    impl Memories for Known {
        fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
            self.0.get(vm).cloned()
        }
    }
    let names: Vec<VmName> = (0..4).map(|number| format!("vm{number}").as_str().into()).collect();
    let leaving = names.iter().map(|name| Leaving {
        demand: Demand {
            vm: name.clone(),
            memory_bytes: 4 * GIB,
            group: None,
            avoid: Default::default(),
            devices: Default::default(),
            rules: Default::default(),
        },
        disk_bytes: 100 * GIB,
        source: "s-0".into(),
        rack: "s".into(),
        manner: Manner {
            policies: vec![],
            priority: USUAL_PRIORITY,
            options: MoveOptions::default(),
        },
    });
    let racks = [rack("fast", &[100, 100], vec![]), rack("slow", &[100, 100], vec![])];
    let rooms =
        racks.iter().flat_map(|of| of.rooms.iter().map(|room| (of.name.clone(), room.clone())));
    let lane = |link: &str| LinkDirection { link: link.into(), forward: true };
    let route = |to: &str| (("s".into(), to.into()), BTreeMap::from([(lane(to), 1.0)]));
    let survey = Survey {
        cores: 0,
        compressed: Default::default(),
        failovers: Vec::new(),
        prepared: Default::default(),
        leaving: leaving.collect(),
        rooms: rooms.collect(),
        residents: BTreeMap::from([("slow".into(), vec!["there".into()])]),
        left_out: vec![],
        routes: BTreeMap::from([route("fast"), route("slow")]),
        lanes: BTreeMap::from([(lane("fast"), 1_250_000_000), (lane("slow"), 12_500_000)]),
        limits: Limits::default(),
    };
    let image = content(&[(1, 900)]);
    let known = names.iter().cloned().chain(["there".into()]).map(|name| (name, image.clone()));
    let problem = Problem::new(&survey, &Known(known.collect()), 8e8, |_, _| false);
    let solution = plan(&problem).unwrap();
    assert_eq!(coming(&solution, "slow"), 0, "100 GiB take 2.4 h there: {:?}", loads(&solution));
}

#[test]
fn a_vm_that_would_end_last_starts_before_those_that_bring_contents() {
    let mut vms: Vec<_> = (0..3).map(|number| vm(number, Some(content(&[(1, 100)])))).collect();
    vms.push(vm(3, None));
    vms[3].demand.memory_bytes = 64 * GIB;
    let mut problem = problem(vms, vec![rack("a", &[128], vec![])], &[1e10]);
    problem.pace.leaving = vec![Load { vms: 4, bytes: 76 * GIB }];
    assert_ne!(plan(&problem).unwrap().order[0], 3);
    problem.pace.vm_rates = vec![4e8; 4];
    assert_eq!(plan(&problem).unwrap().order[0], 3);
}

/// Their contents would have them all in one rack.
#[test]
fn a_managers_rules_go_before_contents() {
    let mut vms = of_one_image();
    for vm in &mut vms {
        let taken = [("a-0".into(), 3)].into();
        vm.demand.rules.quota = Some(Quota { group: "db".into(), per_host: 5, taken });
        vm.demand.rules.barred.insert("a-1".into(), "its zone".into());
    }
    let racks = vec![rack("a", &[512, 512, 64], vec![]), rack("b", &[64], vec![])];
    let problem = problem(vms, racks, &[1e9, 1e9]);
    let mut solution = plan(&problem).unwrap();
    assert_eq!(["a-0", "a-1", "a-2", "b"].map(|host| coming(&solution, host)), [2, 0, 5, 5]);
    assert_eq!(check(&problem, &solution), []);
    for (host, fault) in [("a-0", "Together"), ("a-1", "NoTarget")] {
        solution.hosts[..3].fill(host.into());
        assert!(format!("{:?}", check(&problem, &solution)).contains(fault));
    }
}
