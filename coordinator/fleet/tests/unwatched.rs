//! Restarts of domains whose host has outlived its agent.

use rackferry_fleet::{
    Connection, Event, Fleet, Limits,
    RecoveryAnswer::{Done, Locked, Refused, Saved, Unknown},
    RecoveryLimits, RecoveryStep,
    RunState::{MovedOut, Running},
    Said, SavedDefinition, VmName,
};
use rackferry_model::protection::RestartState;

use crate::common::{Desk, SECOND, domain, unmanaged};
use crate::protection::join;
use crate::recovery::{COPY_SEEN, POLICY, answer, obey, recover, recover_domain, state, task};

/// a1 has the domain `db`, and no agent. That `has_ended` first, or has just fallen silent.
pub fn without_agent(has_ended: bool) -> Desk {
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
    let cases: [(&str, Act, Act, bool); 8] = [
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
            |desk, _| {
                desk.cordon("c1", true);
                desk.pass(2 * COPY_SEEN);
            },
            true,
        ),
        (
            "it is silent, and its operator vouches for it",
            |desk, c1| desk.handle(Event::Disconnected(c1)),
            |desk, _| {
                desk.vouch_for("c1");
                desk.pass(2 * COPY_SEEN);
            },
            false,
        ),
        (
            "it is dead too",
            |desk, c1| desk.handle(Event::Disconnected(c1)),
            |desk, _| {
                let host = "c1".into();
                desk.ask(|fleet, now, out| fleet.recover(&host, vec![], true, now, out)).unwrap();
                desk.pass(COPY_SEEN);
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

/// The host that the next order to start a domain on `host` names.
pub fn unheard_of(desk: &mut Desk, host: &str) -> Option<String> {
    let step = obey(desk, host, Done);
    let RecoveryStep::Start { unheard, .. } = step else { panic!("{step:?}") };
    unheard.map(|host| host.to_string())
}

pub fn recover_to(desk: &mut Desk, dead: &str, places: &[&str]) {
    let places = places.iter().map(|it| (*it).to_owned()).collect();
    desk.ask(|fleet, now, out| fleet.recover(&dead.into(), places, true, now, out)).unwrap();
}

/// Each of these hosts has a domain, and falls silent together with the `spare` ones.
pub fn silent_together(hosts: &[&str], spare: &[&str], is_unlocked: bool) -> Desk {
    let recovery = RecoveryLimits { max_hosts: 2, ..POLICY };
    let mut desk = Desk::with(Limits { recovery, ..Limits::default() });
    join(&mut desk, "b1", vec![]);
    let mut all = Vec::from_iter(spare.iter().map(|host| join(&mut desk, host, vec![])));
    for host in hosts {
        all.push(join(&mut desk, host, vec![domain(host, host, Running)]));
        let asked = desk.ask(Fleet::recovery_tasks).pop().unwrap();
        let saved = SavedDefinition { packed: "disks".into(), is_unlocked, ..Default::default() };
        answer(&mut desk, &asked, Saved([(VmName::new(*host), saved)].into()));
    }
    all.into_iter().for_each(|it| desk.handle(Event::Disconnected(it)));
    desk.pass(100 * SECOND);
    desk
}

fn fences(desk: &mut Desk) -> usize {
    let tasks = desk.ask(Fleet::recovery_tasks);
    tasks.iter().filter(|it| matches!(it.step, RecoveryStep::Fence(_))).count()
}

/// a1 may only be cut off.
#[test]
fn the_policy_powers_no_host_off_for_a_restart_that_a_silent_spare_holds_back() {
    assert_eq!(fences(&mut silent_together(&["a1"], &["c1"], false)), 1, "a lock works");
    assert_eq!(fences(&mut silent_together(&["a1", "a2"], &[], true)), 2, "both are recovered");
    let mut desk = silent_together(&["a1"], &["c1"], true);
    assert_eq!(fences(&mut desk), 0);
    let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
    assert!(advice.contains("restarted only when c1 answers"), "{advice}");
    desk.cordon("c1", true);
    assert_eq!(fences(&mut desk), 0);
    desk.vouch_for("c1");
    assert_eq!(fences(&mut desk), 1);
}

#[test]
fn an_agent_that_has_said_only_hello_is_unheard() {
    let mut desk = without_agent(false);
    desk.greet("c1", "c", "c1", vec![]);
    desk.pass(SECOND);
    recover_to(&mut desk, "a1", &["b1"]);
    desk.pass(COPY_SEEN);
    assert_eq!(unheard_of(&mut desk, "b1").as_deref(), Some("c1"));
}

#[test]
fn hosts_are_asked_again_after_the_death_of_a_host_that_may_have_booted_the_domain() {
    let mut desk = without_agent(false);
    let b1 = join(&mut desk, "b1", vec![]);
    join(&mut desk, "c1", vec![]);
    join(&mut desk, "d1", vec![]);
    recover_to(&mut desk, "a1", &["b1", "c1"]);
    desk.pass(COPY_SEEN);
    obey(&mut desk, "b1", Unknown("silent".into()));
    desk.handle(Event::Disconnected(b1));
    desk.pass(60 * SECOND);
    // b1 has booted it, and `virsh migrate` has just moved it to d1.
    recover_to(&mut desk, "b1", &[]);
    let tasks = desk.ask(Fleet::recovery_tasks);
    let boots =
        tasks.iter().find(|it| matches!(it.step, RecoveryStep::Start { unheard: None, .. }));
    assert_eq!(boots, None);
}

#[test]
fn a_host_that_is_vouched_for_gets_time_to_find_a_new_leader() {
    let mut desk = without_agent(false);
    let c1 = join(&mut desk, "c1", vec![]);
    recover_to(&mut desk, "a1", &["b1"]);
    desk.say(c1, Said::Strangers(unmanaged("db", "u1")));
    desk.restart();
    desk.vouch_for("c1");
    join(&mut desk, "b1", vec![]);
    desk.pass(COPY_SEEN);
    let boots =
        task(&mut desk).filter(|it| matches!(it.step, RecoveryStep::Start { unheard: None, .. }));
    assert_eq!(boots, None);
}

#[test]
fn a_domain_that_runs_under_another_name_is_not_restarted() {
    for is_managed in [true, false] {
        let mut desk = without_agent(false);
        let c1 = join(&mut desk, "c1", vec![]);
        match is_managed {
            true => desk.report(c1, vec![domain("db2", "u1", Running)]),
            false => desk.say(c1, Said::Strangers(unmanaged("db2", "u1"))),
        }
        recover_domain(&mut desk);
        assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Failed));
        let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
        assert!(advice.contains("do not start it: it runs on c1 under the name db2"), "{advice}");
    }
}

#[test]
fn doctor_advises_no_start_by_hand_while_a_restart_waits() {
    let mut desk = without_agent(false);
    recover_domain(&mut desk);
    let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
    assert!(advice.contains("being restarted") && !advice.contains("virsh start"), "{advice}");
    obey(&mut desk, "b1", Locked("it may run elsewhere".into()));
    let advice: String = desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix).collect();
    assert!(advice.contains("it may run elsewhere") && !advice.contains("virsh start"), "{advice}");
}

#[test]
fn a_restart_is_told_of_a_copy_that_has_moved_out() {
    for (copies, expected) in [(vec![], 0), (vec![domain("db", "u1", MovedOut)], 1)] {
        let mut desk = without_agent(false);
        join(&mut desk, "c1", copies);
        recover_to(&mut desk, "a1", &["b1"]);
        desk.pass(COPY_SEEN);
        let step = obey(&mut desk, "b1", Done);
        let RecoveryStep::Start { stopped_copies, .. } = step else { panic!("{step:?}") };
        assert_eq!(stopped_copies, expected);
    }
}
