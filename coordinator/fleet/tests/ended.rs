//! Guests that power themselves off during their migration.

use crate::common::{Desk, M1, ended, moving, two_hosts, vm};
use rackferry_fleet::{
    Connection, End, EvacuationId, EvacuationState, Limits, MigrationId, Order, Outcome, Phase,
    RunState, Said, SessionEnd, Stage, VmReport,
};

fn started() -> (Desk, Connection, Connection, EvacuationId) {
    let (mut desk, a, b) = two_hosts(vec![vm("web", RunState::Running)]);
    let id = desk.evacuate("a", "b");
    desk.say(b, Said::TargetReady(M1));
    desk.told();
    (desk, a, b, id)
}

fn powered_off(of: VmReport) -> Vec<VmReport> {
    vec![VmReport { powered_off: true, may_have_run: true, run_state: RunState::Dead, ..of }]
}

/// What is left of it on its source, disks and spec, keeps that from being empty.
fn has_ended(desk: &Desk, id: EvacuationId, left: bool) {
    assert_eq!(desk.phase(1), Phase::Done);
    let view = desk.migration(M1);
    let Stage::Ended { end, reason, .. } = &view.record.stage else { panic!("it goes on") };
    assert_eq!((*end, reason.as_str()), (End::Ended, "its guest powered itself off"));
    let evacuation = desk.evacuation(id);
    let state = if left { EvacuationState::Incomplete } else { EvacuationState::Done };
    assert_eq!(evacuation.state, state);
    let totals = evacuation.totals;
    assert_eq!((totals.done, totals.ended, totals.memory_done_bytes), (0, 1, 0));
    assert!(desk.notices.iter().all(|notice| !notice.urgent), "{:?}", desk.notices);
}

#[test]
fn a_guest_that_powers_itself_off_at_the_source_has_ended() {
    let (mut desk, a, b, id) = started();
    let end = SessionEnd { powered_off: true, ..ended(Outcome::VmLost) };
    desk.say(a, Said::Ended(M1, end));
    has_ended(&desk, id, true);
    let told = desk.told();
    let discards = |(to, order): &(Connection, Order)| {
        *to == b && matches!(order, Order::DiscardTarget(M1, _))
    };
    assert!(told.iter().any(discards), "{told:?}");
    desk.report(a, powered_off(vm("web", RunState::Dead)));
    has_ended(&desk, id, true);
}

/// Its migration was undone while its host was cut off.
#[test]
fn a_vm_that_its_operator_destroyed_at_the_source_is_not_lost() {
    let (mut desk, _, _, _) = started();
    let destroyed = VmReport { destroyed: true, may_have_run: true, ..vm("web", RunState::Dead) };
    desk.connect("a1", "a", "boot-a", vec![destroyed]);
    let stage = desk.migration(M1).record.stage.clone();
    assert!(matches!(stage, Stage::Ended { end: End::Ended, .. }), "{stage:?}");
    assert!(desk.notices.iter().all(|notice| !notice.urgent), "{:?}", desk.notices);
}

/// The list is faster than the session's word.
#[test]
fn a_list_says_it_as_well() {
    let (mut desk, a, _, id) = started();
    desk.report(a, powered_off(moving("web", RunState::Dead, 1)));
    has_ended(&desk, id, true);
}

#[test]
fn one_that_waits_for_its_turn_has_ended_too() {
    let mut desk = Desk::with(Limits { outgoing_per_host: 1, ..Limits::default() });
    let both = vec![vm("first", RunState::Running), vm("web", RunState::Running)];
    let a = desk.connect("a1", "a", "boot-a", both);
    desk.connect("b1", "b", "boot-b", vec![]);
    desk.evacuate("a", "b");
    assert_eq!(desk.phase(2), Phase::Queued);
    let mut list = powered_off(vm("web", RunState::Dead));
    list.push(moving("first", RunState::Running, 1));
    desk.report(a, list);
    desk.pass(crate::common::SECOND);
    let view = desk.migration(MigrationId(2));
    assert!(matches!(view.record.stage, Stage::Ended { end: End::Ended, .. }), "{:?}", view.record);
    assert_eq!(desk.phase(2), Phase::Done);
}

#[test]
fn a_guest_that_powers_itself_off_where_it_arrived_has_ended() {
    let (mut desk, a, b, id) = started();
    desk.request_commit(a, M1);
    desk.report(b, vec![moving("web", RunState::Loaded, 1)]);
    desk.say(a, Said::SourceStopped(M1));
    desk.report(b, powered_off(moving("web", RunState::Dead, 1)));
    has_ended(&desk, id, false);
    assert_eq!(desk.vm("web").owner.as_str(), "b1");
}

#[test]
fn a_qemu_that_dies_is_still_a_loss_with_its_reason() {
    let (mut desk, a, _, id) = started();
    // The list is faster than the session's end.
    desk.report(a, vec![moving("web", RunState::Dead, 1)]);
    let end = SessionEnd { reason: "guest-panic".to_owned(), ..ended(Outcome::VmLost) };
    desk.say(a, Said::Ended(M1, end));
    assert_eq!(desk.migration(M1).reason, "guest-panic");
    assert_eq!(desk.phase(1), Phase::Failed);
    let evacuation = desk.evacuation(id);
    assert_eq!(evacuation.state, EvacuationState::Incomplete);
}

/// Users end VMs while a rack is emptied for hours: no operator is to look for them.
#[test]
fn a_vm_that_its_user_ends_while_it_waits_is_no_loss() {
    let mut desk = Desk::with(Limits { outgoing_per_host: 1, ..Limits::default() });
    let both = vec![vm("first", RunState::Running), vm("web", RunState::Running)];
    let a = desk.connect("a1", "a", "boot-a", both);
    let b = desk.connect("b1", "b", "boot-b", vec![]);
    let id = desk.evacuate("a", "b");
    desk.report(a, vec![moving("first", RunState::Running, 1)]);
    desk.pass(crate::common::SECOND);
    assert_eq!(desk.phase(2), Phase::Done);
    desk.complete(a, b, 1);
    desk.report(a, vec![]);
    let evacuation = desk.evacuation(id);
    assert_eq!(evacuation.state, EvacuationState::Done);
}

/// Its host lists what has died; what it lists no more was removed by a person.
#[test]
fn a_vm_that_its_user_ends_while_its_target_prepares_is_no_loss() {
    let (mut desk, a, _) = two_hosts(vec![vm("web", RunState::Running)]);
    let id = desk.evacuate("a", "b");
    desk.report(a, vec![]);
    assert_eq!(desk.phase(1), Phase::Done);
    assert!(desk.notices.iter().all(|notice| !notice.urgent), "{:?}", desk.notices);
    let evacuation = desk.evacuation(id);
    assert_eq!(evacuation.state, EvacuationState::Done);
}
