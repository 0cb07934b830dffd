//! Paused evacuations and cordoned hosts.

use crate::common::{Desk, migration_request, moving, request, vm};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationRequest, EvacuationState, HostName, MigrationId, Order,
    Phase, Refusal, RunState, Said, WaitCode,
};

/// Rack a with a host and three VMs, rack b with two hosts.
fn site() -> (Desk, Connection, [Connection; 2]) {
    let mut desk = Desk::new();
    let vms = (0..3).map(|n| vm(&format!("vm{n}"), RunState::Running)).collect();
    let a = desk.connect("a1", "a", "a1", vms);
    let b = ["b1", "b2"].map(|host| desk.connect(host, "b", host, vec![]));
    desk.told();
    (desk, a, b)
}

fn cordon(desk: &mut Desk, place: &str, cordoned: bool) -> Result<Vec<HostName>, Refusal> {
    desk.ask(|fleet, now, out| fleet.cordon(&[place.to_owned()], cordoned, now, out))
}

#[test]
fn a_paused_evacuation_starts_nothing_and_goes_on() {
    let (mut desk, a, _) = site();
    let id = desk.evacuate("a", "b");
    desk.pause(id, true).expect("it runs");
    let before = desk.log.clone();
    desk.pause(id, true).expect("it runs");
    assert_eq!(desk.log, before, "said again, it changes nothing");
    assert_eq!(desk.state(id), EvacuationState::Paused);
    desk.told();
    desk.say(a, Said::Ended(MigrationId(1), crate::common::ended(rackferry_fleet::Outcome::Moved)));
    let queued = desk.migration(MigrationId(3));
    let wait = queued.wait.expect("it waits");
    assert_eq!((wait.code, wait.detail.as_str()), (WaitCode::EvacuationPaused, "evac-1"));
    let started = desk.told().iter().any(|(_, order)| matches!(order, Order::PrepareTarget { .. }));
    assert!(!started);

    desk.restart();
    assert_eq!(desk.state(id), EvacuationState::Paused, "a restart resumes nothing");
    desk.pause(id, false).expect("it runs");
    assert_eq!(desk.state(id), EvacuationState::Running);
}

#[test]
fn what_is_paused_can_be_cancelled_and_what_is_over_cannot_be_paused() {
    let (mut desk, ..) = site();
    assert_eq!(desk.pause(EvacuationId(7), true), Err(Refusal::UnknownEvacuation(EvacuationId(7))));
    let id = desk.evacuate("a", "b");
    desk.pause(id, true).expect("it runs");
    desk.cancel(id);
    assert_eq!(desk.phase(3), Phase::RolledBack);
    assert_eq!(desk.state(id), EvacuationState::Cancelled);
    assert_eq!(desk.pause(id, false), Err(Refusal::Ended(id)));
}

#[test]
fn a_cordoned_host_is_no_target() {
    let (mut desk, ..) = site();
    assert_eq!(cordon(&mut desk, "b1", true), Ok(vec!["b1".into()]));
    let before = desk.log.clone();
    assert_eq!(cordon(&mut desk, "b1", true), Ok(vec!["b1".into()]));
    assert_eq!(desk.log, before, "said again, it changes nothing");
    let plan = desk.fleet.plan_evacuation(&request("a", "b")).expect("b2 is there").moves;
    assert!(plan.iter().all(|step| step.target.as_str() == "b2"));

    let single = migration_request("vm0", "b1");
    let refused = desk.fleet.create_migration(&single, desk.now, &mut Vec::new());
    assert_eq!(refused, Err(Refusal::Cordoned(vec!["b1".into()])));
    assert_eq!(cordon(&mut desk, "b", true), Ok(vec!["b1".into(), "b2".into()]));
    let refused = desk.fleet.plan_evacuation(&request("a", "b"));
    assert_eq!(refused, Err(Refusal::Cordoned(vec!["b1".into(), "b2".into()])));
    assert_eq!(cordon(&mut desk, "c", true), Err(Refusal::UnknownPlace("c".to_owned())));

    desk.connect("b1", "b", "b1", vec![]);
    assert!(desk.fleet.hosts().iter().any(|host| host.name.as_str() == "b1" && host.cordoned));
    cordon(&mut desk, "b", false).expect("it is known");
    assert!(desk.fleet.plan_evacuation(&request("a", "b")).is_ok());
}

