//! Who gets scarce memory after a failure, and the reserve for it. Hosts have 1000 MiB.

use rackferry_fleet::{
    Event, Limits, MovePolicy, ProtectRequest,
    RecoveryAnswer::{self, Done, Hung, Locked, Refused, Unknown},
    RecoveryLimits, RecoveryStep, RunState, Said, Topology, VmReport,
};
use rackferry_model::{ProblemCode, protection::RestartState};

use crate::balance::{wanted, wish};
use crate::common::{Desk, MIB, SECOND, request, vm};
use crate::protection::{join, refused};
use crate::recovery::{answer, task};

/// Names and MiB.
type Vms<'a> = &'a [(&'a str, u64)];

fn sized(vms: Vms<'_>) -> Vec<VmReport> {
    let one = |&(name, mib): &(&str, u64)| VmReport {
        memory_bytes: mib * MIB,
        ..vm(name, RunState::Running)
    };
    vms.iter().map(one).collect()
}

/// The VM `vip` has priority.
fn site(reserve_hosts: u32, hosts: &[(&str, Vms<'_>)]) -> Desk {
    let recovery = RecoveryLimits { reserve_hosts, ..Default::default() };
    let mut desk = Desk::with(Limits { recovery, ..Limits::default() });
    for (host, vms) in hosts {
        join(&mut desk, host, sized(vms));
    }
    let first = MovePolicy { vms: ["vip".into()].into(), priority: Some(1), ..Default::default() };
    desk.import("first", Topology { policies: vec![first], ..Default::default() });
    assert_eq!(task(&mut desk), None);
    desk
}

fn lose(desk: &mut Desk, host: &str) {
    desk.handle(Event::Disconnected(desk.agent(host)));
    desk.ask(|fleet, now, out| fleet.recover(&host.into(), vec![], true, now, out)).unwrap();
}

/// Answers the only start that is due.
#[track_caller]
fn start(desk: &mut Desk, name: &str, host: &str, with: RecoveryAnswer) {
    let task = task(desk).expect("a start is due");
    let RecoveryStep::Start { vm, .. } = &task.step else { panic!("{task:?}") };
    assert_eq!((vm.as_str(), task.host.as_str()), (name, host));
    answer(desk, &task, with);
}

fn list(desk: &mut Desk, host: &str, vms: Vms<'_>) {
    let memory_free_bytes = (1000 - vms.iter().map(|(_, mib)| mib).sum::<u64>()) * MIB;
    desk.say(desk.agent(host), Said::Report { memory_free_bytes, vms: sized(vms) });
}

fn state(desk: &Desk, vm: &str) -> RestartState {
    desk.fleet.recovery(&"a1".into()).unwrap().restarts[&vm.into()].state
}

fn shortages(desk: &Desk) -> Vec<String> {
    let all = desk.fleet.problems("0.1.0").into_iter();
    all.filter(|it| it.kind == ProblemCode::ReserveShort).map(|it| it.cause).collect()
}

#[test]
fn priority_goes_before_size_across_dead_hosts() {
    let mut desk = site(0, &[("a1", &[("big", 900)]), ("a2", &[("vip", 200)]), ("b1", &[])]);
    lose(&mut desk, "a1");
    lose(&mut desk, "a2");
    start(&mut desk, "vip", "b1", Done);
    list(&mut desk, "b1", &[("vip", 200)]);
    start(&mut desk, "vip", "b1", Done);
    assert_eq!((task(&mut desk), state(&desk, "big")), (None, RestartState::Failed));
}

#[test]
fn a_locked_vm_keeps_its_room_and_no_more_until_it_fails() {
    let vms = [("vip", 300), ("big", 400), ("small", 100)];
    let mut desk = site(0, &[("a1", &vms), ("b1", &[("old", 500)])]);
    lose(&mut desk, "a1");
    start(&mut desk, "vip", "b1", Locked("in use".into()));
    start(&mut desk, "small", "b1", Done);
    list(&mut desk, "b1", &[("old", 500), ("small", 100)]);
    start(&mut desk, "small", "b1", Done);
    assert_eq!((task(&mut desk), state(&desk, "big")), (None, RestartState::Waiting));
    desk.pass(300 * SECOND);
    desk.restart();
    join(&mut desk, "b1", sized(&[("old", 500), ("small", 100)]));
    start(&mut desk, "vip", "b1", Locked("in use".into()));
    assert_eq!(task(&mut desk), None);
    desk.pass(61 * SECOND);
    start(&mut desk, "vip", "b1", Locked("in use".into()));
    start(&mut desk, "big", "b1", Done);
}

#[test]
fn later_priorities_wait_for_a_start_but_not_for_ever() {
    let mut desk = site(0, &[("a1", &[("vip", 300), ("big", 400)]), ("b1", &[]), ("b2", &[])]);
    lose(&mut desk, "a1");
    start(&mut desk, "vip", "b1", Refused("no disk".into()));
    start(&mut desk, "vip", "b2", Unknown("silent".into()));
    task(&mut desk).expect("it is repeated");
    desk.pass(121 * SECOND);
    start(&mut desk, "big", "b1", Done);
}

#[test]
fn a_locked_vm_does_not_wait_for_ever_for_a_stuck_host() {
    let mut desk = site(0, &[("a1", &[("big", 400), ("small", 100)]), ("b1", &[])]);
    lose(&mut desk, "a1");
    start(&mut desk, "big", "b1", Locked("in use".into()));
    start(&mut desk, "small", "b1", Locked("in use".into()));
    join(&mut desk, "b2", vec![]);
    desk.pass(6 * SECOND);
    start(&mut desk, "big", "b1", Unknown("silent".into()));
    task(&mut desk).expect("it is repeated");
    desk.pass(121 * SECOND);
    start(&mut desk, "small", "b2", Done);
}

#[test]
fn a_disk_that_hangs_is_tried_on_each_host_in_turn() {
    let mut desk = site(0, &[("a1", &[("db", 300)]), ("b1", &[]), ("b2", &[])]);
    lose(&mut desk, "a1");
    for host in ["b1", "b2"].repeat(3) {
        start(&mut desk, "db", host, Hung("no answer".into()));
        desk.pass(100 * SECOND);
    }
    assert_eq!((task(&mut desk), state(&desk, "db")), (None, RestartState::Failed));
}

#[test]
fn balancers_and_backups_leave_the_reserve_to_a_recovery() {
    let mut desk = site(1, &[("a1", &[("db", 300)]), ("b1", &[("web", 300)])]);
    assert_eq!(shortages(&desk), [""; 0]);
    let words = "b1 has 200 MiB left beside 500 MiB for recovery.reserve_hosts";
    let why = desk.rejected(&wanted("drs", vec![wish("db", &["b1"])])).detail;
    assert!(why.contains(words), "{why}");
    let protect =
        ProtectRequest { vm: "db".into(), places: vec![], mode: None, budget_percent: None };
    refused(desk.ask(|fleet, now, out| fleet.protect(protect, now, out)), words);
    lose(&mut desk, "a1");
    start(&mut desk, "db", "b1", Done);
}

#[test]
fn an_evacuation_may_use_the_reserve_with_a_warning() {
    let mut desk = site(1, &[("a1", &[("db", 400)]), ("b1", &[("web", 600)]), ("b2", &[])]);
    assert_eq!(desk.fleet.reserve_warning(&request("a", "b")), None);
    list(&mut desk, "b2", &[("new", 50)]);
    let warning = desk.fleet.reserve_warning(&request("a", "b")).unwrap();
    assert!(warning.contains("is 50 MiB short"), "{warning}");
    assert_eq!(shortages(&desk), [""; 0]);
    desk.evacuate("a", "b");
    assert!(shortages(&desk).concat().contains("memory for web"));
}

#[test]
fn doctor_names_the_vms_that_would_stay_down() {
    let hosts: [(&str, Vms<'_>); 3] =
        [("a1", &[("big", 700)]), ("b1", &[("x", 400)]), ("b2", &[("vip", 400)])];
    assert_eq!(shortages(&site(0, &hosts)), [""; 0]);
    // 1200 MiB are free, but not on one host.
    assert_eq!(
        shortages(&site(1, &hosts)),
        ["after a failure of a1, no host has the memory for big"]
    );
    let hosts: [(&str, Vms<'_>); 3] =
        [("a1", &[("big", 700)]), ("b1", &[("vip", 400)]), ("b2", &[])];
    assert_eq!(shortages(&site(1, &hosts)), [""; 0]);
    assert!(shortages(&site(2, &hosts))[0].ends_with("b1, no host has the memory for big"));
}

#[test]
fn doctor_names_the_vms_that_anti_affinity_would_keep_down() {
    let hosts: [(&str, Vms<'_>); 3] =
        [("a1", &[("db1", 100), ("db2", 100)]), ("b1", &[("db3", 100)]), ("b2", &[])];
    let cases: [(&[&str], usize, &[&str]); 3] = [
        (&["db1", "db3"], 2, &["a1", "b1"]),
        (&["db1", "db3"], 3, &[]),
        (&["db1", "db2", "db3"], 3, &["a1"]),
    ];
    for (group, count, short) in cases {
        let mut desk = site(1, &hosts[..count]);
        let groups = group.iter().map(|vm| ((*vm).into(), "db".to_owned())).collect();
        desk.import("apart", Topology { groups, ..Default::default() });
        let all = desk.fleet.problems("0.1.0").into_iter();
        let found: Vec<_> = all.filter(|it| it.kind == ProblemCode::ReserveShort).collect();
        assert_eq!(found.iter().map(|it| it.host.as_str()).collect::<Vec<_>>(), short, "{group:?}");
    }
}
