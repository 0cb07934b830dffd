//! VMs that run on the wrong host: problems, advice, and the new owner.

use crate::common::{Desk, moving, vm};
use rackferry_fleet::{
    Connection, Event, Hello, MigrationId, Moment, Order, ProblemCode, RunState, Said, VmReport,
};

fn runs(name: &str) -> Vec<VmReport> {
    vec![vm(name, RunState::Running)]
}

fn urgent(desk: &Desk) -> Vec<&str> {
    let notices = desk.notices.iter().filter(|notice| notice.urgent);
    notices.map(|notice| notice.text.as_str()).collect()
}

/// The hosts with a copy astray, and the advice for the first.
fn strays(desk: &Desk) -> (Vec<String>, String) {
    let found = desk.fleet.problems("0.1.0").into_iter();
    let found: Vec<_> = found.filter(|one| one.kind == ProblemCode::Astray).collect();
    let fix = found.first().map(|one| one.fix.clone()).unwrap_or_default();
    (found.into_iter().map(|one| one.host.to_string()).collect(), fix)
}

#[test]
fn a_stray_is_reported_once_and_of_its_own_host() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("x"));
    let b = desk.connect("b1", "b", "b1", vec![]);
    let c = desk.connect("c1", "c", "c1", vec![]);
    desk.report(b, runs("x"));
    for _ in 0..3 {
        desk.report(c, vec![]);
        desk.report(a, runs("x"));
        desk.report(b, runs("x"));
    }
    let notices = urgent(&desk);
    assert!(matches!(notices[..], [one] if one.contains("VM x runs on b1")), "{notices:?}");
    // Each host that has one counts.
    desk.report(c, runs("x"));
    assert_eq!(strays(&desk).0, ["b1", "c1"]);
    desk.report(b, vec![]);
    assert_eq!(strays(&desk).0, ["c1"]);
}

#[test]
fn the_advice_to_remove_a_dead_copy_has_force_exactly_if_its_agent_demands_that() {
    for (dead, end) in [
        (vm("db", RunState::Dead), "vm destroy db --unless-running"),
        (moving("db", RunState::Dead, 7), "vm destroy db --force --unless-running"),
    ] {
        for (elsewhere, count) in [(runs("db"), 2), (vec![], 1)] {
            let mut desk = Desk::new();
            let a = desk.connect("a1", "a", "a1", runs("db"));
            desk.connect("e1", "e", "e1", elsewhere);
            desk.report(a, vec![dead.clone()]);
            let mut problems = desk.fleet.problems("0.1.0");
            problems.retain(|it| it.fix.contains("vm destroy"));
            assert_eq!(problems.len(), count, "{problems:?}");
            assert!(problems.iter().all(|it| it.fix.ends_with(end)), "{problems:?}");
        }
    }
}

/// An agent lists a VM of another host, and waits for that to die.
#[test]
fn a_stray_does_not_inherit_when_the_owners_copy_dies() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("db"));
    let e = desk.connect("e1", "e", "e1", runs("db"));
    desk.report(a, vec![vm("db", RunState::Dead)]);
    desk.report(e, runs("db"));
    assert_eq!(desk.vm("db").owner.as_str(), "a1");
    let (hosts, fix) = strays(&desk);
    assert!(hosts == ["e1"] && fix.contains("on a1: rackferry-agent vm destroy db"), "{fix}");
    // Its user starts it again, where it belongs.
    desk.report(a, runs("db"));
    assert_eq!((desk.vm("db").owner.as_str(), strays(&desk).0), ("a1", vec!["e1".to_owned()]));
    // Or ends it there for good: whatever runs elsewhere is another VM of that name.
    desk.report(a, vec![]);
    desk.report(e, runs("db"));
    assert_eq!(desk.vm("db").owner.as_str(), "e1");
}

/// A person has said that what ran there is gone.
#[test]
fn vms_of_a_dead_host_go_over_to_the_one_host_that_runs_them() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("db"));
    let before = desk.vm("db").generation;
    desk.handle(Event::Disconnected(a));
    let b = desk.connect("b1", "b", "b1", runs("db"));
    assert_eq!(desk.vm("db").owner.as_str(), "a1", "nobody knows yet");
    desk.declare_dead("a1").unwrap();
    let c = desk.connect("c1", "c", "c1", runs("db"));
    desk.report(b, runs("db"));
    assert_eq!(desk.vm("db").owner.as_str(), "a1", "two hosts say so");
    desk.report(c, vec![]);
    desk.report(b, runs("db"));
    assert_eq!(desk.vm("db").owner.as_str(), "b1");
    assert!(desk.vm("db").generation > before && strays(&desk).0.is_empty());
}

fn hello(host: &str, installation: &str) -> Hello {
    Hello { vms: runs("db"), ..crate::gone::hello(host, Some(installation)) }
}

