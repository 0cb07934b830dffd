//! Batches that are undone if a move fails.

use rackferry_fleet::{
    BatchId, BatchPriority, BatchRequest, BatchState, Event, Limits, MigrationId, MoveOutcome,
    OnFailure, Outcome, Phase, RunState, Said,
};

use super::{four_hosts, site, wanted, wish};
use crate::common::{Desk, SECOND, ended, moving, vm};

const BACK: [Option<MoveOutcome>; 2] = [Some(MoveOutcome::Restored), Some(MoveOutcome::Stayed)];

/// `one` goes to b1 and `two` to b2.
fn two(desk: &mut Desk) -> BatchId {
    let wishes = vec![wish("one", &["b1"]), wish("two", &["b2"])];
    desk.submit(BatchRequest { on_failure: OnFailure::Restore, ..wanted("balancer", wishes) })
}

fn one_at_a_time() -> Desk {
    four_hosts(Limits { outgoing_per_host: 1, ..Limits::default() })
}

/// The way back of `one` gets through, and the batch is over.
fn is_back(desk: &mut Desk, id: BatchId) {
    assert_eq!(desk.latest("one").2, "a1");
    desk.complete_move("one");
    let state = desk.fleet.batch(id).expect("known").state;
    assert_eq!(
        (desk.owner("one").as_str(), desk.outcomes(id), state),
        ("a1", BACK.into(), BatchState::Incomplete)
    );
}

/// One VM fails while the other is about to arrive.
fn fails_while_the_other_arrives(target_first: bool) {
    let mut desk = site();
    let id = two(&mut desk);
    let migration = MigrationId(desk.latest("one").0);
    let (a1, b1) = (desk.agent("a1"), desk.agent("b1"));
    let copy = |state| vec![vm("four", RunState::Running), moving("one", state, migration.0)];
    desk.say(b1, Said::TargetReady(migration));
    let generation = desk.generation(migration);
    desk.fail_move("two");
    desk.report(b1, copy(RunState::Loaded));
    desk.say(a1, Said::CommitRequest(migration, generation));
    desk.say(a1, Said::SourceStopped(migration));
    if target_first {
        desk.say(b1, Said::TargetRunning(migration));
    }
    desk.say(a1, Said::Ended(migration, ended(Outcome::Moved)));
    if !target_first {
        desk.say(b1, Said::TargetRunning(migration));
    }
    desk.report(b1, copy(RunState::Running));
    desk.report(a1, ["two", "three"].map(|name| vm(name, RunState::Running)).into());
    desk.pass(SECOND);
    is_back(&mut desk, id);
}

#[test]
fn whose_word_comes_first_changes_nothing() {
    fails_while_the_other_arrives(true);
    fails_while_the_other_arrives(false);
}

#[test]
fn an_agent_that_is_restarted_meanwhile_changes_nothing() {
    let mut desk = one_at_a_time();
    let id = two(&mut desk);
    desk.complete_move("one");
    desk.handle(Event::Disconnected(desk.agent("b1")));
    desk.fail_move("two");
    let (one, ..) = desk.latest("one");
    let there = vec![vm("four", RunState::Running), moving("one", RunState::Running, one - 1)];
    desk.connect("b1", "b", "boot-b1-2", there);
    desk.pass(SECOND);
    is_back(&mut desk, id);
}

/// The next leader hears of the failure before the host of what has moved is back.
#[test]
fn a_leader_that_is_replaced_meanwhile_changes_nothing() {
    let mut desk = one_at_a_time();
    let id = two(&mut desk);
    desk.complete_move("one");
    let (one, two) = (desk.latest("one").0, MigrationId(desk.latest("two").0));
    desk.say(desk.agent("b2"), Said::TargetReady(two));
    desk.restart();
    let left = ["two", "three"].map(|name| vm(name, RunState::Running)).into();
    desk.connect("a1", "a", "boot-a1", left);
    desk.pass(SECOND);
    let there = vec![vm("four", RunState::Running), moving("one", RunState::Running, one)];
    desk.connect("b1", "b", "boot-b1", there);
    desk.connect("b2", "b", "boot-b2", vec![]);
    desk.pass(SECOND);
    is_back(&mut desk, id);
}

#[test]
fn a_way_back_that_fails_is_tried_again() {
    let mut desk = one_at_a_time();
    let id = two(&mut desk);
    desk.complete_move("one");
    desk.fail_move("two");
    desk.fail_move("one");
    desk.pass(5 * SECOND);
    assert_eq!(desk.phase(desk.latest("one").0), Phase::Preparing);
    is_back(&mut desk, id);
}

#[test]
fn an_operators_move_to_a_host_that_stays_away_ends() {
    let mut desk = one_at_a_time();
    let wishes = vec![wish("one", &["b2"]), wish("two", &["b1"])];
    let batch = BatchRequest { priority: BatchPriority::Operator, ..wanted("anna", wishes) };
    let id = desk.submit(batch);
    desk.handle(Event::Disconnected(desk.agent("b1")));
    desk.complete_move("one");
    desk.pass(3601 * SECOND);
    let outcomes = [MoveOutcome::Moved, MoveOutcome::Stayed].map(Some);
    assert_eq!(desk.outcomes(id), outcomes);
    let reason = desk.reason(desk.latest("two").0);
    assert_eq!(reason, "it waited for an hour: the agent of b1 was not connected");
}
