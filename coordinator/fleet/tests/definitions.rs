//! Who keeps a domain's definition, what counts as left over, and the advice about both.

use crate::common::{Desk, M1, SECOND, domain, ended, shut_off, two_hosts, unmanaged};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationState, Event, Order, Outcome, Phase, Problem, ProblemCode,
    RunState, Said, Strangers, VmReport,
};

const UUID: &str = "1";

fn own(state: RunState) -> Vec<VmReport> {
    vec![domain("web", UUID, state)]
}

fn marked(state: RunState) -> Vec<VmReport> {
    vec![VmReport { migration: Some(M1), ..domain("web", UUID, state) }]
}

fn started() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = two_hosts(own(RunState::Running));
    desk.evacuate("a", "b");
    desk.say(b, Said::TargetReady(M1));
    desk.report(a, marked(RunState::Running));
    desk.report(b, marked(RunState::Loaded));
    (desk, a, b)
}

/// The source has stopped after the commit.
fn stopped() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = started();
    desk.request_commit(a, M1);
    desk.say(a, Said::SourceStopped(M1));
    desk.told();
    (desk, a, b)
}

/// The domain runs on its target.
fn arrived() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = stopped();
    desk.say(b, Said::TargetRunning(M1));
    desk.report(b, own(RunState::Running));
    (desk, a, b)
}

fn releases(desk: &mut Desk) -> bool {
    desk.move_orders()
        .iter()
        .any(|order| matches!(order, Order::ReleaseSource { resume: false, .. }))
}

fn problems(desk: &Desk) -> Vec<Problem> {
    desk.fleet.problems("0.1.0")
}

/// libvirt ends the QEMU before it removes the definition, and the agent's report of that may come
/// last.
#[test]
fn an_evacuation_waits_for_a_definition_that_is_being_removed() {
    let (mut desk, a, _) = arrived();
    desk.say(a, Said::Strangers(shut_off("web", UUID)));
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    desk.report(a, vec![]);
    assert_eq!(
        (desk.phase(1), desk.state(EvacuationId(1))),
        (Phase::Done, EvacuationState::Running)
    );
    assert_eq!(problems(&desk), []);
    desk.say(a, Said::Strangers(Strangers::default()));
    desk.report(a, vec![]);
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Done);
}

#[test]
fn a_libvirt_that_is_slow_to_remove_a_domain_is_waited_for() {
    let (mut desk, a, _) = arrived();
    for _ in 0..6 {
        desk.report(a, marked(RunState::Dead));
        desk.pass(8 * SECOND);
    }
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    desk.report(a, vec![]);
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Done);
}

/// The session's last message comes whether the release has succeeded or not.
#[test]
fn a_release_that_fails_leaves_the_host_not_empty() {
    let (mut desk, a, _) = arrived();
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    for _ in 0..3 {
        assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Running);
        desk.report(a, marked(RunState::Dead));
        assert!(releases(&mut desk));
        desk.pass(8 * SECOND);
    }
    desk.pass(8 * SECOND);
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Incomplete);
    assert!(problems(&desk)[0].fix.starts_with("do not start it on a1"));
}

#[test]
fn a_definition_that_is_left_is_a_problem() {
    let (mut desk, a, b) = arrived();
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    desk.say(a, Said::Strangers(shut_off("web", UUID)));
    desk.report(a, vec![]);
    desk.pass(60 * SECOND);
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Incomplete);
    let [left] = &problems(&desk)[..] else { panic!("{:?}", problems(&desk)) };
    assert_eq!((left.kind, left.host.as_str()), (ProblemCode::Leftover, "a1"));
    assert!(left.fix.contains("on a1: virsh undefine --keep-nvram web"), "{}", left.fix);
    let checked = desk.fleet.strangers_on(&["a".to_owned()]);
    assert_eq!(checked[0].fix, left.fix, "`check` does not advise to start it");
    // Nobody knows what the owner has.
    desk.handle(Event::Disconnected(b));
    let fix = &desk.fleet.strangers_on(&["a".to_owned()])[0].fix;
    assert!(fix.starts_with("keep it") && !fix.contains("undefine"), "{fix}");
}

#[test]
fn so_is_one_of_a_domain_that_no_agent_manages() {
    let (mut desk, a, b) = two_hosts(vec![]);
    desk.say(a, Said::Strangers(shut_off("web", UUID)));
    desk.say(b, Said::Strangers(unmanaged("web", "2")));
    assert_eq!(problems(&desk), []);
    desk.say(b, Said::Strangers(unmanaged("web", UUID)));
    assert_eq!(problems(&desk)[0].cause, "its definition is left here, and the domain runs on b1");
}

