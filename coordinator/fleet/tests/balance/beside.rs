//! Evacuations that begin in the middle of a batch, and operators' moves beside it.

use rackferry_fleet::{
    BatchId, BatchRequest, BatchState, End, EvacuationId, EvacuationState, Limits, MigrationId,
    MoveOutcome, OnFailure, Phase, Stage,
};

use super::{four_hosts, site, wanted, wish};
use crate::common::migration_request;

const BATCH: BatchId = BatchId(1);
const EVACUATION: EvacuationId = EvacuationId(1);

#[test]
fn an_evacuation_takes_queued_moves_of_its_vms_over() {
    let mut desk = four_hosts(Limits { outgoing_per_host: 1, ..Limits::default() });
    desk.submit(wanted("balancer", vec![wish("one", &["b1"]), wish("two", &["b2"])]));
    desk.evacuate("a1", "a2");
    let outcomes = desk.outcomes(BATCH);
    assert_eq!(outcomes, [Some(MoveOutcome::Pending), Some(MoveOutcome::Superseded)]);
    // What was under way goes on, and counts as its own.
    let view = desk.evacuation(EVACUATION);
    assert_eq!((view.totals.vms, view.totals.copying), (3, 1));
    for vm in ["one", "three", "two"] {
        desk.complete_move(vm);
    }
    assert_eq!(["one", "two", "three"].map(|vm| desk.owner(vm)), ["b1", "a2", "a2"]);
    assert_eq!(desk.state(EVACUATION), EvacuationState::Done);
    assert_eq!(desk.fleet.batch(BATCH).expect("known").state, BatchState::Incomplete);
}

#[test]
fn an_adopted_move_that_fails_is_tried_again_by_the_evacuation() {
    let mut desk = site();
    desk.submit(wanted("balancer", vec![wish("one", &["b1"])]));
    desk.evacuate("a1", "a2");
    desk.fail_move("one");
    desk.pass(3 * crate::common::SECOND);
    assert_eq!(desk.latest("one").2, "a2", "it goes where the evacuation's VMs go");
    for vm in ["three", "two", "one"] {
        desk.complete_move(vm);
    }
    assert_eq!(desk.state(EVACUATION), EvacuationState::Done);
    assert_eq!(desk.outcomes(BATCH), [Some(MoveOutcome::Superseded)]);
}

#[test]
fn moves_to_a_host_that_is_emptied_end() {
    let mut desk = four_hosts(Limits { outgoing_per_host: 1, ..Limits::default() });
    desk.submit(wanted("balancer", vec![wish("one", &["b1"]), wish("two", &["b1"])]));
    desk.evacuate("b1", "b2");
    // One is under way and turned back, the other never starts.
    desk.fail_move("one");
    assert_eq!(desk.outcomes(BATCH), [Some(MoveOutcome::Superseded); 2]);
    assert_eq!(["one", "two"].map(|vm| desk.owner(vm)), ["a1", "a1"]);
    desk.complete_move("four");
    assert_eq!(desk.state(EVACUATION), EvacuationState::Done);
    let view = desk.evacuation(EVACUATION);
    assert_eq!(view.totals.vms, 1, "a VM that never came is not counted");
}

#[test]
fn a_vm_that_arrives_all_the_same_is_moved_on() {
    let mut desk = site();
    desk.submit(wanted("balancer", vec![wish("one", &["b1"])]));
    // The target prepares, the source starts, the commit is granted: it cannot be called off.
    let (id, ..) = desk.latest("one");
    let migration = MigrationId(id);
    desk.say(desk.agent("b1"), rackferry_fleet::Said::TargetReady(migration));
    desk.request_commit(desk.agent("a1"), migration);
    desk.evacuate("b1", "b2");
    desk.complete_move("four");
    assert_eq!(desk.state(EVACUATION), EvacuationState::Running, "one is on its way");
    desk.complete_move("one");
    assert_eq!(desk.latest("one").2, "b2");
    desk.complete_move("one");
    assert_eq!((desk.owner("one").as_str(), desk.state(EVACUATION)), ("b2", EvacuationState::Done));
}

#[test]
fn a_host_whose_only_vm_is_leaving_can_be_emptied() {
    let mut desk = site();
    desk.submit(wanted("balancer", vec![wish("four", &["b2"])]));
    desk.evacuate("b1", "b2");
    assert_eq!(desk.state(EVACUATION), EvacuationState::Running);
    desk.complete_move("four");
    assert_eq!(desk.state(EVACUATION), EvacuationState::Done);
}

