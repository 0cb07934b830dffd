//! Recorded VMs, and plans of a coordinator.

use rackferry_model::{
    Disruption,
    simulation::{Accepted, SimulatedMove, SimulatedPlan},
    trace::{SharedContents, Trace, TracedContent, TracedDisks, TracedVm, VERSION},
};
use rackferry_traffic::{
    run::{Outcome, run},
    scenario::Scenario,
};

const MIB: u64 = 1 << 20;

/// Four VMs of two hosts, of 256 MiB each: 60 MiB of their own, 100 MiB that all have, and 40 MiB
/// that all and rack b have.
fn trace() -> Trace {
    let content = TracedContent {
        zero_bytes: 56 * MIB,
        distinct_bytes: 200 * MIB,
        compressed_bytes: 100 * MIB,
        written: vec![(1000, 0), (10_000, 0)],
    };
    let vm = |number: usize| TracedVm {
        name: format!("vm{number}"),
        host: format!("a{}", number / 2),
        target: None,
        disks: None,
        memory_bytes: 256 * MIB,
        content: Some(content.clone()),
    };
    let shared = |bytes, racks: &[&str]| SharedContents {
        bytes: bytes * MIB,
        compressed_bytes: None,
        vms: (0..4).collect(),
        disks: Vec::new(),
        racks: racks.iter().map(ToString::to_string).collect(),
    };
    Trace {
        version: VERSION,
        vms: (0..4).map(vm).collect(),
        shared: vec![shared(100, &[]), shared(40, &["b"])],
    }
}

fn planned() -> SimulatedPlan {
    let step = |vm: &str, source: &str, target: &str, rack: &str| SimulatedMove {
        vm: vm.to_owned(),
        source: (source.to_owned(), "a".to_owned()),
        target: (target.to_owned(), rack.to_owned()),
        by_policy: None,
    };
    SimulatedPlan {
        sources: vec!["a".to_owned()],
        targets: vec!["b".to_owned(), "c".to_owned()],
        moves: vec![
            step("vm3", "a1", "b0", "b"),
            step("vm0", "a0", "b0", "b"),
            step("vm1", "a0", "c0", "c"),
            step("vm2", "a1", "c0", "c"),
        ],
        trace: trace(),
        ..SimulatedPlan::default()
    }
}

fn simulate(scenario: &Scenario) -> Outcome {
    run(scenario, &scenario.strategies[0], 0).unwrap()
}

#[test]
fn a_plan_is_carried_out_as_it_is() {
    let (scenario, assumed) = Scenario::of_plan(planned());
    assert!(assumed[0].contains("no links between these racks"), "{assumed:?}");
    let outcome = simulate(&scenario);
    assert!(outcome.emptied(), "{outcome:?}");
    // To b 2 x 60 + 100 MiB, to c 40 MiB more; compressed to half of it.
    assert_eq!(outcome.bytes.content, (2 * 60 + 100 + 2 * 60 + 100 + 40) * MIB / 2);
    assert!(outcome.floor.bytes <= outcome.bytes.total());
}

#[test]
fn recorded_disks_spare_page_cache_and_what_the_target_has() {
    let mut plan = planned();
    plan.trace.vms[0].disks = Some(TracedDisks {
        bytes: 500 * MIB,
        read_bytes: 500 * MIB,
        zero_bytes: 0,
        distinct_bytes: 500 * MIB,
        compressed_bytes: 250 * MIB,
    });
    plan.trace.vms[1].disks = Some(TracedDisks { bytes: 70 * MIB, ..TracedDisks::default() });
    let on_disk = |mib| SharedContents { bytes: mib * MIB, disks: vec![0], ..Default::default() };
    plan.trace.shared.push(SharedContents { vms: vec![0], ..on_disk(20) });
    plan.trace.shared.push(SharedContents { racks: vec!["b".to_owned()], ..on_disk(100) });
    let [with, without] = [plan, planned()].map(|it| simulate(&Scenario::of_plan(it).0).bytes);
    assert_eq!(with.disks / MIB, 400 / 2 + 70, "unread disks cross raw");
    assert_eq!(without.content - with.content, 20 * MIB / 2);
}

#[test]
fn policies_of_single_vms_count() {
    let mut planned = planned();
    // No stop is that short, and it may not be made longer.
    planned.moves[0].by_policy =
        Some(Accepted { max_downtime_ms: 1, disruption: Disruption::None });
    let outcome = simulate(&Scenario::of_plan(planned).0);
    assert_eq!((outcome.moved, outcome.vms), (3, 4), "{outcome:?}");
}