#[test]
fn the_source_of_a_lost_domain_is_released_once_it_runs_on_its_target() {
    let (mut desk, a, _) = stopped();
    let b = desk.connect("b1", "b", "boot-b2", marked(RunState::Dead));
    // Its agent lets go of a domain that is shut off, and so does the coordinator.
    desk.report(b, vec![VmReport { destroyed: true, ..domain("web", UUID, RunState::Dead) }]);
    desk.report(b, vec![]);
    desk.told();
    desk.report(a, marked(RunState::Dead));
    assert_eq!(desk.move_orders(), [], "neither removed, nor given its autostart back");
    assert!(problems(&desk)[0].fix.contains("start it on b1"), "{:?}", problems(&desk));
    desk.report(b, own(RunState::Running));
    desk.report(a, marked(RunState::Dead));
    assert!(releases(&mut desk));
}

/// The source lists the mark of its migration until it has taken the order to drop that.
#[test]
fn a_domain_that_has_never_left_its_source_is_not_to_be_started_on_its_target() {
    for outcome in [Outcome::VmLost, Outcome::RolledBack] {
        let (mut desk, a, b) = started();
        desk.fleet.cancel_evacuation(EvacuationId(1), desk.now, &mut Vec::new()).expect("known");
        desk.say(a, Said::Ended(M1, ended(outcome)));
        desk.report(b, vec![]);
        desk.report(a, marked(RunState::Dead));
        desk.fleet.forget_vm(&"web".into(), desk.now, &mut Vec::new()).expect("it is dead");
        let [left] = &problems(&desk)[..] else { panic!("{:?}", problems(&desk)) };
        assert_eq!((left.kind, left.host.as_str()), (ProblemCode::Leftover, "a1"));
        assert!(!left.fix.contains("b1"), "{outcome:?}: {}", left.fix);
        assert!(left.fix.contains("where it ran last"), "{outcome:?}: {}", left.fix);
    }
}

#[test]
fn the_last_definition_stays_if_the_target_is_lost_for_good() {
    let (mut desk, a, b) = arrived();
    desk.handle(Event::Disconnected(a));
    desk.handle(Event::Disconnected(b));
    desk.fleet.declare_dead(&"b1".into(), None, desk.now, &mut Vec::new()).expect("it is silent");
    desk.told();
    for state in [RunState::Dead, RunState::MovedOut] {
        desk.connect("a1", "a", "boot-a", marked(state));
        assert_eq!(desk.move_orders(), [], "{state}");
    }
}

#[test]
fn old_memory_is_not_resumed_after_the_copy_on_the_source_has_ended_again() {
    let (mut desk, _, b) = stopped();
    let a = desk.greet("a1", "a", "boot-a2", marked(RunState::Dead));
    desk.say(a, Said::Strangers(unmanaged("web", UUID)));
    desk.report(a, marked(RunState::Dead));
    desk.say(a, Said::Strangers(shut_off("web", UUID)));
    desk.report(a, marked(RunState::Dead));
    desk.report(b, marked(RunState::Loaded));
    assert_eq!((desk.move_orders(), desk.phase(1)), (vec![], Phase::OwnerUnknown));
    let fix = &problems(&desk)[0].fix;
    assert!(
        fix.ends_with("on b1: rackferry-agent vm destroy --force web --unless-running"),
        "{fix}"
    );
}

#[test]
fn a_target_is_resumed_once_its_source_has_reported_that_nothing_runs_there() {
    let (mut desk, ..) = stopped();
    let a = desk.greet("a1", "a", "boot-a2", marked(RunState::Dead));
    assert_eq!(desk.move_orders(), []);
    desk.say(a, Said::Strangers(shut_off("web", UUID)));
    desk.report(a, marked(RunState::Dead));
    assert!(matches!(desk.move_orders()[..], [Order::ResumeTarget(..)]));
}

/// Its agent cannot tell the process of a domain whose libvirt is down.
#[test]
fn the_stopped_source_itself_is_no_second_copy() {
    let (mut desk, ..) = stopped();
    let a = desk.greet("a1", "a", "boot-a2", marked(RunState::Unknown));
    desk.say(a, Said::Strangers(unmanaged("web", UUID)));
    desk.report(a, marked(RunState::Unknown));
    assert!(matches!(desk.move_orders()[..], [Order::ResumeTarget(..)]));
}

#[test]
fn a_dead_domain_is_not_started_beside_a_copy() {
    let (mut desk, a, _) = stopped();
    desk.connect("b1", "b", "boot-b2", marked(RunState::Dead));
    desk.say(a, Said::Strangers(unmanaged("web", UUID)));
    desk.report(a, marked(RunState::Dead));
    desk.told();
    let b = desk.connect("b1", "b", "boot-b2", marked(RunState::Dead));
    assert_eq!(desk.move_orders(), []);
    desk.report(b, own(RunState::Dead));
    for problem in problems(&desk) {
        assert!(!problem.fix.contains("virsh start"), "{problem:?}");
    }
}

