//! Courses of batches: order, failures, detours, cancellation, time-outs.

use rackferry_fleet::{
    BatchId, BatchPriority, BatchRequest, BatchState, Limits, MoveOutcome, OnFailure, Phase,
    RunState, WaitCode,
};

use super::{behind, four_hosts, site, wanted, wish};
use crate::common::{Desk, SECOND, vm};

const FIRST: BatchId = BatchId(1);

fn state(desk: &Desk) -> BatchState {
    desk.fleet.batch(FIRST).expect("known").state
}

fn phase(desk: &Desk, vm: &str) -> Phase {
    desk.phase(desk.latest(vm).0)
}

fn three(on_failure: OnFailure) -> BatchRequest {
    let wishes = vec![wish("one", &["b1"]), wish("two", &["b2"]), wish("three", &["b2"])];
    BatchRequest { on_failure, ..wanted("balancer", wishes) }
}

/// One move at a time leaves a host.
fn one_at_a_time() -> Desk {
    four_hosts(Limits { outgoing_per_host: 1, ..Limits::default() })
}

#[test]
fn a_batch_moves_its_vms_and_is_done() {
    let mut desk = site();
    desk.submit(three(OnFailure::Continue));
    assert_eq!(state(&desk), BatchState::Running);
    ["one", "two", "three"].iter().for_each(|vm| desk.complete_move(vm));
    assert_eq!(desk.outcomes(FIRST), [Some(MoveOutcome::Moved); 3]);
    assert_eq!(state(&desk), BatchState::Done);
    assert_eq!(["one", "two", "three"].map(|vm| desk.owner(vm)), ["b1", "b2", "b2"]);
}

#[test]
fn a_move_waits_for_the_one_before_it() {
    let mut desk = site();
    let batch = vec![behind("two", wish("one", &["b1"])), wish("two", &["b2"])];
    desk.submit(wanted("balancer", batch));
    let (id, ..) = desk.latest("one");
    let view = desk.migration(rackferry_fleet::MigrationId(id));
    let wait = view.wait.expect("it waits");
    assert_eq!((wait.code, wait.detail.as_str()), (WaitCode::AfterMove, "two"));
    desk.complete_move("two");
    assert_eq!(phase(&desk, "one"), Phase::Preparing);
    desk.complete_move("one");
    assert_eq!(state(&desk), BatchState::Done);
}

#[test]
fn a_move_behind_a_failed_one_never_starts() {
    let mut desk = site();
    let batch = vec![behind("two", wish("one", &["b1"])), wish("two", &["b2"])];
    desk.submit(wanted("balancer", batch));
    desk.fail_move("two");
    assert_eq!(desk.outcomes(FIRST), [Some(MoveOutcome::Skipped), Some(MoveOutcome::Stayed)]);
    assert_eq!(state(&desk), BatchState::Incomplete);
    assert_eq!(desk.fleet.migrations().count(), 2, "nothing is tried again");
}

#[test]
fn a_failure_stops_the_others_if_that_is_wanted() {
    let mut desk = one_at_a_time();
    desk.submit(three(OnFailure::Stop));
    desk.complete_move("one");
    desk.fail_move("two");
    let stopped = [MoveOutcome::Moved, MoveOutcome::Stayed, MoveOutcome::Skipped].map(Some);
    assert_eq!((desk.outcomes(FIRST), state(&desk)), (stopped.into(), BatchState::Incomplete));

    let mut desk = one_at_a_time();
    desk.submit(three(OnFailure::Continue));
    desk.complete_move("one");
    desk.fail_move("two");
    desk.complete_move("three");
    let all = [MoveOutcome::Moved, MoveOutcome::Stayed, MoveOutcome::Moved].map(Some);
    assert_eq!(desk.outcomes(FIRST), all);
}

#[test]
fn a_failure_brings_the_others_back_if_that_is_wanted() {
    let mut desk = one_at_a_time();
    desk.submit(three(OnFailure::Restore));
    desk.complete_move("one");
    desk.fail_move("two");
    assert_eq!(state(&desk), BatchState::Running);
    assert_eq!(desk.latest("one").2, "a1");
    desk.complete_move("one");
    assert_eq!(desk.owner("one"), "a1");
    let restored = [MoveOutcome::Restored, MoveOutcome::Stayed, MoveOutcome::Skipped].map(Some);
    assert_eq!((desk.outcomes(FIRST), state(&desk)), (restored.into(), BatchState::Incomplete));
}

