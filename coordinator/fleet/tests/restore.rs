//! Restored evacuations.

use crate::common::{Desk, MIB, SECOND, moving, request, vm};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationState, Event, Link, LinkLimit, MigrationId, Move, Order,
    Origin, Outcome, Refusal, Restore, RestoreRequest, RunState, Said, StayingVm, Topology,
};

const FIRST: EvacuationId = EvacuationId(1);

/// Two VMs, each of its own host, that an evacuation has moved to one host of rack b.
fn moved() -> (Desk, [Connection; 3]) {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    let a2 = desk.connect("a2", "a", "boot-a2", vec![vm("two", RunState::Running)]);
    let b1 = desk.connect("b1", "b", "boot-b1", vec![]);
    assert_eq!(desk.evacuate("a", "b"), FIRST);
    arrive(&mut desk, a1, b1, "one", 1, &[], &[]);
    arrive(&mut desk, a2, b1, "two", 2, &["one"], &[]);
    assert_eq!(desk.state(FIRST), EvacuationState::Done);
    desk.told();
    (desk, [a1, a2, b1])
}

/// A move from its order to its end; `there` are VMs the target has already. Its source keeps
/// `left`.
fn arrive(
    desk: &mut Desk,
    from: Connection,
    to: Connection,
    name: &str,
    id: u64,
    there: &[&str],
    left: &[&str],
) {
    desk.complete(from, to, id);
    let list = |names: &[&str]| -> Vec<_> {
        names.iter().map(|name| vm(name, RunState::Running)).collect()
    };
    desk.report(from, list(left));
    let mut vms = list(there);
    vms.push(moving(name, RunState::Running, id));
    desk.report(to, vms);
}

fn wanted(id: &str) -> RestoreRequest {
    RestoreRequest::of(id.to_owned(), FIRST)
}

fn restore(desk: &mut Desk, id: &str) -> Result<(EvacuationId, Vec<StayingVm>), Refusal> {
    desk.ask(|fleet, now, out| fleet.restore_evacuation(&wanted(id), now, out))
}

fn staying(vms: &[StayingVm]) -> Vec<String> {
    vms.iter().map(StayingVm::to_string).collect()
}

#[test]
fn each_vm_goes_home_once() {
    let (mut desk, [a1, a2, b1]) = moved();
    let (id, left) = restore(&mut desk, "back").expect("nothing is in the way");
    assert_eq!((id, left), (EvacuationId(2), vec![]));
    let view = desk.evacuation(id);
    assert_eq!(view.record.restores, Some(FIRST));
    assert_eq!(
        (&view.record.sources[..], &view.record.targets[..]),
        (&["b1".to_owned()][..], &["a1".to_owned(), "a2".to_owned()][..])
    );
    let homes: Vec<_> = view
        .migrations
        .iter()
        .map(|one| (one.record.vm.as_str().to_owned(), one.record.target.as_str().to_owned()))
        .collect();
    assert_eq!(homes, [("one".into(), "a1".into()), ("two".into(), "a2".into())]);
    let told: Vec<_> = desk.told_of_moves();
    assert_eq!(told.len(), 2);
    assert!(told.iter().all(|(_, order)| matches!(order, Order::PrepareTarget { .. })));

    assert_eq!(restore(&mut desk, "back"), Ok((id, vec![])), "asked again it is the same");
    arrive(&mut desk, b1, a1, "one", 3, &[], &["two"]);
    arrive(&mut desk, b1, a2, "two", 4, &[], &[]);
    assert_eq!(desk.state(id), EvacuationState::Done);
    assert_eq!(desk.vm("one").owner.as_str(), "a1");
    let again = restore(&mut desk, "again").expect_err("they are home");
    assert_eq!(
        again.to_string(),
        "no VM can be moved back: VM one (it is back on a1); VM two (it is back on a2)"
    );
}

