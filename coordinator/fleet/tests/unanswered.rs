//! VMs whose QEMU does not answer, and migrations that wait for them.

use crate::common::{Desk, M1, SECOND, moving, vm};
use rackferry_fleet::{Connection, Limits, Order, Phase, RunState, Said, VmReport};

fn single_attempt() -> Desk {
    Desk::with(Limits { attempts: 1, ..Limits::default() })
}

#[test]
fn a_queued_move_ends_when_its_vm_does_not_answer_for_long() {
    let mut desk = Desk::with(Limits { attempts: 1, outgoing_per_host: 1, ..Limits::default() });
    let lists = |state| vec![vm("first", RunState::Running), vm("second", state)];
    let a = desk.connect("a1", "a", "a1", lists(RunState::Running));
    desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.report(a, lists(RunState::Unknown));
    desk.pass(20 * SECOND);
    assert_eq!(desk.phase(2), Phase::Queued, "it may answer yet");
    desk.pass(11 * SECOND);
    assert_eq!((desk.phase(1), desk.phase(2)), (Phase::Preparing, Phase::RolledBack));
    assert!(desk.reason(2).contains("QEMU on a1 does not answer"), "{}", desk.reason(2));
}

/// What an earlier move left there keeps the VM's name, and hangs.
#[test]
fn a_queued_move_ends_when_a_copy_at_its_target_does_not_answer_for_long() {
    let mut desk = single_attempt();
    desk.connect("a1", "a", "a1", vec![vm("web", RunState::Running)]);
    desk.connect("b1", "b", "b1", vec![moving("web", RunState::Unknown, 9)]);
    desk.evacuate("a", "b");
    desk.pass(20 * SECOND);
    assert_eq!(desk.phase(1), Phase::Queued);
    desk.pass(11 * SECOND);
    assert_eq!(desk.phase(1), Phase::RolledBack);
    assert!(desk.reason(1).contains("QEMU on b1 does not answer"), "{}", desk.reason(1));
}

/// Its target is ready, and a new leader has not heard that the source runs the VM.
#[test]
fn a_move_that_has_not_begun_ends_when_an_end_does_not_answer() {
    let mut desk = single_attempt();
    desk.connect("a1", "a", "a1", vec![vm("web", RunState::Running)]);
    desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.restart();
    desk.connect("a1", "a", "a1", vec![vm("web", RunState::Unknown)]);
    let b = desk.connect("b1", "b", "b1", vec![moving("web", RunState::Incoming, 1)]);
    desk.say(b, Said::TargetReady(M1));
    desk.pass(31 * SECOND);
    assert_eq!((desk.phase(1), desk.vm("web").owner.as_str()), (Phase::RolledBack, "a1"));
    assert!(desk.reason(1).contains("QEMU on a1 does not answer"), "{}", desk.reason(1));
}

fn started() -> (Desk, Connection, Connection) {
    let mut desk = single_attempt();
    let a = desk.connect("a1", "a", "a1", vec![vm("web", RunState::Running)]);
    let b = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.say(b, Said::TargetReady(M1));
    (desk, a, b)
}

/// The agent that ran its session is gone, and the next one gets no answer.
#[test]
fn a_copy_without_session_ends_when_its_source_does_not_answer() {
    let (mut desk, ..) = started();
    desk.connect("a1", "a", "a1-again", vec![moving("web", RunState::Unknown, 1)]);
    desk.pass(20 * SECOND);
    assert_eq!(desk.phase(1), Phase::Copying);
    desk.told();
    desk.pass(11 * SECOND);
    assert_eq!((desk.phase(1), desk.vm("web").owner.as_str()), (Phase::RolledBack, "a1"));
    let told = desk.told_of_moves();
    assert!(matches!(told[..], [(_, Order::DiscardTarget(M1, _))]), "{told:?}");
}

/// The order to start was lost with its stream, and the next list could not say what the VM does.
#[test]
fn a_move_whose_source_never_heard_of_it_ends_when_its_qemu_answers() {
    let (mut desk, ..) = started();
    let a = desk.connect("a1", "a", "boot-a", vec![vm("web", RunState::Unknown)]);
    assert_eq!(desk.phase(1), Phase::Copying);
    desk.report(a, vec![vm("web", RunState::Running)]);
    assert_eq!((desk.phase(1), desk.vm("web").owner.as_str()), (Phase::RolledBack, "a1"));
}