#[test]
fn two_vms_change_places_by_a_detour() {
    let mut desk = site();
    let circle = vec![behind("four", wish("one", &["b1"])), behind("one", wish("four", &["a1"]))];
    let batch = BatchRequest { allow_detour: true, ..wanted("balancer", circle) };
    desk.submit(batch);
    assert_eq!(desk.latest("one").2, "a2");
    assert_eq!(phase(&desk, "four"), Phase::Queued);
    desk.complete_move("one");
    assert_eq!((desk.latest("one").2.as_str(), phase(&desk, "one")), ("b1", Phase::Queued));
    assert_eq!(phase(&desk, "four"), Phase::Preparing);
    desk.complete_move("four");
    desk.complete_move("one");
    assert_eq!(["one", "four"].map(|vm| desk.owner(vm)), ["b1", "a1"]);
    assert_eq!(
        (desk.outcomes(FIRST), state(&desk)),
        ([Some(MoveOutcome::Moved); 2].into(), BatchState::Done)
    );
}

#[test]
fn a_cancelled_batch_starts_nothing_more_and_what_is_committed_finishes() {
    let mut desk = one_at_a_time();
    desk.submit(three(OnFailure::Restore));
    desk.cancel_batch(FIRST, &["three"]);
    let one = [MoveOutcome::Pending, MoveOutcome::Pending, MoveOutcome::Cancelled].map(Some);
    assert_eq!((desk.outcomes(FIRST), state(&desk)), (one.into(), BatchState::Running));
    desk.complete_move("one");
    desk.cancel_batch(FIRST, &[]);
    desk.cancel_batch(FIRST, &[]);
    let all = [MoveOutcome::Moved, MoveOutcome::Cancelled, MoveOutcome::Cancelled].map(Some);
    assert_eq!((desk.outcomes(FIRST), state(&desk)), (all.into(), BatchState::Cancelled));
    assert_eq!(desk.fleet.migrations().count(), 3, "nothing goes back, nothing starts again");
}

#[test]
fn a_move_that_waits_for_too_long_ends() {
    let mut desk = one_at_a_time();
    desk.submit(three(OnFailure::Continue));
    let hour = 3600 * SECOND;
    desk.pass(hour / 2);
    assert_eq!(desk.outcomes(FIRST), [Some(MoveOutcome::Pending); 3]);
    desk.pass(hour);
    let late = [MoveOutcome::Pending, MoveOutcome::Expired, MoveOutcome::Expired].map(Some);
    assert_eq!(desk.outcomes(FIRST), late);
}

#[test]
fn the_next_leader_goes_on_with_a_batch() {
    let mut desk = one_at_a_time();
    desk.submit(three(OnFailure::Stop));
    desk.complete_move("one");
    desk.restart();
    assert_eq!(state(&desk), BatchState::Running);
    desk.cancel_batch(FIRST, &[]);
    let hosts = desk.fleet.hosts().len();
    assert_eq!(hosts, 4);
    assert_eq!(desk.outcomes(FIRST)[2], Some(MoveOutcome::Cancelled));
}

#[test]
fn other_work_comes_first() {
    let mut desk = one_at_a_time();
    desk.submit(wanted("balancer", vec![wish("one", &["b1"]), wish("two", &["b2"])]));
    let later = wanted("anna", vec![wish("three", &["b2"])]);
    desk.submit(BatchRequest { priority: BatchPriority::Operator, ..later });
    assert_eq!(phase(&desk, "three"), Phase::Queued);
    desk.complete_move("one");
    let phases = ["two", "three"].map(|vm| phase(&desk, vm));
    assert_eq!(phases, [Phase::Queued, Phase::Preparing], "it was asked for later");
}