/// The copy under its new name is the only one: nobody is to end it.
#[test]
fn a_renamed_host_keeps_its_vms_by_a_persons_word() {
    let mut desk = Desk::new();
    desk.handle(Event::Connected(Connection(101), hello("old", "one")));
    desk.handle(Event::Disconnected(Connection(101)));
    desk.handle(Event::Connected(Connection(102), hello("new", "one")));
    let (hosts, fix) = strays(&desk);
    assert_eq!(hosts, ["new"]);
    assert!(fix.contains("host declare-dead old") && !fix.contains("destroy"), "{fix}");
    desk.declare_dead("old").unwrap();
    let free = Said::Report { memory_free_bytes: 0, vms: runs("db") };
    desk.say(Connection(102), free);
    assert_eq!(desk.vm("db").owner.as_str(), "new");
}

#[test]
fn the_only_copy_that_is_seen_is_not_to_be_ended_while_its_owner_is_silent() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("db"));
    desk.connect("b1", "b", "b1", runs("db"));
    assert!(strays(&desk).1.contains("vm destroy db"), "both are seen");
    desk.handle(Event::Disconnected(a));
    let fix = strays(&desk).1;
    assert!(fix.contains("do not end it") && !fix.contains("vm destroy"), "{fix}");
}

/// Its operator has started it elsewhere after its source stopped.
#[test]
fn no_vm_is_resumed_beside_another_copy() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("web"));
    let b = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    let id = MigrationId(1);
    desk.say(b, Said::TargetReady(id));
    desk.request_commit(a, id);
    desk.report(b, vec![moving("web", RunState::Loaded, 1)]);
    for state in [RunState::Running, RunState::Unknown] {
        let other = VmReport { may_have_run: true, ..vm("web", state) };
        let c = desk.connect("c1", "c", "c1", vec![other]);
        desk.told();
        desk.say(a, Said::SourceStopped(id));
        assert_eq!(desk.told_of_moves(), [], "{state:?}");
        desk.report(c, vec![]);
    }
    desk.report(b, vec![moving("web", RunState::Loaded, 1)]);
    let told = desk.told_of_moves();
    assert!(matches!(told[..], [(_, Order::ResumeTarget(..))]), "{told:?}");
}

/// Each invented name would be a record in the log.
#[test]
fn a_host_brings_so_many_new_vms_at_a_time() {
    let mut desk = Desk::new();
    let e = desk.connect("e1", "e", "e1", vec![]);
    let known = |desk: &Desk| desk.fleet.vms().len();
    let names = |round: u32| (0..10_000).flat_map(|n| runs(&format!("r{round}-{n}"))).collect();
    desk.report(e, names(0));
    let first = known(&desk);
    assert!((1500..3000).contains(&first), "{first}");
    // VMs that are reported again come to their turn; others have none.
    desk.now = Moment(desk.now.0 + 10 * crate::common::SECOND);
    desk.report(e, names(0));
    assert_eq!(known(&desk), first + 100);
    let before = desk.notices.len();
    desk.report(e, names(1));
    assert_eq!((known(&desk), desk.notices.len()), (0, before + 1), "{:?}", desk.notices.last());
    let told = urgent(&desk);
    assert!(matches!(told[..], [one] if one.contains("e1 lists more than")), "{told:?}");
}

#[test]
fn a_vm_is_started_where_no_other_host_owns_it() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("db"));
    let asks =
        |desk: &mut Desk, host: &str| desk.start(&"db".into(), &host.into()).map(|one| one.advice);
    assert_eq!(asks(&mut desk, "a1"), None);
    assert!(asks(&mut desk, "b1").unwrap().contains("rackferry migrate db --to b1"));
    desk.report(a, vec![vm("db", RunState::Dead)]);
    assert!(asks(&mut desk, "b1").unwrap().contains("a1 is starting it"));
    desk.fleet.give_up_start(&"db".into(), &"a1".into(), desk.now, &mut Vec::new());
    desk.handle(Event::Disconnected(a));
    assert!(asks(&mut desk, "b1").unwrap().contains("declare-dead a1"));
    desk.declare_dead("a1").unwrap();
    assert_eq!(asks(&mut desk, "b1"), None);
}

/// What is left of an earlier copy says nothing about the one that is being started.
#[test]
fn a_dead_copy_does_not_end_the_start_of_its_vm() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", vec![]);
    desk.connect("b1", "b", "b1", vec![]);
    let asks =
        |desk: &mut Desk, host: &str| desk.start(&"db".into(), &host.into()).map(|one| one.host);
    assert_eq!(asks(&mut desk, "a1"), None);
    desk.report(a, vec![vm("db", RunState::Dead)]);
    assert_eq!(asks(&mut desk, "b1"), Some("a1".into()));
}

