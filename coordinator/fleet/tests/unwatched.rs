//! Restarts of domains whose host has outlived its agent.

use rackferry_fleet::{
    Connection, Event, Fleet, Limits,
    RecoveryAnswer::{Done, Refused, Saved, Unknown},
    RecoveryStep,
    RunState::Running,
    Said, SavedDefinition, VmName,
};
use rackferry_model::protection::RestartState;

use crate::common::{Desk, SECOND, domain, unmanaged};
use crate::protection::join;
use crate::recovery::{COPY_SEEN, POLICY, answer, obey, recover, recover_domain, state, task};

/// a1 has the domain `db`, and no agent. That `has_ended` first, or has just fallen silent.
fn without_agent(has_ended: bool) -> Desk {
    let mut desk = Desk::with(Limits { recovery: POLICY, ..Limits::default() });
    let a1 = join_a1(&mut desk);
    join(&mut desk, "b1", vec![]);
    assert_eq!(task(&mut desk), None);
    if has_ended {
        desk.ask(|fleet, now, out| fleet.agent_ended(a1, now, out));
    }
    desk.handle(Event::Disconnected(a1));
    desk
}

fn join_a1(desk: &mut Desk) -> Connection {
    join(desk, "a1", vec![domain("db", "u1", Running)])
}

/// Recovers a1 by hand. Gives whether the order forbids a boot by the saved definition.
fn is_unwatched(desk: &mut Desk) -> bool {
    recover_domain(desk);
    let step = obey(desk, "b1", Refused("outdated".into()));
    let RecoveryStep::Start { is_unwatched, .. } = step else { panic!("{step:?}") };
    assert_eq!((task(desk), state(desk)), (None, RestartState::Failed));
    is_unwatched
}

#[test]
fn a_restart_is_told_if_the_host_has_outlived_its_agent() {
    for has_ended in [false, true] {
        let mut desk = without_agent(has_ended);
        desk.pass(SECOND);
        assert_eq!(is_unwatched(&mut desk), has_ended);
        desk.restart();
        join(&mut desk, "b1", vec![]);
        desk.pass(40 * SECOND);
        assert_eq!(is_unwatched(&mut desk), has_ended, "under the next leader");
        desk.ask(|fleet, now, out| fleet.trust_saved(&"a1".into(), now, out));
        assert!(!is_unwatched(&mut desk), "by an operator's word");
    }
}

#[test]
fn an_agent_that_is_back_vouches_only_for_what_it_has_saved_anew() {
    let new =
        || [(VmName::new("db"), SavedDefinition { packed: "new".into(), ..Default::default() })];
    for (case, saved, is_late, expected) in [
        ("it does not answer", Unknown("silent".into()), false, true),
        ("it cannot read the definition", Saved([].into()), false, true),
        ("its answer comes after its next end", Saved(new().into()), true, true),
        ("it has saved the definition", Saved(new().into()), false, false),
    ] {
        let mut desk = without_agent(true);
        let a1 = join_a1(&mut desk);
        let asked = desk.ask(Fleet::recovery_tasks).pop().unwrap();
        if is_late {
            desk.ask(|fleet, now, out| fleet.agent_ended(a1, now, out));
        }
        answer(&mut desk, &asked, saved);
        desk.handle(Event::Disconnected(a1));
        assert_eq!(is_unwatched(&mut desk), expected, "{case}");
    }
}

#[test]
fn a_host_whose_agent_has_ended_is_fenced_only_by_hand_until_that_has_returned() {
    let mut desk = without_agent(true);
    desk.pass(100 * SECOND);
    assert_eq!(task(&mut desk), None);
    let a1 = join_a1(&mut desk);
    assert_eq!(task(&mut desk), None);
    desk.handle(Event::Disconnected(a1));
    desk.pass(100 * SECOND);
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Fence(_)));
}

#[test]
fn a_host_without_power_is_recovered_without_an_operator() {
    let mut desk = without_agent(false);
    desk.pass(100 * SECOND);
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Fence(_)));
    desk.pass(COPY_SEEN);
    assert!(matches!(obey(&mut desk, "b1", Done), RecoveryStep::Start { is_unwatched: false, .. }));
}

#[test]
fn a_domain_that_has_left_its_host_just_before_its_death_is_not_started_again() {
    for is_forced in [true, false] {
        let mut desk = without_agent(false);
        let c1 = join(&mut desk, "c1", vec![]);
        desk.pass(SECOND);
        recover(&mut desk, is_forced).unwrap();
        if !is_forced {
            let fence = task(&mut desk).unwrap();
            desk.pass(2 * COPY_SEEN);
            answer(&mut desk, &fence, Done);
        }
        desk.pass(COPY_SEEN - SECOND);
        assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Waiting), "{is_forced}");
        desk.say(c1, Said::Strangers(unmanaged("db", "u1")));
        desk.pass(SECOND);
        assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Failed), "{is_forced}");
    }
}

