//! Time limits of waiting migrations.

use crate::common::{Desk, SECOND, moving, request, running, vm};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationState, Event, Limits, MigrationId, Phase, RestoreRequest,
    RunState, Said,
};

const HOUR: u64 = 3600 * SECOND;

fn one_at_a_time() -> Desk {
    Desk::with(Limits { outgoing_per_host: 1, incoming_per_host: 1, ..Limits::default() })
}

/// A migration has ended for a reason.
fn ended(desk: &Desk, id: u64) -> String {
    let view = desk.migration(MigrationId(id));
    assert_eq!(view.phase, Phase::RolledBack, "{:?} {:?}", view.record, view.wait);
    view.reason.to_owned()
}

fn declare_dead(desk: &mut Desk, host: &str, connection: Connection) {
    desk.handle(Event::Disconnected(connection));
    desk.declare_dead(host).expect("it is away");
}

#[test]
fn a_source_that_stays_silent_is_given_up_after_an_hour() {
    let mut desk = one_at_a_time();
    let a1 = desk.connect("a1", "a", "a1", running(&["one", "two"]));
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.say(b1, Said::TargetReady(MigrationId(1)));
    desk.handle(Event::Disconnected(a1));
    desk.pass(HOUR / 2);
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Running, "it may come back");
    desk.pass(HOUR);
    desk.pass(SECOND);
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Incomplete);
    assert_eq!(ended(&desk, 1), "the agent of a1 was disconnected for an hour");
    assert_eq!(ended(&desk, 2), "it waited for an hour: the agent of a1 was not connected");
    let remains = &desk.evacuation(EvacuationId(1)).record.remains;
    assert_eq!(remains.silent, ["a1".into()]);
    assert_eq!(desk.fleet.migrations().count(), 2, "nothing is tried again");
}

#[test]
fn a_source_that_comes_back_goes_on() {
    let mut desk = one_at_a_time();
    let a1 = desk.connect("a1", "a", "a1", running(&["one", "two"]));
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.handle(Event::Disconnected(a1));
    desk.pass(HOUR / 2);
    let a1 = desk.connect("a1", "a", "a1-2", running(&["one", "two"]));
    desk.complete(a1, b1, 1);
    desk.report(a1, running(&["two"]));
    desk.pass(HOUR);
    assert_eq!(desk.phase(2), Phase::Preparing);
}

#[test]
fn moves_to_a_host_that_is_dead_end_and_its_record_can_go() {
    let mut desk = one_at_a_time();
    desk.connect("a1", "a", "a1", running(&["one", "two"]));
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.connect("c1", "c", "c1", vec![]);
    desk.migrate("one", "b1").unwrap();
    desk.migrate("two", "b1").unwrap();
    declare_dead(&mut desk, "b1", b1);
    desk.pass(SECOND);
    assert_eq!(ended(&desk, 2), "b1 was declared dead");
    assert!(desk.fleet.plan_evacuation(&request("a", "c")).is_ok());
    let mut out = Vec::new();
    desk.fleet.forget_host(&"b1".into(), desk.now, &mut out).expect("nothing names it");
}

#[test]
fn vms_whose_home_is_dead_are_not_brought_back() {
    let mut desk = one_at_a_time();
    let a1 = desk.connect("a1", "a", "a1", running(&["one", "two"]));
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.complete(a1, b1, 1);
    desk.report(a1, running(&["two"]));
    desk.report(b1, vec![moving("one", RunState::Running, 1)]);
    desk.complete(a1, b1, 2);
    desk.report(a1, vec![]);
    desk.report(
        b1,
        ["one", "two"].iter().zip(1..).map(|(vm, id)| moving(vm, RunState::Running, id)).collect(),
    );
    let back = RestoreRequest::of("back".to_owned(), EvacuationId(1));
    desk.ask(|fleet, now, out| fleet.restore_evacuation(&back, now, out))
        .expect("nothing is in the way");
    declare_dead(&mut desk, "a1", a1);
    desk.pass(SECOND);
    assert_eq!([ended(&desk, 3), ended(&desk, 4)], ["a1 was declared dead"; 2]);
    assert_eq!(desk.state(EvacuationId(2)), EvacuationState::Incomplete);
}

#[test]
fn an_evacuation_ends_whose_targets_another_one_has_emptied() {
    let mut desk = one_at_a_time();
    let a1 = desk.connect("a1", "a", "a1", running(&["one", "two"]));
    let b1 = desk.connect("b1", "b", "b1", running(&["old"]));
    let c1 = desk.connect("c1", "c", "c1", vec![]);
    desk.evacuate("a", "b");
    let second =
        rackferry_fleet::EvacuationRequest { request: "2".to_owned(), ..request("b", "c") };
    desk.try_evacuate(&second).expect("it is possible");
    desk.complete(a1, b1, 1);
    desk.report(a1, running(&["two"]));
    desk.report(b1, [running(&["old"]), vec![moving("one", RunState::Running, 1)]].concat());
    assert_eq!(desk.phase(2), Phase::Queued, "the second one may be cancelled");
    desk.complete(b1, c1, 3);
    desk.report(b1, vec![moving("one", RunState::Running, 1)]);
    desk.report(c1, vec![moving("old", RunState::Running, 3)]);
    assert_eq!(ended(&desk, 2), "evac-2 has emptied b1");
    assert_eq!(
        (desk.state(EvacuationId(1)), desk.state(EvacuationId(2))),
        (EvacuationState::Incomplete, EvacuationState::Incomplete)
    );
    let remains = &desk.evacuation(EvacuationId(2)).record.remains;
    assert_eq!(remains.vms[0].vm.as_str(), "one", "it arrived meanwhile");
}

#[test]
fn a_vm_that_its_user_has_paused_does_not_keep_an_evacuation_for_ever() {
    let mut desk = one_at_a_time();
    let a1 = desk.connect("a1", "a", "a1", running(&["one", "two"]));
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.report(a1, vec![vm("one", RunState::Running), vm("two", RunState::Paused)]);
    desk.complete(a1, b1, 1);
    desk.report(a1, vec![vm("two", RunState::Paused)]);
    desk.pass(HOUR + SECOND);
    assert_eq!(ended(&desk, 2), "it waited for an hour: the VM did not run on a1");
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Incomplete);
}

#[test]
fn a_paused_evacuation_waits_for_its_operator() {
    let mut desk = one_at_a_time();
    let a1 = desk.connect("a1", "a", "a1", running(&["one", "two"]));
    desk.connect("b1", "b", "b1", vec![]);
    let id = desk.evacuate("a", "b");
    desk.pause(id, true).unwrap();
    desk.report(a1, running(&["one", "two"]));
    desk.pass(100 * HOUR);
    assert_eq!(desk.phase(2), Phase::Queued);
}