/// Two operators, or a program that tries the next host because the first one is slow.
#[test]
fn a_vm_is_started_on_one_host_at_a_time() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", vec![]);
    desk.connect("b1", "b", "b1", vec![]);
    let name = "db".into();
    let asks = |desk: &mut Desk, host: &str| {
        let refused = desk.start(&name, &host.into());
        refused.map(|one| one.host.to_string())
    };
    assert_eq!((asks(&mut desk, "a1"), asks(&mut desk, "a1")), (None, None), "it may ask again");
    assert_eq!(asks(&mut desk, "b1").as_deref(), Some("a1"));
    desk.fleet.give_up_start(&name, &"a1".into(), desk.now, &mut Vec::new());
    assert_eq!((asks(&mut desk, "b1"), asks(&mut desk, "a1").as_deref()), (None, Some("b1")));
    desk.pass(61 * crate::common::SECOND);
    assert_eq!(asks(&mut desk, "a1"), None, "b1 has said nothing more");
    // What has been started is on record, and may be ended and started elsewhere at once.
    desk.report(a, runs("db"));
    assert_eq!(asks(&mut desk, "b1").as_deref(), Some("a1"));
    desk.report(a, vec![]);
    assert_eq!(asks(&mut desk, "b1"), None);
}

/// The log began anew, and its QEMU does not answer; or a person has started it beside its owner.
#[test]
fn a_vm_is_not_started_beside_a_copy_that_may_run() {
    let mut desk = Desk::new();
    let hangs = VmReport { may_have_run: true, ..vm("db", RunState::Unknown) };
    let a = desk.connect("a1", "a", "a1", vec![hangs]);
    let b = desk.connect("b1", "b", "b1", vec![]);
    let refused = desk.start(&"db".into(), &"b1".into());
    assert_eq!(refused.map(|one| one.host.to_string()).as_deref(), Some("a1"));
    desk.report(a, runs("db"));
    desk.report(b, runs("db"));
    desk.report(a, vec![vm("db", RunState::Dead)]);
    let refused = desk.start(&"db".into(), &"a1".into());
    assert_eq!(refused.map(|one| one.host.to_string()).as_deref(), Some("b1"));
}

#[test]
fn a_vm_that_its_owner_reports_dead_starts_on_one_other_host_and_keeps_its_spec() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("db"));
    let b = desk.connect("b1", "b", "b1", vec![]);
    let name = "db".into();
    let asks = |desk: &mut Desk, host: &str| desk.start(&name, &host.into()).is_none();
    let spec = desk.fleet.vm_specs(&name).unwrap().registered;
    desk.report(a, vec![vm("db", RunState::Dead)]);
    let c = desk.connect("c1", "c", "c1", vec![vm("db", RunState::MovedOut)]);
    assert!(!asks(&mut desk, "b1"), "a stopped copy could go on");
    desk.report(c, vec![]);
    assert_eq!(["b1", "a1", "c1"].map(|host| asks(&mut desk, host)), [true, false, false]);
    desk.report(b, vec![VmReport { spec_toml: "other".into(), ..vm("db", RunState::Running) }]);
    assert_eq!(desk.vm("db").owner.as_str(), "b1");
    assert!(desk.told().contains(&(a, Order::ForgetVm(name.clone()))));
    assert!(!asks(&mut desk, "a1") && strays(&desk).0.is_empty());
    assert_eq!(desk.fleet.vm_specs(&name).unwrap().registered, spec);
}

/// db has died on a1, and b1 was let start it.
fn let_start_elsewhere() -> (Desk, Connection, Connection) {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "a1", runs("db"));
    let b = desk.connect("b1", "b", "b1", vec![]);
    desk.report(a, vec![vm("db", RunState::Dead)]);
    assert_eq!(desk.start(&"db".into(), &"b1".into()), None);
    (desk, a, b)
}

#[test]
fn a_start_elsewhere_counts_although_the_owner_was_away_meanwhile() {
    let (mut desk, a, b) = let_start_elsewhere();
    desk.handle(Event::Disconnected(a));
    desk.report(b, runs("db"));
    desk.connect("a1", "a", "a1 again", vec![vm("db", RunState::Dead)]);
    desk.report(b, runs("db"));
    desk.handle(Event::Disconnected(b));
    let refused = desk.start(&"db".into(), &"a1".into());
    assert!(refused.is_some(), "a second copy");
    assert_eq!(desk.vm("db").owner.as_str(), "b1");
}

#[test]
fn a_former_owner_that_missed_the_order_to_forget_gets_it_again() {
    let (mut desk, _, b) = let_start_elsewhere();
    desk.report(b, runs("db"));
    desk.restart();
    let a = desk.connect("a1", "a", "a1", vec![vm("db", RunState::Dead)]);
    assert!(desk.told().contains(&(a, Order::ForgetVm("db".into()))));
}

#[test]
fn a_start_elsewhere_outlives_the_leader_and_the_silence_of_its_host() {
    let (mut desk, ..) = let_start_elsewhere();
    desk.restart();
    desk.connect("a1", "a", "a1", vec![vm("db", RunState::Dead)]);
    desk.pass(61 * crate::common::SECOND);
    let refused = desk.start(&"db".into(), &"a1".into()).unwrap();
    assert!(refused.advice.contains("declare-dead b1"), "{refused:?}");
    desk.connect("b1", "b", "b1", runs("db"));
    assert_eq!(desk.vm("db").owner.as_str(), "b1");
}