#[test]
fn the_inventory_and_its_limits_count() {
    let inventory = "
version: 1
defaults: { nic: 10Gbit }
racks:
  - { name: a, hosts: [{ name: 'a[0-1]' }] }
  - { name: b, hosts: [{ name: b0 }] }
  - { name: c, hosts: [{ name: c0 }] }
links:
  - { name: ab, a: a, b: b, rate: 1Gbit }
  - { name: bc, a: b, b: c, rate: 1Gbit }
";
    let limits = [("ab", 50), ("ab", 20)];
    let limit = |(link, percent): (&str, u8)| {
        (link.to_owned(), rackferry_model::LinkLimit::Percent(percent))
    };
    let (scenario, assumed) = Scenario::of_plan(SimulatedPlan {
        inventory: inventory.to_owned(),
        link_limits: limits.map(limit).into(),
        ..planned()
    });
    assert!(!assumed.iter().any(|one| one.contains("no links")), "{assumed:?}");
    let outcome = simulate(&scenario);
    let lane = outcome.lanes.iter().find(|lane| lane.ends == ("a".into(), "b".into())).unwrap();
    assert_eq!(lane.allowed, 25e6);
    assert!(outcome.emptied() && lane.peak <= 25e6 * 1.0001, "{lane:?}");
    assert!((lane.bytes / outcome.bytes.total() as f64 - 1.0).abs() < 1e-3, "all cross it");
}

const SCENARIO: &str = "
version = 1
empty = ['a']
seeds = 1
[site]
racks = 3
hosts = 2
nic = '10Gbit'
memory = '64GiB'
oversubscription = 1
[[vms]]
name = 'web'
trace = 'vms.json'
per_host = 5
";

fn read(text: &str) -> Result<Scenario, String> {
    let open = |name: &str| match name {
        "vms.json" => Ok(serde_json::to_string(&trace()).unwrap()),
        "site.yaml" => Ok("version: 1
defaults: { nic: 10Gbit }
racks:
  - { name: a, hosts: [{ name: 'a[0-1]', mem: 64GiB }] }
  - { name: b, hosts: [{ name: b0, mem: 64GiB }] }
links: [{ name: ab, a: a, b: b, rate: 1Gbit }]
"
        .to_owned()),
        _ => Err("there is no such file".to_owned()),
    };
    Scenario::read("s.toml", text, &open).map_err(|why| why.to_string())
}

#[test]
fn every_host_has_vms_like_those_of_a_trace() {
    let outcome = simulate(&read(&SCENARIO.replace("'a'", "'r01'")).unwrap());
    assert_eq!((outcome.vms, outcome.moved), (10, 10));
    // Their own contents, and the shared ones to one rack or to two.
    let once = (10 * 60 + 140) * MIB / 2;
    let content = outcome.bytes.content;
    assert!(content == once || content == once + 140 * MIB / 2, "{content}");
}

#[test]
fn vms_are_where_they_were_recorded() {
    let (head, _) = SCENARIO.split_once("[site]").unwrap();
    let text =
        format!("inventory = 'site.yaml'\n{head}[[vms]]\nname = 'web'\ntrace = 'vms.json'\n");
    let outcome = simulate(&read(&text).unwrap());
    assert_eq!((outcome.vms, outcome.moved), (4, 4));
    assert_eq!(outcome.bytes.content, (4 * 60 + 100) * MIB / 2, "rack b has the rest");
}

#[test]
fn what_is_wrong_with_a_trace_is_told_where_it_is_named() {
    let site = SCENARIO.replace("'a'", "'r01'");
    let gone = read(&site.replace("vms.json", "gone.json")).unwrap_err();
    assert!(
        gone.contains("s.toml:13:9: the trace cannot be read: there is no such file"),
        "{gone}"
    );
    let neither = read(&site.replace("trace = 'vms.json'\n", "")).unwrap_err();
    assert!(
        neither.contains("s.toml:12:8: VMs without a trace need per_host and memory"),
        "{neither}"
    );
}

/// A site that has said how fast its hosts are gets no assumption, and the time that these need.
#[test]
fn hosts_are_as_fast_as_was_said() {
    let known = SimulatedPlan { host_speed: Some(50_000_000), ..planned() };
    let (scenario, assumed) = Scenario::of_plan(known);
    assert!(!assumed.iter().any(|one| one.contains("Hosts copy")), "{assumed:?}");
    let (usual, _) = Scenario::of_plan(planned());
    let [slow, usual] = [scenario, usual].map(|scenario| simulate(&scenario));
    assert!(slow.seconds > 2.0 * usual.seconds, "{} {}", slow.seconds, usual.seconds);
    assert!(
        slow.held_by.single_moves > 0.9,
        "links without limits hold nothing: {:?}",
        slow.held_by
    );
}