#[test]
fn those_who_cannot_go_back_are_named_and_the_others_go() {
    let (mut desk, [a1, ..]) = moved();
    desk.handle(Event::Disconnected(a1));
    let (id, left) = restore(&mut desk, "back").expect("one can go");
    assert_eq!(staying(&left), ["VM one (the agent of a1 is not connected)"]);
    assert_eq!(left[0].host.as_ref().map(|host| host.as_str()), Some("b1"));
    assert_eq!(desk.evacuation(id).migrations.len(), 1);
    let (same, left) = restore(&mut desk, "back").expect("it is the same");
    assert_eq!((same, staying(&left).len()), (id, 1));
}

#[test]
fn a_vm_returns_from_wherever_it_is_unless_it_has_ended() {
    let (mut desk, [_, _, b1]) = moved();
    let b2 = desk.connect("b2", "b", "boot-b2", vec![]);
    desk.report(b1, vec![]);
    desk.report(b2, vec![vm("two", RunState::Running)]);
    let plan = desk.fleet.plan_restore(FIRST).expect("one is left");
    assert_eq!(ways(&plan.moves), ["two: b2 -> a2"]);
    assert_eq!(staying(&plan.staying), ["VM one (it is gone)"]);
}

fn ways(moves: &[Move]) -> Vec<String> {
    moves.iter().map(|it| format!("{}: {} -> {}", it.vm, it.source, it.target)).collect()
}

fn home(place: &str) -> RestoreRequest {
    RestoreRequest { origin: Origin::Homes(vec![place.to_owned()]), ..wanted(place) }
}

fn planned(desk: &Desk, request: &RestoreRequest) -> Restore {
    desk.fleet.new_restore(request).expect("a VM can go").expect("the request is new")
}

/// `guest` has left a1 for b1. Then b1 was emptied onto c1, with its VM `own`.
fn rolling() -> (Desk, [Connection; 3]) {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("guest", RunState::Running)]);
    let b1 = desk.connect("b1", "b", "boot-b1", vec![vm("own", RunState::Running)]);
    let c1 = desk.connect("c1", "c", "boot-c1", vec![]);
    desk.evacuate("a", "b");
    arrive(&mut desk, a1, b1, "guest", 1, &["own"], &[]);
    let second = desk.evacuate("b", "c");
    arrive(&mut desk, b1, c1, "guest", 2, &[], &["own"]);
    arrive(&mut desk, b1, c1, "own", 3, &["guest"], &[]);
    assert_eq!(desk.state(second), EvacuationState::Done);
    (desk, [a1, b1, c1])
}

#[test]
fn rolling_maintenance_brings_each_vm_home_in_one_move() {
    let (mut desk, [a1, _, c1]) = rolling();
    assert_eq!(ways(&planned(&desk, &wanted("back")).moves), ["guest: c1 -> a1"]);
    let plan = planned(&desk, &home("b"));
    assert_eq!(ways(&plan.moves), ["own: c1 -> b1"]);
    assert!(plan.staying.is_empty() && plan.warnings[0].ends_with("guest (of a1)"), "{plan:?}");

    let mut start = || desk.ask(|fleet, now, out| fleet.restore_evacuation(&home("a1"), now, out));
    assert_eq!(start(), Ok((EvacuationId(3), vec![])));
    assert_eq!(start(), Ok((EvacuationId(3), vec![])), "asked again it is the same");
    arrive(&mut desk, c1, a1, "guest", 4, &[], &["own"]);
    for request in [home("b"), RestoreRequest::of("second".to_owned(), EvacuationId(2))] {
        let plan = planned(&desk, &request);
        assert_eq!(ways(&plan.moves), ["own: c1 -> b1"], "the guest is at home");
        assert!(plan.staying.is_empty() && plan.warnings.is_empty(), "{plan:?}");
    }
    assert_eq!(desk.fleet.new_restore(&home("a")), Err(Refusal::NothingToMove));
}

#[test]
fn a_host_that_was_opened_without_its_vms_awaits_them_no_longer() {
    let (mut desk, _) = rolling();
    desk.cordon("a", false);
    assert_eq!(ways(&planned(&desk, &home("b1")).moves), ["guest: c1 -> b1", "own: c1 -> b1"]);
}