#[test]
fn an_operators_move_takes_the_place_of_a_queued_one() {
    let mut desk = four_hosts(Limits { outgoing_per_host: 1, ..Limits::default() });
    desk.submit(wanted("balancer", vec![wish("one", &["b1"]), wish("two", &["b2"])]));
    let request = migration_request("two", "a2");
    let id = desk.ask(|fleet, now, out| fleet.create_migration(&request, now, out)).expect("free");
    assert_eq!(desk.outcomes(BATCH)[1], Some(MoveOutcome::Superseded));
    assert_eq!(desk.phase(id.0), Phase::Queued);
    let before = desk.migration(MigrationId(2)).record;
    assert!(matches!(&before.stage, Stage::Ended { end: End::Cancelled, reason, .. }
        if reason == "superseded by a migration by an operator"));
}

#[test]
fn what_balancers_have_queued_keeps_no_evacuation_from_its_targets() {
    let mut desk = four_hosts(Limits { incoming_per_host: 1, ..Limits::default() });
    let vms = vec![];
    let little = 350 << 20;
    desk.say(desk.agent("b2"), rackferry_fleet::Said::Report { memory_free_bytes: little, vms });
    desk.submit(wanted("balancer", vec![wish("four", &["b2"]), wish("one", &["b2"])]));
    // Three VMs of 100 MiB, beside one that is under way: the queued one has to wait.
    assert!(matches!(
        desk.fleet.plan_evacuation(&crate::common::request("a1", "b2")),
        Err(rackferry_fleet::Refusal::DoesNotFit(_))
    ));
    let little = 400 << 20;
    desk.say(
        desk.agent("b2"),
        rackferry_fleet::Said::Report { memory_free_bytes: little, vms: vec![] },
    );
    assert!(desk.fleet.plan_evacuation(&crate::common::request("a1", "b2")).is_ok());
}

#[test]
fn a_vm_whose_move_was_just_cancelled_is_evacuated() {
    let mut desk = site();
    desk.submit(wanted("balancer", vec![wish("one", &["b1"])]));
    let (id, ..) = desk.latest("one");
    desk.say(desk.agent("b1"), rackferry_fleet::Said::TargetReady(MigrationId(id)));
    desk.cancel_batch(BATCH, &[]);
    assert_eq!(desk.phase(id), Phase::Cancelling);
    desk.evacuate("a1", "a2");
    desk.fail_move("one");
    desk.pass(3 * crate::common::SECOND);
    for vm in ["three", "two", "one"] {
        desk.complete_move(vm);
    }
    assert_eq!(["one", "two", "three"].map(|vm| desk.owner(vm)), ["a2"; 3]);
    assert_eq!(desk.state(EVACUATION), EvacuationState::Done);
}

#[test]
fn a_move_between_hosts_that_are_both_emptied_ends_at_neither() {
    let mut desk = four_hosts(Limits { incoming_per_host: 4, ..Limits::default() });
    desk.submit(wanted("balancer", vec![wish("one", &["a2"])]));
    // No host of the evacuation has room for it by now.
    let full = rackferry_fleet::Said::Report { memory_free_bytes: 50 << 20, vms: vec![] };
    desk.say(desk.agent("b2"), full);
    let mut request = crate::common::request("a", "b2");
    request.evacuation_options.no_cordon = true;
    request.evacuation_options.exclude = ["two", "three"].map(Into::into).into();
    desk.try_evacuate(&request).expect("possible");
    assert_eq!(desk.latest("one").2, "b2", "it waits for a host that is not emptied");
}

#[test]
fn a_move_that_makes_way_for_an_evacuation_has_not_failed() {
    let mut desk = four_hosts(Limits { outgoing_per_host: 1, ..Limits::default() });
    let batch = vec![wish("one", &["b1"]), wish("two", &["a2"])];
    desk.submit(BatchRequest { on_failure: OnFailure::Stop, ..wanted("balancer", batch) });
    desk.evacuate("b1", "b2");
    desk.fail_move("one");
    desk.complete_move("two");
    let outcomes = [MoveOutcome::Superseded, MoveOutcome::Moved].map(Some);
    assert_eq!(desk.outcomes(BATCH), outcomes);
}

#[test]
fn migrations_that_made_way_are_forgotten_with_their_batch() {
    let mut desk = four_hosts(Limits { history: 1, ..Limits::default() });
    desk.submit(wanted("balancer", vec![wish("one", &["b1"])]));
    let (first, ..) = desk.latest("one");
    desk.evacuate("b1", "b2");
    desk.fail_move("one");
    desk.complete_move("four");
    for (vm, host) in [("two", "a2"), ("three", "a2"), ("four", "a2")] {
        desk.submit(wanted("balancer", vec![wish(vm, &[host])]));
        desk.complete_move(vm);
        desk.pass(crate::common::SECOND);
    }
    desk.evacuate("a2", "b2");
    assert!(desk.fleet.batch(BATCH).is_none());
    assert!(desk.fleet.migration(MigrationId(first)).is_none(), "nothing names it");
}