/// It may have stopped: only its QEMU, or that one's end, can say where the VM goes on.
#[test]
fn after_the_commit_a_person_is_told_what_to_do() {
    let (mut desk, a, _) = started();
    desk.request_commit(a, M1);
    let a = desk.connect("a1", "a", "a1-again", vec![moving("web", RunState::Unknown, 1)]);
    desk.told();
    desk.pass(3600 * SECOND);
    assert_eq!((desk.told_of_moves(), desk.phase(1)), (vec![], Phase::OwnerUnknown));
    let fix = desk.fleet.problems("0.1.0").remove(0).fix;
    assert!(fix.contains("vm destroy --force web") && fix.contains("on a1"), "{fix}");
    desk.report(a, vec![]);
    assert!(matches!(desk.told_of_moves()[..], [(_, Order::ResumeTarget(M1, _))]));
}

/// The VM has moved, its source's agent was restarted since, and what is left of the source hangs.
#[test]
fn a_move_ends_though_what_is_left_at_its_source_does_not_answer() {
    let (mut desk, a, b) = started();
    desk.request_commit(a, M1);
    let hangs = VmReport { may_have_run: true, ..moving("web", RunState::Unknown, 1) };
    let a = desk.connect("a1", "a", "a1-again", vec![hangs.clone()]);
    desk.say(b, Said::TargetRunning(M1));
    desk.report(b, vec![moving("web", RunState::Running, 1)]);
    for _ in 0..7200 {
        desk.pass(SECOND);
    }
    desk.report(a, vec![hangs]);
    assert_eq!(desk.phase(1), Phase::Done);
    let view = desk.evacuation(rackferry_fleet::EvacuationId(1));
    assert_eq!(view.state, rackferry_fleet::EvacuationState::Incomplete);
}

/// It would be copied as a whole, and refused at its commit, with each attempt.
#[test]
fn a_vm_does_not_begin_to_move_while_another_copy_of_it_may_run() {
    let mut desk = single_attempt();
    desk.connect("a1", "a", "a1", vec![vm("web", RunState::Running)]);
    desk.connect("b1", "b", "b1", vec![]);
    let hangs = VmReport { may_have_run: true, ..moving("web", RunState::Unknown, 9) };
    desk.connect("c1", "c", "c1", vec![hangs]);
    desk.pass(60 * SECOND);
    let planned = desk.fleet.plan_evacuation(&crate::common::request("a", "b"));
    assert!(planned.is_err(), "{planned:?}");
}

/// Its storage was away for a minute, say.
#[test]
fn an_evacuation_tries_a_vm_again_that_did_not_answer_for_a_while() {
    let mut desk = Desk::with(Limits { outgoing_per_host: 1, ..Limits::default() });
    let lists = |state| vec![vm("first", RunState::Running), vm("second", state)];
    let a = desk.connect("a1", "a", "a1", lists(RunState::Running));
    let b = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    desk.report(a, lists(RunState::Unknown));
    (0..120).for_each(|_| desk.pass(SECOND));
    desk.report(a, lists(RunState::Running));
    desk.complete(a, b, 1);
    desk.report(a, vec![vm("second", RunState::Running)]);
    (0..600).for_each(|_| desk.pass(SECOND));
    let begun = desk.fleet.migrations().any(|one| one.phase == Phase::Preparing);
    assert!(begun, "{:?}", desk.fleet.migrations().map(|one| one.reason).collect::<Vec<_>>());
}

#[test]
fn a_vm_goes_elsewhere_if_a_copy_at_its_target_hangs() {
    let mut desk = Desk::new();
    desk.connect("a1", "a", "a1", vec![vm("web", RunState::Running)]);
    let hangs = moving("web", RunState::Unknown, 9);
    desk.connect("b1", "b", "b1", vec![hangs]);
    desk.connect(
        "b2",
        "b",
        "b2",
        vec![vm("other", RunState::Running), vm("more", RunState::Running)],
    );
    desk.evacuate("a", "b");
    assert_eq!(desk.migration(M1).record.target.as_str(), "b1");
    (0..120).for_each(|_| desk.pass(SECOND));
    let last = desk.fleet.migrations().last().expect("there is one");
    assert_eq!((last.phase, last.record.target.as_str()), (Phase::Preparing, "b2"));
}

/// A host that is overloaded answers late, and is the one that is to be emptied.
#[test]
fn a_qemu_that_has_not_answered_for_a_moment_does_not_refuse_its_rack() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", vec![vm("web", RunState::Running)]);
    let b = desk.connect("b1", "b", "b1", vec![]);
    desk.report(a, vec![vm("web", RunState::Unknown)]);
    desk.pass(2 * SECOND);
    desk.evacuate("a", "b");
    assert_eq!(desk.phase(1), Phase::Queued, "it waits for the answer");
    desk.report(a, vec![vm("web", RunState::Running)]);
    desk.pass(SECOND);
    desk.say(b, Said::TargetReady(M1));
    assert_eq!(desk.phase(1), Phase::Copying);
}
