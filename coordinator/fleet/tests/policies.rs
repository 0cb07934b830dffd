//! Policies of the inventory: order of migrations and tolerated disruption.

use crate::common::{Desk, request, vm};
use rackferry_fleet::{
    AskedOptions, Disruption, EvacuationRequest, MigrationId, MigrationRequest, MovePolicy, Order,
    PrepareTarget, Refusal, RunState, Topology, USUAL_PRIORITY,
};

/// Rack a with a host of four VMs, rack b with a host, and policies for three of the VMs.
fn site() -> Desk {
    let mut desk = Desk::new();
    let vms = ["batch", "db", "usual", "web"];
    desk.connect("a1", "a", "a1", vms.map(|name| vm(name, RunState::Running)).to_vec());
    desk.connect("b1", "b", "b1", vec![]);
    import(&mut desk, policies());
    desk
}

fn policies() -> Vec<MovePolicy> {
    let of = |name: &str, vms: &[&str]| MovePolicy {
        name: name.to_owned(),
        vms: vms.iter().map(|&vm| vm.into()).collect(),
        ..MovePolicy::default()
    };
    let late = MovePolicy { priority: Some(90), ..of("late", &["batch"]) };
    let careful = MovePolicy { max_downtime_ms: Some(100), ..of("careful", &["db", "web"]) };
    let databases = MovePolicy {
        priority: Some(10),
        max_downtime_ms: Some(900),
        disruption: Some(Disruption::None),
        ..of("databases", &["db"])
    };
    vec![late, careful, databases]
}

fn import(desk: &mut Desk, policies: Vec<MovePolicy>) {
    let topology = Topology { policies, ..Topology::default() };
    desk.import(&format!("{topology:?}"), topology);
}

/// What the migration of a VM is done with: its longest pause, and what else it may be subjected
/// to.
fn moved_with(desk: &Desk, name: &str) -> (u32, Disruption) {
    let all = (1..9).filter_map(|id| desk.fleet.migration(MigrationId(id)));
    let found = all.map(|view| view.record).find(|record| record.vm.as_str() == name);
    let options = found.expect("it moves").options;
    (options.max_downtime_ms, options.disruption)
}

#[test]
fn the_lowest_priority_goes_first() {
    let mut desk = site();
    desk.evacuate("a", "b");
    let order: Vec<String> =
        (1..5).map(|id| desk.migration(MigrationId(id)).record.vm.to_string()).collect();
    assert_eq!(order, ["db", "usual", "web", "batch"]);
    let started = desk.told_of_moves().into_iter().filter_map(|(_, order)| match order {
        Order::PrepareTarget(PrepareTarget { vm, options, .. }) => {
            Some((vm.to_string(), options.max_downtime_ms))
        }
        _ => None,
    });
    let started: Vec<_> = started.collect();
    assert_eq!(started, [("db".to_owned(), 100), ("usual".to_owned(), 300)], "two at a time");
}

#[test]
fn the_first_policy_that_says_something_counts() {
    let mut desk = site();
    desk.evacuate("a", "b");
    assert_eq!(moved_with(&desk, "db"), (100, Disruption::None));
    assert_eq!(moved_with(&desk, "web"), (100, Disruption::Brief));
    assert_eq!(moved_with(&desk, "usual"), (300, Disruption::Brief));
    let survey = site().fleet.new_survey(&request("a", "b")).expect("possible").expect("new");
    let manners = survey
        .leaving
        .iter()
        .map(|one| (one.demand.vm.as_str(), one.manner.priority, one.manner.policies.join(" ")));
    let expected = [
        ("batch", 90, "late"),
        ("db", 10, "careful databases"),
        ("usual", USUAL_PRIORITY, ""),
        ("web", USUAL_PRIORITY, "careful"),
    ];
    assert_eq!(
        manners.collect::<Vec<_>>(),
        expected.map(|(vm, priority, names)| (vm, priority, names.to_owned()))
    );
}

#[test]
fn what_was_asked_for_wins() {
    let mut desk = site();
    let options = AskedOptions {
        max_downtime_ms: Some(300),
        disruption: Some(Disruption::Allow),
        ..AskedOptions::default()
    };
    let asked = EvacuationRequest { options, ..request("a", "b") };
    desk.try_evacuate(&asked).expect("it is possible");
    assert_eq!(moved_with(&desk, "db"), (300, Disruption::Allow));
}

#[test]
fn a_single_move_keeps_to_policies_and_is_found_again_under_others() {
    let mut desk = site();
    let asked = MigrationRequest {
        request: "r".to_owned(),
        vm: "db".into(),
        target: "b1".into(),
        options: AskedOptions::default(),
    };
    let mut out = Vec::new();
    let id = desk.fleet.create_migration(&asked, desk.now, &mut out).expect("it is possible");
    assert_eq!(moved_with(&desk, "db"), (100, Disruption::None));
    import(&mut desk, vec![]);
    assert_eq!(desk.fleet.create_migration(&asked, desk.now, &mut out), Ok(id));
    let options = AskedOptions { max_downtime_ms: Some(200), ..asked.options };
    let other = MigrationRequest { options, ..asked };
    let refused = desk.fleet.create_migration(&other, desk.now, &mut out);
    assert_eq!(refused, Err(Refusal::RequestReused("r".to_owned())));
}
