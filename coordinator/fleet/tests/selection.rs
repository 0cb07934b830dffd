//! Evacuations without targets, by label, and with a limit of failures; cordons with reasons.

use std::sync::Arc;

use crate::common::{Desk, ended, request, vm};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationRequest, EvacuationState, MigrationId, Outcome, Phase,
    Published, Refusal, RunState, Said, Topology,
};

/// `a1` has five VMs. The first letter of a host is its rack.
fn site(others: &[&str]) -> (Desk, Connection, Vec<Connection>) {
    let mut desk = Desk::new();
    let vms = (0..5).map(|n| vm(&format!("v{n}"), RunState::Running)).collect();
    let source = desk.connect("a1", "a", "a1", vms);
    let others = others.iter().map(|host| desk.connect(host, &host[..1], host, vec![])).collect();
    (desk, source, others)
}

fn start(
    desk: &mut Desk,
    source: &str,
    change: impl Fn(&mut EvacuationRequest),
) -> Result<EvacuationId, Refusal> {
    let mut wanted = EvacuationRequest { targets: vec![], ..request(source, "") };
    change(&mut wanted);
    desk.try_evacuate(&wanted)
}

#[test]
fn without_targets_vms_go_to_open_hosts_of_other_racks() {
    let (mut desk, ..) = site(&["a2", "b1", "b2", "c1"]);
    desk.evacuate("c", "b");
    desk.cordon("b", true);
    assert_eq!(start(&mut desk, "a1", |_| {}), Err(Refusal::NoTargets));
    desk.cordon("b1", false);
    let id = start(&mut desk, "a1", |_| {}).expect("b1 is open");
    assert_eq!(desk.evacuation(id).record.target_hosts, ["b1".into()]);
    assert_eq!(desk.cordoned(), ["a1", "b2", "c1"]);
}

#[test]
fn a_site_of_one_rack_moves_vms_within_it() {
    let (mut desk, ..) = site(&["a2"]);
    assert_eq!(start(&mut desk, "a", |_| {}), Err(Refusal::NoTargets));
    assert!(start(&mut desk, "a1", |_| {}).is_ok());
}

#[test]
fn a_selector_leaves_other_vms_out() {
    let (mut desk, ..) = site(&["b1"]);
    let labels = [("v3".into(), Arc::new([("tier".into(), "web".into())].into()))].into();
    let topology = Topology { labels, ..Topology::default() };
    desk.import("", topology);
    let none = start(&mut desk, "a", |it| it.evacuation_options.selector = "tier=db".into());
    assert!(matches!(none, Err(Refusal::NoneMovable(_))), "{none:?}");
    let id = start(&mut desk, "a", |it| it.evacuation_options.selector = "tier=web".into());
    let record = desk.evacuation(id.expect("v3 moves")).record;
    assert!(record.vms.keys().eq([&"v3".into()]));
    assert_eq!(record.left_out.iter().filter(|one| one.is_unwanted()).count(), 4);
}

#[test]
fn after_its_last_failure_an_evacuation_starts_nothing_and_keeps_its_cordon() {
    let (mut desk, source, targets) = site(&["b1"]);
    let id = start(&mut desk, "a", |it| it.evacuation_options.max_failures = 2).expect("it starts");
    for failed in [1, 2].map(MigrationId) {
        desk.say(targets[0], Said::TargetReady(failed));
        desk.say(source, Said::Ended(failed, ended(Outcome::RolledBack)));
        desk.say(targets[0], Said::TargetDiscarded(failed));
    }
    assert_eq!(desk.phase(3), Phase::Preparing, "it began after the first failure");
    desk.complete(source, targets[0], 3);
    let view = desk.evacuation(id);
    assert_eq!((view.state, view.totals.done), (EvacuationState::Incomplete, 1));
    assert!(view.migrations[4].reason.contains("--max-failures"));
    assert!(view.migrations[0].reason.contains("mig-1 to b1 failed"));
    assert_eq!(desk.fleet.migrations().filter(|one| one.record.started.is_some()).count(), 3);
    assert_eq!(desk.cordoned(), ["a1"]);
}

#[test]
fn a_host_with_its_own_reason_outlasts_the_cordon_of_its_rack() {
    let (mut desk, ..) = site(&["b1", "b2", "b3"]);
    for (place, reason) in [("b1", "bad DIMM"), ("b2", ""), ("b", "new switch"), ("b1", "")] {
        desk.ask(|fleet, now, out| fleet.cordon_as("ops", reason, &[place.into()], true, now, out))
            .expect("known");
    }
    desk.restart();
    desk.cordon("b", false);
    assert_eq!(desk.cordoned(), ["b1"]);
    let note = desk.fleet.host(&"b1".into()).and_then(|host| host.cordon).expect("it has one");
    assert_eq!((note.by.as_deref(), note.reason.as_deref()), (Some("ops"), Some("bad DIMM")));
    desk.cordon("b1", false);
    assert!(desk.cordoned().is_empty());
}

#[test]
fn changes_name_what_is_new_and_what_is_forgotten() {
    let (mut desk, source, _) = site(&["b1"]);
    let first = desk.fleet.published();
    assert_eq!(first.changes(&Published::default()).vms.len(), 5);
    let state = |n| [RunState::Dead, RunState::Paused].get(n).copied().unwrap_or(RunState::Running);
    desk.report(source, (0..5).map(|n| vm(&format!("v{n}"), state(n))).collect());
    desk.ask(|fleet, now, out| fleet.forget_vm(&"v0".into(), now, out)).expect("it is dead");
    desk.report(source, (1..5).map(|n| vm(&format!("v{n}"), state(n))).collect());
    let second = desk.fleet.published();
    let changes = second.changes(&first);
    assert!(changes.vms.iter().map(|vm| vm.name.as_str()).eq(["v1"]));
    assert_eq!(changes.removed_vms, [&"v0".into()]);
}

#[test]
fn after_its_last_failure_an_evacuation_moves_no_definition() {
    use rackferry_fleet::Strangers;
    let (mut desk, source, targets) = site(&["b1"]);
    let able = |all| Said::Strangers(Strangers { moves_definitions: true, ..all });
    desk.say(source, able(crate::common::shut_off("off", "1")));
    desk.say(targets[0], able(Strangers::default()));
    start(&mut desk, "a", |it| it.evacuation_options.max_failures = 1).expect("it starts");
    assert_eq!(desk.fleet.definitions_due().len(), 1);
    let failed = MigrationId(1);
    desk.say(targets[0], Said::TargetReady(failed));
    desk.say(source, Said::Ended(failed, ended(Outcome::RolledBack)));
    desk.say(targets[0], Said::TargetDiscarded(failed));
    assert!(desk.fleet.definitions_due().is_empty(), "a shut-off domain still begins to move");
}