#[test]
fn batches_are_forgotten_with_their_migrations_and_cool_downs_stay() {
    let mut desk = four_hosts(Limits { history: 1, ..Limits::default() });
    for (vm, host) in [("one", "b1"), ("two", "b2"), ("three", "b2")] {
        desk.submit(wanted("balancer", vec![wish(vm, &[host])]));
        desk.complete_move(vm);
        desk.pass(SECOND);
    }
    desk.submit(wanted("balancer", vec![wish("four", &["b2"])]));
    assert!(desk.fleet.batch(FIRST).is_none());
    assert!(desk.fleet.migration(rackferry_fleet::MigrationId(1)).is_none());
    let again = wanted("balancer", vec![wish("one", &["b2"])]);
    assert_eq!(desk.why(&again), rackferry_fleet::RejectionReason::VmCooling);
}

#[test]
fn a_move_waits_for_the_migration_of_other_work_that_comes_first() {
    let mut desk = site();
    desk.submit(wanted("balancer", vec![wish("two", &["b2"])]));
    let batch = vec![behind("two", wish("one", &["b1"])), wish("two", &["b2"])];
    let later = desk.submit(wanted("balancer", batch));
    assert_eq!(phase(&desk, "one"), Phase::Queued);
    desk.complete_move("two");
    assert_eq!(phase(&desk, "one"), Phase::Preparing);
    desk.complete_move("one");
    assert_eq!(desk.fleet.batch(later).expect("known").state, BatchState::Done);

    let mut desk = site();
    desk.submit(wanted("balancer", vec![wish("two", &["b2"])]));
    let batch = vec![behind("two", wish("one", &["b1"])), wish("two", &["b2"])];
    let later = desk.submit(wanted("balancer", batch));
    desk.fail_move("two");
    assert_eq!(desk.outcomes(later), [Some(MoveOutcome::Skipped), None]);
}

#[test]
fn a_vm_on_a_detour_goes_home_if_its_target_stays_full() {
    let mut desk = site();
    let circle = vec![behind("four", wish("one", &["b1"])), behind("one", wish("four", &["a1"]))];
    desk.submit(BatchRequest { allow_detour: true, ..wanted("balancer", circle) });
    desk.complete_move("one");
    desk.fail_move("four");
    assert_eq!(desk.latest("one").2, "a1", "no client wanted it on a2");
    desk.complete_move("one");
    let outcomes = [MoveOutcome::Restored, MoveOutcome::Stayed].map(Some);
    assert_eq!((desk.outcomes(FIRST), state(&desk)), (outcomes.into(), BatchState::Incomplete));
}

#[test]
fn a_vm_on_a_detour_does_not_wait_for_a_move_that_was_cancelled() {
    let mut desk = site();
    let circle = vec![behind("four", wish("one", &["b1"])), behind("one", wish("four", &["a1"]))];
    desk.submit(BatchRequest { allow_detour: true, ..wanted("balancer", circle) });
    desk.cancel_batch(FIRST, &["four"]);
    let (first, ..) = desk.latest("one");
    desk.complete(desk.agent("a1"), desk.agent("a2"), first);
    assert_eq!(desk.latest("one").2, "a1");
    let running = |vms: &[&str]| vms.iter().map(|name| vm(name, RunState::Running)).collect();
    desk.report(desk.agent("a1"), running(&["two", "three"]));
    desk.report(desk.agent("a2"), running(&["one"]));
    desk.complete_move("one");
    assert_eq!((desk.owner("one").as_str(), state(&desk)), ("a1", BatchState::Incomplete));
}

#[test]
fn a_detour_that_was_cancelled_ends_half_way() {
    for vms in [&[][..], &["one"]] {
        let mut desk = site();
        let circle =
            vec![behind("four", wish("one", &["b1"])), behind("one", wish("four", &["a1"]))];
        desk.submit(BatchRequest { allow_detour: true, ..wanted("balancer", circle) });
        let (id, ..) = desk.latest("one");
        let migration = rackferry_fleet::MigrationId(id);
        desk.say(desk.agent("a2"), rackferry_fleet::Said::TargetReady(migration));
        desk.request_commit(desk.agent("a1"), migration);
        desk.cancel_batch(FIRST, vms);
        desk.complete_move("one");
        assert_eq!(desk.latest("one").0, id, "no further migration of it starts");
        assert_eq!(desk.outcomes(FIRST)[0], Some(MoveOutcome::Cancelled));
    }
}