/// One VM, moved from a1 to b1; a1 stays cordoned.
fn emptied() -> (Desk, [Connection; 2]) {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", vec![vm("vm0", RunState::Running)]);
    let b = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.complete(a, b, 1);
    desk.report(a, vec![]);
    desk.report(b, vec![moving("vm0", RunState::Running, 1)]);
    assert!(is_cordoned(&desk, "a1"));
    (desk, [a, b])
}

fn is_cordoned(desk: &Desk, host: &str) -> bool {
    desk.fleet.host(&host.into()).expect("it is known").cordoned
}

#[test]
fn naming_a_rack_that_was_emptied_as_target_ends_its_cordon() {
    let (mut desk, _) = emptied();
    let there = ["a".to_owned()];
    assert_eq!(desk.fleet.reopened_as(&there), ["a1".into()]);
    assert_eq!(desk.fleet.plan_evacuation(&request("b", "a")).expect("a1 is there").moves.len(), 1);
    assert!(is_cordoned(&desk, "a1"), "a plan changes nothing");
    let back = EvacuationRequest { request: "back".to_owned(), ..request("b", "a") };
    desk.fleet.create_evacuation(&back, desk.now, &mut Vec::new()).expect("a1 is there");
    assert!(!is_cordoned(&desk, "a1") && is_cordoned(&desk, "b1"));
    assert!(desk.fleet.reopened_as(&["a".to_owned(), "b".to_owned()]).is_empty(), "b is emptied");

    let (mut desk, _) = emptied();
    desk.migrate("vm0", "a1").expect("it is named");
    assert!(!is_cordoned(&desk, "a1"));
}

#[test]
fn what_an_operator_has_cordoned_stays_so_whoever_names_it() {
    let (mut desk, _) = emptied();
    cordon(&mut desk, "a1", true).expect("it is known");
    let refused = Refusal::Cordoned(vec!["a1".into()]);
    assert_eq!(desk.fleet.plan_evacuation(&request("b", "a")), Err(refused.clone()));
    assert_eq!(desk.migrate("vm0", "a1"), Err(refused));
    assert!(desk.fleet.reopened_as(&["a".to_owned()]).is_empty());
}

#[test]
fn what_is_queued_for_a_cordoned_host_goes_elsewhere_or_waits() {
    let (mut desk, _, targets) = site();
    let id = desk.evacuate("a", "b");
    let queued = MigrationId(3);
    let target = desk.migration(queued).record.target.clone();
    cordon(&mut desk, target.as_str(), true).expect("it is known");
    desk.say(targets[0], Said::TargetReady(MigrationId(1)));
    cordon(&mut desk, "b", true).expect("it is known");
    for id in [1, 2] {
        desk.report(Connection(1), vec![vm("vm2", RunState::Running)]);
        assert_ne!(desk.phase(id), Phase::Queued);
    }
    let wait = desk.migration(queued).wait.expect("it waits");
    assert_eq!(wait.code, WaitCode::TargetCordoned);
    let other = if target.as_str() == "b1" { "b2" } else { "b1" };
    cordon(&mut desk, other, false).expect("it is known");
    assert_eq!(desk.migration(queued).record.target.as_str(), other);
    assert_eq!(desk.state(id), EvacuationState::Running);
}

/// It is emptied once more, for something was left there.
#[test]
fn a_rack_that_is_emptied_again_takes_no_vm_that_names_it() {
    let mut desk = Desk::new();
    let left = || vec![vm("left", RunState::Running)];
    let a = desk.connect("a1", "a", "a1", [left(), vec![vm("vm0", RunState::Running)]].concat());
    let b = desk.connect("b1", "b", "b1", vec![]);
    let mut first = request("a", "b");
    first.evacuation_options.exclude = ["left".into()].into();
    desk.fleet.create_evacuation(&first, desk.now, &mut Vec::new()).expect("it is possible");
    desk.complete(a, b, 1);
    desk.report(a, left());
    desk.report(b, vec![moving("vm0", RunState::Running, 1)]);
    let again = EvacuationRequest { request: "again".to_owned(), ..request("a", "b") };
    desk.fleet.create_evacuation(&again, desk.now, &mut Vec::new()).expect("it is possible");
    assert!(is_cordoned(&desk, "a1"));
    assert_eq!(desk.migrate("vm0", "a1"), Err(Refusal::Cordoned(vec!["a1".into()])));
    assert!(is_cordoned(&desk, "a1"));
}