#[test]
fn a_restart_is_told_of_a_host_that_has_not_reported_since_the_death() {
    type Act = fn(&mut Desk, Connection);
    fn report(desk: &mut Desk) {
        assert_eq!(task(desk), None);
    }
    let cases: [(&str, Act, Act, bool); 7] = [
        ("it reports", |_, _| {}, |desk, _| report(desk), false),
        ("its agent is slow", |_, _| {}, |desk, _| drop(desk.ask(Fleet::recovery_tasks)), true),
        ("it has reported too early", |desk, _| report(desk), |_, _| {}, true),
        ("it is silent", |desk, c1| desk.handle(Event::Disconnected(c1)), |_, _| {}, true),
        (
            "it falls silent after its report",
            |_, _| {},
            |desk, c1| {
                report(desk);
                desk.handle(Event::Disconnected(c1));
            },
            true,
        ),
        (
            "it is silent and cordoned",
            |desk, c1| desk.handle(Event::Disconnected(c1)),
            |desk, _| desk.cordon("c1", true),
            false,
        ),
        (
            "it is dead too",
            |desk, c1| desk.handle(Event::Disconnected(c1)),
            |desk, _| {
                let host = "c1".into();
                desk.ask(|fleet, now, out| fleet.recover(&host, vec![], true, now, out)).unwrap();
            },
            false,
        ),
    ];
    for (case, early, late, is_unheard) in cases {
        let mut desk = without_agent(false);
        let c1 = join(&mut desk, "c1", vec![]);
        desk.pass(COPY_SEEN);
        let only_b1 = vec!["b1".to_owned()];
        desk.ask(|fleet, now, out| fleet.recover(&"a1".into(), only_b1, true, now, out)).unwrap();
        desk.pass(2 * SECOND);
        early(&mut desk, c1);
        desk.pass(2 * SECOND);
        late(&mut desk, c1);
        desk.pass(SECOND);
        let step = obey(&mut desk, "b1", Done);
        let RecoveryStep::Start { unheard, .. } = step else { panic!("{step:?}") };
        assert_eq!(unheard, is_unheard.then(|| "c1".into()), "{case}");
    }
}

#[test]
fn a_new_leader_waits_for_reports_as_after_a_fence() {
    let mut desk = without_agent(false);
    recover_domain(&mut desk);
    desk.restart();
    join(&mut desk, "b1", vec![]);
    desk.pass(COPY_SEEN - SECOND);
    assert_eq!(task(&mut desk), None);
    desk.pass(SECOND);
    assert!(matches!(obey(&mut desk, "b1", Done), RecoveryStep::Start { unheard: None, .. }));
}

#[test]
fn a_restart_says_which_changes_it_cannot_have() {
    let mut desk = without_agent(false);
    desk.pass(40 * SECOND);
    let b1 = join(&mut desk, "b1", vec![]);
    recover_domain(&mut desk);
    obey(&mut desk, "b1", Done);
    desk.report(b1, vec![domain("db", "u1", Running)]);
    obey(&mut desk, "b1", Done);
    let restart = &desk.fleet.recovery(&"a1".into()).unwrap().restarts[&"db".into()];
    assert_eq!(restart.state, RestartState::Started);
    assert!(restart.reason.contains("when a1 was last heard, over 45 s ago"), "{restart:?}");
}

#[test]
fn doctor_says_why_a_host_is_not_recovered() {
    for has_ended in [false, true] {
        let mut desk = without_agent(has_ended);
        desk.pass(40 * SECOND);
        let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
        assert!(advice.contains("rackferry recover a1"), "{advice}");
        assert_eq!(advice.contains("not recovered automatically"), has_ended, "{advice}");
    }
}

/// Whether `doctor` advises to recover a1 with `--force`. It must ask for a power-off exactly then.
fn advises_force(desk: &Desk) -> bool {
    let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
    let force = advice.contains("--force");
    let expected = match force {
        true => "power it off, then: rackferry recover a1 --force",
        false => "rackferry recover a1 (that powers it off)",
    };
    assert!(advice.contains(expected), "{advice}");
    force
}

#[test]
fn the_recovery_that_doctor_advises_works_and_begins_with_a_power_off() {
    let mut desk = Desk::with(Limits::default());
    let a1 = join_a1(&mut desk);
    join(&mut desk, "b1", vec![]);
    assert_eq!(task(&mut desk), None);
    desk.handle(Event::Disconnected(a1));
    desk.pass(40 * SECOND);
    assert!(advises_force(&desk), "nothing fences");
    assert!(recover(&mut desk, false).is_err());
    recover(&mut desk, true).unwrap();

    let mut desk = without_agent(false);
    desk.pass(40 * SECOND);
    assert!(!advises_force(&desk));
    recover(&mut desk, false).unwrap();
    assert!(matches!(obey(&mut desk, "a1", Refused("no BMC".into())), RecoveryStep::Fence(_)));
    assert!(advises_force(&desk), "the fencing has failed");
}

#[test]
fn doctor_advises_no_boot_by_a_definition_that_a_host_has_refused() {
    let mut desk = without_agent(true);
    assert!(is_unwatched(&mut desk));
    let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
    assert!(advice.contains("which of its disks are current"), "{advice}");
    assert!(!advice.contains("virsh start"), "{advice}");
}

#[test]
fn an_operators_word_expires_if_the_fence_fails() {
    let mut desk = without_agent(true);
    desk.pass(SECOND);
    recover(&mut desk, false).unwrap();
    desk.ask(|fleet, now, out| fleet.trust_saved(&"a1".into(), now, out));
    obey(&mut desk, "a1", Refused("no route".into()));
    assert!(is_unwatched(&mut desk));
}