#[test]
fn the_limit_of_a_link_holds_on_the_way_back_unless_another_is_named() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    let b1 = desk.connect("b1", "b", "boot-b1", vec![]);
    let core = Link { name: "core0".into(), a: "a".into(), b: "b".into(), rate: 1 << 30, cost: 1 };
    desk.import("core0", Topology { links: vec![core], ..Topology::default() });
    let mut there = request("a", "b");
    there.evacuation_options.link_limits.insert("core0".into(), LinkLimit::Percent(10));
    desk.try_evacuate(&there).expect("it is possible");
    arrive(&mut desk, a1, b1, "one", 1, &[], &[]);

    let limits = |request: &RestoreRequest| {
        Vec::from_iter(planned(&desk, request).evacuation_options.link_limits.into_values())
    };
    let (mut faster, mut free) = (home("a"), wanted("free"));
    faster.evacuation_options.link_limits.insert("core0".into(), LinkLimit::Percent(80));
    free.unlimited.insert("core0".into());
    assert_eq!(limits(&home("a")), [LinkLimit::Percent(10)]);
    assert_eq!(limits(&faster), [LinkLimit::Percent(80)]);
    assert_eq!(limits(&free), []);

    let (id, _) = restore(&mut desk, "back").expect("nothing is in the way");
    assert_eq!(desk.evacuation(id).record.evacuation_options, there.evacuation_options);
    assert_eq!(restore(&mut desk, "back"), Ok((id, vec![])), "asked again it is the same");
}

#[test]
fn an_excluded_vm_stays_and_a_misspelt_one_is_refused() {
    let (desk, _) = moved();
    let without = |vm: &str| {
        let mut request = wanted("back");
        request.evacuation_options.exclude.insert(vm.into());
        request
    };
    let plan = planned(&desk, &without("one"));
    assert_eq!(ways(&plan.moves), ["two: b1 -> a2"]);
    assert_eq!(staying(&plan.staying), ["VM one (excluded)"]);
    let refused = desk.fleet.new_restore(&without("won"));
    assert_eq!(refused, Err(Refusal::NotOnSources(vec!["won".into()])));
}

#[test]
fn a_home_without_room_or_cordoned_takes_nobody() {
    let (mut desk, [a1, ..]) = moved();
    desk.say(a1, Said::Report { memory_free_bytes: 99 * MIB, vms: vec![] });
    desk.ask(|fleet, now, out| fleet.cordon(&["a2".to_owned()], true, now, out))
        .expect("it is known");
    let refused = restore(&mut desk, "back").expect_err("no VM can go");
    assert_eq!(
        refused.to_string(),
        "no VM can be moved back: VM one (it needs 100 MiB, a1 has 99 MiB left); VM two (a2 is cordoned)"
    );
}

#[test]
fn only_what_has_ended_is_restored() {
    let mut desk = Desk::new();
    desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    let b1 = desk.connect("b1", "b", "boot-b1", vec![]);
    let id = desk.evacuate("a", "b");
    assert_eq!(restore(&mut desk, "back"), Err(Refusal::Running(id)));
    desk.cancel(id);
    desk.say(b1, Said::TargetDiscarded(MigrationId(1)));
    desk.pass(1);
    assert_eq!(restore(&mut desk, "back"), Err(Refusal::NothingToMove), "nothing was moved");
    assert_eq!(
        desk.fleet.plan_restore(EvacuationId(9)),
        Err(Refusal::UnknownEvacuation(EvacuationId(9)))
    );
}

#[test]
fn a_request_id_of_something_else_is_refused() {
    let (mut desk, _) = moved();
    desk.cordon("a", false);
    let mut other = request("b", "a");
    other.request = "back".to_owned();
    desk.try_evacuate(&other).expect("it is possible");
    assert_eq!(restore(&mut desk, "back"), Err(Refusal::RequestReused("back".to_owned())));
}