/// The agents of a desk give the version of the releases up to 0.5.
#[test]
fn a_stopped_source_stays_paused_if_an_old_agent_has_left_its_target_unbarred() {
    for (boot, goes_on) in [("boot-b", true), ("boot-b2", false)] {
        let (mut desk, ..) = stopped();
        let unrun = VmReport { may_have_run: false, ..marked(RunState::Dead).remove(0) };
        desk.connect("b1", "b", boot, vec![unrun]);
        let resumes = |order: &Order| matches!(order, Order::ReleaseSource { resume: true, .. });
        assert_eq!(desk.move_orders().iter().any(resumes), goes_on, "{boot}");
        assert!(goes_on || problems(&desk).iter().any(|it| it.vm.is_some()));
    }
}

#[test]
fn a_source_that_was_resumed_by_hand_is_unmarked() {
    let (mut desk, a, b) = started();
    desk.fleet.cancel_evacuation(EvacuationId(1), desk.now, &mut Vec::new()).expect("known");
    desk.say(a, Said::Ended(M1, ended(Outcome::Stopped)));
    desk.report(b, vec![]);
    desk.told();
    desk.report(a, marked(RunState::Running));
    assert_eq!(desk.move_orders(), [], "the list may be older than the end");
    desk.pass(10 * SECOND);
    desk.report(a, marked(RunState::Running));
    assert!(matches!(desk.move_orders()[..], [Order::KeepDead(M1, _)]));
}

#[test]
fn a_change_without_a_new_resource_is_registered() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "boot-a", own(RunState::Running));
    let with = |spec: &str| {
        vec![VmReport { spec_toml: spec.into(), ..domain("web", UUID, RunState::Running) }]
    };
    let registered = |desk: &Desk| desk.fleet.vm_specs(&"web".into()).expect("known").registered;
    let larger = "name = 'web'\nmemory = '200MiB'\nlibvirt = true\n";
    desk.report(a, with(larger));
    assert_eq!((registered(&desk), problems(&desk)), (Some(larger.into()), vec![]));
    desk.report(a, with(&format!("{larger}[[disk]]\npath = '/etc/shadow'\n")));
    assert_eq!(registered(&desk), Some(larger.into()));
    assert_eq!(problems(&desk)[0].kind, ProblemCode::VmSpecChanged);
}

#[test]
fn the_last_definition_is_managed_again_once_it_is_started() {
    let (mut desk, a, b) = arrived();
    desk.handle(Event::Disconnected(a));
    desk.handle(Event::Disconnected(b));
    desk.fleet.declare_dead(&"b1".into(), None, desk.now, &mut Vec::new()).expect("it is silent");
    let a = desk.connect("a1", "a", "boot-a", marked(RunState::Dead));
    desk.told();
    desk.say(a, Said::Strangers(unmanaged("web", UUID)));
    desk.report(a, marked(RunState::Dead));
    assert!(matches!(desk.move_orders()[..], [Order::KeepDead(M1, _)]));
    desk.report(a, own(RunState::Running));
    assert_eq!(desk.vm("web").owner.as_str(), "a1");
}

/// The domain was shut down on its source while its target was away.
#[test]
fn a_target_gives_up_its_definition_though_the_domain_is_off_record() {
    for may_have_run in [false, true] {
        let (mut desk, a, b) = started();
        desk.handle(Event::Disconnected(b));
        desk.fleet.cancel_evacuation(EvacuationId(1), desk.now, &mut Vec::new()).expect("known");
        desk.say(a, Said::Ended(M1, ended(Outcome::RolledBack)));
        desk.report(a, vec![]);
        desk.told();
        let left = VmReport { may_have_run, ..marked(RunState::Dead).remove(0) };
        desk.connect("b1", "b", "boot-b2", vec![left]);
        assert!(matches!(desk.move_orders()[..], [Order::DiscardTarget(M1, _)]), "{may_have_run}");
    }
}

#[test]
fn advice_has_the_uuid_of_a_domain_whose_name_is_made_up() {
    let uuid = "c0ffee00-0000-0000-0000-000000000001";
    // The names that Nova gives end in eight digits too.
    for (name, is_made_up) in [("Windows-11-B-ro-c0ffee01", true), ("instance-0000001a", false)] {
        let mut desk = Desk::new();
        let a = desk.connect("a1", "a", "boot-a", vec![domain(name, uuid, RunState::Running)]);
        desk.report(a, vec![domain(name, uuid, RunState::Dead)]);
        assert_eq!(problems(&desk)[0].fix.contains(uuid), is_made_up, "{:?}", problems(&desk));
    }
}

/// It was paused when its target's agent was restarted, so that agent did not take it for one that
/// has arrived.
#[test]
fn a_target_that_still_counts_as_arriving_is_told_that_it_owns_the_domain() {
    let (mut desk, a, b) = arrived();
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    desk.report(a, vec![]);
    desk.pass(10 * SECOND);
    desk.told();
    desk.report(b, marked(RunState::Paused));
    assert_eq!(desk.move_orders(), []);
    desk.report(b, marked(RunState::Running));
    assert!(matches!(desk.move_orders()[..], [Order::ResumeTarget(M1, _)]));
}
