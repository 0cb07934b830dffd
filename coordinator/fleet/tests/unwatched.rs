//! Restarts of domains whose host has outlived its agent.

use rackferry_fleet::{
    Event, Limits,
    RecoveryAnswer::{Done, Refused},
    RecoveryStep,
    RunState::Running,
};
use rackferry_model::protection::RestartState;

use crate::common::{Desk, SECOND, domain};
use crate::protection::join;
use crate::recovery::{POLICY, obey, recover, state, task};

/// a1 has the domain `db`, and no agent. `end` says whether that was stopped, unless it just fell silent.
fn without_agent(end: Option<bool>) -> Desk {
    let mut desk = Desk::with(Limits { recovery: POLICY, ..Limits::default() });
    let a1 = join(&mut desk, "a1", vec![domain("db", "u1", Running)]);
    join(&mut desk, "b1", vec![]);
    assert_eq!(task(&mut desk), None);
    if let Some(was_stopped) = end {
        desk.ask(|fleet, now, out| fleet.agent_ended(a1, was_stopped, now, out));
    }
    desk.handle(Event::Disconnected(a1));
    desk
}

/// Recovers a1 by hand. Gives whether the order says for certain that a1 has outlived its agent.
fn is_unwatched(desk: &mut Desk) -> Option<bool> {
    recover(desk, true).unwrap();
    let step = obey(desk, "b1", Refused("outdated".into()));
    let RecoveryStep::Start { unwatched, .. } = step else { panic!("{step:?}") };
    assert_eq!((task(desk), state(desk)), (None, RestartState::Failed));
    unwatched.map(|it| it.is_certain)
}

#[test]
fn a_restart_is_told_if_the_host_has_outlived_its_agent() {
    for (case, end, seconds, expected) in [
        ("a power cut", None, 40, None),
        ("a stopped agent", Some(true), 1, Some(true)),
        ("a crash of its agent", Some(false), 40, Some(false)),
    ] {
        let mut desk = without_agent(end);
        desk.pass(seconds * SECOND);
        assert_eq!(is_unwatched(&mut desk), expected, "{case}");
        desk.restart();
        join(&mut desk, "b1", vec![]);
        desk.pass(40 * SECOND);
        assert_eq!(is_unwatched(&mut desk), expected, "{case}, under the next leader");
        desk.ask(|fleet, now, out| fleet.trust_saved(&"a1".into(), now, out));
        assert_eq!(is_unwatched(&mut desk), None, "{case}, by an operator's word");
    }
}

#[test]
fn a_host_whose_agent_has_ended_is_fenced_only_by_hand_until_that_has_returned() {
    for was_stopped in [true, false] {
        let mut desk = without_agent(Some(was_stopped));
        desk.pass(100 * SECOND);
        assert_eq!(task(&mut desk), None, "stopped: {was_stopped}");
        let a1 = join(&mut desk, "a1", vec![domain("db", "u1", Running)]);
        assert_eq!(task(&mut desk), None);
        desk.handle(Event::Disconnected(a1));
        desk.pass(100 * SECOND);
        assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Fence(_)));
    }
}

#[test]
fn a_host_without_power_is_recovered_without_an_operator() {
    let mut desk = without_agent(None);
    desk.pass(100 * SECOND);
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Fence(_)));
    assert!(matches!(obey(&mut desk, "b1", Done), RecoveryStep::Start { unwatched: None, .. }));
}

#[test]
fn doctor_says_why_a_host_is_not_recovered() {
    for (end, is_said) in [(None, false), (Some(false), true)] {
        let mut desk = without_agent(end);
        desk.pass(40 * SECOND);
        let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
        assert!(advice.contains("rackferry recover a1"), "{advice}");
        assert_eq!(advice.contains("not recovered automatically"), is_said, "{advice}");
    }
}

#[test]
fn an_operators_word_expires_if_the_fence_fails() {
    let mut desk = without_agent(Some(true));
    desk.pass(SECOND);
    recover(&mut desk, false).unwrap();
    desk.ask(|fleet, now, out| fleet.trust_saved(&"a1".into(), now, out));
    obey(&mut desk, "a1", Refused("no route".into()));
    assert_eq!(is_unwatched(&mut desk), Some(true));
}
