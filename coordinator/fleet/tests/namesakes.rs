//! Domains of one name with different UUIDs are no copies of each other.

use crate::common::{Desk, domain, request, unmanaged};
use rackferry_fleet::{Connection, Event, Phase, ProblemCode, RunState, Said, Strangers, VmReport};

fn second() -> VmReport {
    let spec_toml = "name = 'web'\nmemory = '1GiB'\nlibvirt = true\n".into();
    VmReport { spec_toml, ..domain("web", "2", RunState::Running) }
}

/// The first is on record, on a1.
fn site(on_a2: Vec<VmReport>) -> (Desk, [Connection; 3]) {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![domain("web", "1", RunState::Running)]);
    let a2 = desk.connect("a2", "a", "boot-a2", on_a2);
    let b1 = desk.connect("b1", "b", "boot-b1", vec![]);
    (desk, [a1, a2, b1])
}

#[test]
fn both_are_named_with_the_advice_to_rename_one() {
    let (desk, _) = site(vec![second()]);
    let problems = desk.fleet.problems("0.1.0");
    let [problem] = &problems[..] else { panic!("{problems:?}") };
    assert_eq!((problem.kind, problem.host.as_str()), (ProblemCode::NameShared, "a2"));
    assert!(problem.cause.ends_with("on a1") && problem.fix.contains("virsh domrename web"));
    let first = desk.fleet.candidate(&"web".into()).expect("known");
    assert_eq!((first.obstacle, first.namesakes), (None, vec![("a2".into(), problem.fix.clone())]));
    assert_eq!(desk.fleet.strangers_on(&["a".to_owned()])[0].fix, problem.fix);
}

#[test]
fn the_one_on_record_moves_and_the_other_remains() {
    let (mut desk, [a1, _, b1]) = site(vec![second()]);
    let plan = desk.fleet.plan_evacuation(&request("a", "b")).expect("one can move");
    let left = desk.fleet.left_by(&request("a", "b"), &plan).vms;
    assert_eq!(left.iter().map(|one| one.host.clone()).collect::<Vec<_>>(), [Some("a2".into())]);
    desk.evacuate("a", "b");
    desk.complete(a1, b1, 1);
    desk.report(a1, vec![]);
    assert_eq!((desk.phase(1), desk.vm("web").owner.as_str()), (Phase::Done, "b1"));
}

#[test]
fn a_namesake_does_not_inherit_the_record_of_a_dead_host() {
    let (mut desk, [a1, a2, _]) = site(vec![second()]);
    let specs = desk.fleet.vm_specs(&"web".into()).expect("known");
    desk.handle(Event::Disconnected(a1));
    desk.declare_dead("a1").expect("it is silent");
    desk.restart();
    desk.handle(Event::Disconnected(a2));
    let a2 = desk.connect("a2", "a", "boot-a2", vec![second()]);
    let now = desk.fleet.vm_specs(&"web".into()).expect("known");
    assert_eq!((now.host, now.registered), (specs.host, specs.registered));
    desk.fleet.forget_vm(&"web".into(), desk.now, &mut Vec::new()).expect("no copy runs");
    desk.report(a2, vec![second()]);
    assert_eq!(desk.vm("web").owner.as_str(), "a2");
}

/// An earlier agent reports no UUID.
#[test]
fn what_cannot_be_told_apart_is_compared_before_it_is_ended() {
    let (desk, _) = site(vec![VmReport { uuid: None, ..second() }]);
    let problem = &desk.fleet.problems("0.1.0")[0];
    assert_eq!(problem.kind, ProblemCode::Astray);
    assert!(problem.fix.starts_with("first compare virsh domuuid web"), "{}", problem.fix);
}

#[test]
fn only_a_stranger_that_may_be_a_copy_keeps_a_domain_from_moving() {
    let unknown = || Strangers { uuids: [].into(), ..unmanaged("web", "") };
    let contained = Strangers { contained: ["web".to_owned()].into(), ..unknown() };
    for (strangers, is_copy) in [
        (unmanaged("web", "1"), true),
        (unknown(), true),
        (unmanaged("web", "2"), false),
        (contained, false),
    ] {
        let (mut desk, [_, a2, _]) = site(vec![]);
        desk.say(a2, Said::Strangers(strangers.clone()));
        let astray = desk.fleet.problems("0.1.0").iter().any(|one| one.kind == ProblemCode::Astray);
        assert_eq!(
            (astray, desk.migrate("web", "b1").is_err()),
            (is_copy, is_copy),
            "{strangers:?}"
        );
    }
}