#[test]
fn a_vm_that_does_not_go_back_keeps_the_restore_from_being_done() {
    let (mut desk, [a1, a2, b1]) = moved();
    desk.handle(Event::Disconnected(a2));
    let (id, _) = restore(&mut desk, "back").expect("one can go");
    arrive(&mut desk, b1, a1, "one", 3, &[], &["two"]);
    let view = desk.evacuation(id);
    assert_eq!(view.state, EvacuationState::Incomplete);
    assert_eq!(staying(&view.record.left_out), ["VM two (the agent of a2 is not connected)"]);

    // Who is back already does not keep the next one from being done.
    let a2 = desk.connect("a2", "a", "boot-a2-2", vec![]);
    let (id, left) = restore(&mut desk, "again").expect("two can go");
    assert_eq!(left, []);
    arrive(&mut desk, b1, a2, "two", 4, &[], &[]);
    assert_eq!(desk.state(id), EvacuationState::Done);
}

#[test]
fn a_way_back_that_fails_is_tried_again() {
    let (mut desk, [a1, _, b1]) = moved();
    let (id, _) = restore(&mut desk, "back").expect("nothing is in the way");
    desk.say(a1, Said::TargetReady(MigrationId(3)));
    desk.say(b1, Said::Ended(MigrationId(3), crate::common::ended(Outcome::RolledBack)));
    desk.say(a1, Said::TargetDiscarded(MigrationId(3)));
    desk.pass(5 * SECOND);
    let view = desk.evacuation(id);
    let again = view.migrations[0].record;
    assert_eq!((again.vm.as_str(), again.target.as_str(), again.attempt), ("one", "a1", 2));
}

#[test]
fn a_cordon_that_a_restore_lifts_leaves_an_event() {
    let (mut desk, _) = moved();
    restore(&mut desk, "back").expect("both can go back");
    let published = desk.fleet.published();
    let lifted = published.events_before(None).find(|event| event.detail == "named as a target");
    assert_eq!(lifted.expect("there is one").act.subject, "a1, a2");
}

#[test]
fn a_host_to_which_no_vm_is_due_loses_its_cordon() {
    for request in [home("a2"), wanted("back")] {
        let mut desk = Desk::new();
        desk.connect("a2", "a", "boot-a2", vec![]);
        desk.connect("b1", "b", "boot-b1", vec![]);
        desk.evacuate("a", "b");
        desk.pass(60 * SECOND);
        assert_eq!(planned(&desk, &request).reopened, ["a2".into()]);
        assert_eq!(desk.cordoned(), ["a2"], "a plan lifts nothing");
        let mut start = || desk.ask(|fleet, now, out| fleet.restore_evacuation(&request, now, out));
        assert_eq!([start(), start()], [const { Ok((EvacuationId(2), vec![])) }; 2]);
        assert_eq!(desk.state(EvacuationId(2)), EvacuationState::Done);
        assert!(desk.cordoned().is_empty());
    }
}

#[test]
fn a_host_that_had_only_a_guest_loses_its_cordon_and_an_operators_stays() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("guest", RunState::Running)]);
    let b1 = desk.connect("b1", "b", "boot-b1", vec![]);
    let c1 = desk.connect("c1", "c", "boot-c1", vec![]);
    desk.evacuate("a", "b");
    arrive(&mut desk, a1, b1, "guest", 1, &[], &[]);
    desk.evacuate("b", "c");
    arrive(&mut desk, b1, c1, "guest", 2, &[], &[]);
    assert!(planned(&desk, &home("b")).warnings[0].ends_with("guest (of a1)"));
    desk.ask(|fleet, now, out| fleet.restore_evacuation(&home("b"), now, out)).unwrap();
    assert_eq!(desk.cordoned(), ["a1"]);
    desk.cordon("c", true);
    assert_eq!(desk.fleet.new_restore(&home("c")), Err(Refusal::NothingToMove));
    assert_eq!(ways(&planned(&desk, &home("a")).moves), ["guest: c1 -> a1"]);
}
