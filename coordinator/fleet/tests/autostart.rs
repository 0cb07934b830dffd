//! Restarts of domains that their host would boot again, onto disks without a lock.

use rackferry_fleet::{
    Connection, Event, Fleet, Limits, ProblemCode,
    RecoveryAnswer::{Done, Refused, Saved},
    RecoveryStep,
    RunState::Running,
    SavedDefinition,
};
use rackferry_model::protection::RestartState;

use crate::common::{Desk, SECOND, domain};
use crate::protection::join;
use crate::recovery::{POLICY, answer, obey, recover, state, task};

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
    recover(&mut desk, true).unwrap();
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
