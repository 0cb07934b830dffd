//! Restarts of domains that their host would boot again, onto disks without a lock.

use rackferry_fleet::{
    Connection, Event, Fleet, Limits, ProblemCode,
    RecoveryAnswer::{Done, Refused, Saved},
    RecoveryStep,
    RunState::Running,
    SavedDefinition,
};
use rackferry_model::protection::{ProtectionMode, ReplicaState, RestartState};

use crate::common::{Desk, SECOND, domain};
use crate::protection::{join, pair, protect_in, say};
use crate::recovery::{COPY_SEEN, POLICY, answer, obey, recover, recover_domain, state, task};

/// Connects a1, which has the domain `db` and saves its definition.
fn join_a1(desk: &mut Desk, autostarts_unlocked: bool) -> Connection {
    let a1 = join(desk, "a1", vec![domain("db", "u1", Running)]);
    let saved =
        SavedDefinition { packed: "disks".into(), autostarts_unlocked, ..Default::default() };
    let asked = desk.ask(Fleet::recovery_tasks).pop().expect("its definition is asked for");
    answer(desk, &asked, Saved([("db".into(), saved)].into()));
    a1
}

fn site(autostarts_unlocked: bool) -> (Desk, Connection) {
    let mut desk = Desk::with(Limits { recovery: POLICY, ..Limits::default() });
    let a1 = join_a1(&mut desk, autostarts_unlocked);
    join(&mut desk, "b1", vec![]);
    (desk, a1)
}

#[track_caller]
fn assert_stays_down(desk: &mut Desk) {
    recover(desk, true).unwrap();
    assert_eq!((task(desk), state(desk)), (None, RestartState::Failed));
    let restart = &desk.fleet.recovery(&"a1".into()).unwrap().restarts[&"db".into()];
    assert!(restart.reason.contains("--stays-off"), "{restart:?}");
}

#[test]
fn a_restart_needs_an_operators_word_which_ends_when_the_host_returns() {
    let (mut desk, a1) = site(true);
    desk.handle(Event::Disconnected(a1));
    assert_stays_down(&mut desk);
    desk.ask(|fleet, now, out| fleet.trust_off(&"a1".into(), now, out));
    desk.restart();
    join(&mut desk, "b1", vec![]);
    desk.pass(40 * SECOND);
    recover_domain(&mut desk);
    assert!(matches!(obey(&mut desk, "b1", Refused("full".into())), RecoveryStep::Start { .. }));
    assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Failed));

    let a1 = join_a1(&mut desk, true);
    desk.handle(Event::Disconnected(a1));
    assert_stays_down(&mut desk);
}

#[test]
fn no_host_is_fenced_for_such_a_domain_and_doctor_says_so_beforehand() {
    for autostarts_unlocked in [false, true] {
        let (mut desk, a1) = site(autostarts_unlocked);
        let problems = desk.fleet.problems("0.1.0");
        let is_warning = |it: &&rackferry_fleet::Problem| it.kind == ProblemCode::NoEffect;
        let warning = problems.iter().find(is_warning);
        assert_eq!(warning.is_some_and(|it| it.cause.ends_with("db")), autostarts_unlocked);
        desk.handle(Event::Disconnected(a1));
        desk.pass(100 * SECOND);
        if autostarts_unlocked {
            assert_eq!(task(&mut desk), None);
        } else {
            assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Fence(_)));
        }
    }
}

/// Obeys all tasks of some seconds, and returns their steps.
fn obey_all(desk: &mut Desk) -> Vec<RecoveryStep> {
    let mut steps = Vec::new();
    for _ in 0..5 {
        for task in desk.ask(Fleet::recovery_tasks) {
            answer(desk, &task, Done);
            steps.push(task.step);
        }
        desk.pass(SECOND);
    }
    steps
}

fn starts(steps: &[RecoveryStep]) -> bool {
    steps.iter().any(|it| matches!(it, RecoveryStep::Start { .. }))
}

/// `db` has a backup in standby mode, shared disks without a lock, and an autostart that its pair
/// has turned off.
fn protected_site() -> (Desk, Connection, Connection) {
    let mut desk = Desk::with(Limits { recovery: POLICY, ..Limits::default() });
    let (a1, b1) = protect_in(&mut desk, ProtectionMode::Standby);
    let saved = SavedDefinition {
        packed: "disks".into(),
        is_shared: true,
        autostarts_unlocked: true,
        ..Default::default()
    };
    let asked = desk.ask(Fleet::recovery_tasks).pop().expect("its definition is asked for");
    answer(&mut desk, &asked, Saved([("db".into(), saved)].into()));
    (desk, a1, b1)
}

#[test]
fn a_protected_domain_is_restarted_after_an_automatic_fence() {
    let (mut desk, a1, b1) = protected_site();
    desk.handle(Event::Disconnected(a1));
    desk.pass(61 * SECOND);
    say(&mut desk, b1, ReplicaState::Ready, 61_000);
    let steps = obey_all(&mut desk);
    let is_fenced = steps.iter().any(|it| matches!(it, RecoveryStep::Fence(_)));
    assert!(is_fenced && starts(&steps), "{steps:?}");
}

#[test]
fn a_domain_whose_backup_is_given_up_for_its_disks_needs_no_word() {
    let (mut desk, a1, b1) = protected_site();
    say(&mut desk, b1, ReplicaState::Ready, 16_000);
    desk.handle(Event::Disconnected(a1));
    recover(&mut desk, true).unwrap();
    let steps = obey_all(&mut desk);
    assert!(starts(&steps) && pair(&desk).is_none(), "{steps:?}");
}

/// b1 has booted the domain and given it autostart, but has died before its next report.
#[test]
fn the_word_for_one_host_does_not_cover_a_second_one_that_has_died_in_the_restart() {
    let (mut desk, a1) = site(true);
    desk.handle(Event::Disconnected(a1));
    recover(&mut desk, true).unwrap();
    desk.ask(|fleet, now, out| fleet.trust_off(&"a1".into(), now, out));
    desk.pass(COPY_SEEN);
    assert!(matches!(obey(&mut desk, "b1", Done), RecoveryStep::Start { .. }));
    let b1 = desk.agent("b1");
    desk.handle(Event::Disconnected(b1));
    join(&mut desk, "c1", vec![]);
    desk.ask(|fleet, now, out| fleet.recover(&"b1".into(), vec![], true, now, out)).unwrap();
    desk.pass(61 * SECOND);
    recover_domain(&mut desk);
    let steps = obey_all(&mut desk);
    assert!(!starts(&steps), "nobody has said that b1 stays off: {steps:?}");
}
