//! Evacuated hosts: cordoned, and remaining VMs named.

use crate::common::{Desk, M1, SECOND, migration_request, moving, request, vm};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationRequest, EvacuationState, Event, HostName, Refusal,
    RestoreRequest, RunState, Said, StayingVm, Strangers, Topology, VmReport,
};

const FIRST: EvacuationId = EvacuationId(1);

/// Racks a and b with two hosts each; VM `one` is on a1, and an evacuation moves it.
fn evacuating() -> (Desk, [Connection; 4]) {
    evacuating_as(&request("a", "b"))
}

fn evacuating_as(request: &EvacuationRequest) -> (Desk, [Connection; 4]) {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    let a2 = desk.connect("a2", "a", "boot-a2", vec![]);
    let [b1, b2] = ["b1", "b2"].map(|host| desk.connect(host, "b", host, vec![]));
    let id = desk.try_evacuate(request).expect("it is possible");
    assert_eq!(id, FIRST);
    (desk, [a1, a2, b1, b2])
}

/// The target that was chosen for `one`.
fn target(desk: &Desk, [.., b1, b2]: [Connection; 4]) -> Connection {
    let view = desk.evacuation(FIRST);
    if view.migrations[0].record.target.as_str() == "b1" { b1 } else { b2 }
}

fn end(desk: &mut Desk, agents: [Connection; 4]) {
    let target = target(desk, agents);
    desk.complete(agents[0], target, 1);
}

fn remains(desk: &Desk) -> (Vec<String>, Vec<HostName>) {
    let record = desk.evacuation(FIRST).record;
    let vms = record.remains.vms.iter().map(StayingVm::to_string).collect();
    (vms, record.remains.silent.clone())
}

#[test]
fn empty_sources_are_done_and_stay_cordoned() {
    let (mut desk, agents) = evacuating();
    assert_eq!(desk.cordoned(), ["a1", "a2"]);
    // The list of a1 is older than the end of the move.
    end(&mut desk, agents);
    assert_eq!((desk.state(FIRST), remains(&desk)), (EvacuationState::Done, (vec![], vec![])));
    desk.restart();
    desk.connect("a1", "a", "boot-a1", vec![]);
    assert_eq!(desk.cordoned(), ["a1", "a2"]);
    let refused = desk.fleet.plan_evacuation(&request("b", "a"));
    assert!(matches!(refused, Err(Refusal::Disconnected(_) | Refusal::NotEmpty(_))), "{refused:?}");
    desk.cordon("a", false);
    assert_eq!(desk.cordoned(), [""; 0]);
}

#[test]
fn whatever_is_on_a_source_is_named() {
    let (mut desk, agents) = evacuating();
    let [_, a2, ..] = agents;
    let unknown = VmReport { spec_toml: "".into(), ..vm("dumb", RunState::Unknown) };
    let dead = vm("dead", RunState::Dead);
    desk.report(
        a2,
        vec![vm("new", RunState::Running), vm("held", RunState::Paused), unknown, dead],
    );
    end(&mut desk, agents);
    assert_eq!(desk.state(FIRST), EvacuationState::Incomplete);
    let named = [
        "VM dead (it is shut off, but its disks and spec are still here)",
        "VM dumb (its QEMU does not answer)",
        "VM held (it is paused)",
        "VM new (it runs, but is not part of the evacuation)",
    ];
    assert_eq!(remains(&desk), (named.map(str::to_owned).into(), vec![]));
    desk.restart();
    assert_eq!(desk.state(FIRST), EvacuationState::Incomplete, "it is on record");
    assert_eq!(remains(&desk).0.len(), 4);
}

#[test]
fn a_copy_that_another_host_owns_is_named() {
    let (mut desk, agents) = evacuating();
    let [_, a2, b1, _] = agents;
    desk.report(b1, vec![vm("twin", RunState::Running)]);
    desk.report(a2, vec![vm("twin", RunState::Running)]);
    end(&mut desk, agents);
    assert_eq!(remains(&desk).0, ["VM twin (it runs here, but belongs to b1)"]);
    assert_eq!(desk.state(FIRST), EvacuationState::Incomplete);
}

#[test]
fn a_vm_on_its_way_to_a_source_is_named() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    desk.connect("a2", "a", "boot-a2", vec![]);
    desk.connect("c1", "c", "boot-c1", vec![vm("late", RunState::Running)]);
    let b1 = desk.connect("b1", "b", "boot-b1", vec![]);
    let single = migration_request("late", "a2");
    desk.ask(|fleet, now, out| fleet.create_migration(&single, now, out)).expect("it is possible");
    assert_eq!(desk.evacuate("a", "b"), FIRST);
    desk.complete(a1, b1, 2);
    assert_eq!(remains(&desk).0, ["VM late (mig-1 brings it here)"]);
}

#[test]
fn a_silent_source_is_waited_for_then_named() {
    let (mut desk, agents) = evacuating();
    desk.handle(Event::Disconnected(agents[1]));
    end(&mut desk, agents);
    assert_eq!(desk.state(FIRST), EvacuationState::Running, "its list may come");
    desk.pass(20 * SECOND);
    desk.connect("a2", "a", "boot-2", vec![]);
    assert_eq!(desk.state(FIRST), EvacuationState::Done);

    let (mut desk, agents) = evacuating();
    desk.handle(Event::Disconnected(agents[1]));
    end(&mut desk, agents);
    desk.pass(31 * SECOND);
    assert_eq!(desk.state(FIRST), EvacuationState::Incomplete);
    assert_eq!(remains(&desk), (vec![], vec!["a2".into()]));
}

#[test]
fn a_new_leader_waits_for_the_lists_of_all_sources() {
    let (mut desk, agents) = evacuating();
    let to = target(&desk, agents);
    let host = desk.evacuation(FIRST).migrations[0].record.target.to_string();
    desk.say(to, Said::TargetReady(M1));
    desk.request_commit(agents[0], M1);
    desk.restart();
    let to = desk.connect(&host, "b", &host, vec![moving("one", RunState::Running, 1)]);
    desk.say(to, Said::TargetRunning(M1));
    desk.connect("a1", "a", "boot-a1", vec![]);
    desk.pass(SECOND);
    assert_eq!(desk.state(FIRST), EvacuationState::Running);
    desk.connect("a2", "a", "boot-a2", vec![vm("new", RunState::Running)]);
    desk.pass(SECOND);
    assert!(remains(&desk).0[0].starts_with("VM new"), "{:?}", remains(&desk));
}

#[test]
fn a_host_that_the_inventory_lists_and_that_never_came_is_named() {
    let (mut desk, agents) = evacuating();
    let racks = [("a".into(), ["a1".into(), "a2".into(), "a3".into()].into())].into();
    let topology = Topology { racks, ..Topology::default() };
    desk.import("x", topology);
    end(&mut desk, agents);
    assert_eq!(remains(&desk), (vec![], vec!["a3".into()]));
}

#[test]
fn nothing_to_move_is_no_success_if_something_is_there() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![]);
    desk.connect("b1", "b", "boot-b1", vec![]);
    assert_eq!(desk.fleet.plan_evacuation(&request("a", "b")), Err(Refusal::NothingToMove));
    desk.report(a1, vec![vm("dumb", RunState::Unknown)]);
    let refused = desk.fleet.plan_evacuation(&request("a", "b")).expect_err("it may run");
    assert!(matches!(refused, Refusal::NotEmpty(_)), "{refused}");
    desk.handle(Event::Disconnected(a1));
    let refused = desk.fleet.plan_evacuation(&request("a", "b")).expect_err("who knows");
    let text = "there are no VMs to move, but the sources may not be empty: the agent of a1 is not connected";
    assert_eq!(refused.to_string(), text);
}

#[test]
fn a_cancelled_evacuation_lifts_its_own_cordon_only() {
    let mut desk = Desk::new();
    desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    desk.connect("a2", "a", "boot-a2", vec![]);
    desk.connect("b1", "b", "boot-b1", vec![]);
    desk.cordon("a2", true);
    let id = desk.evacuate("a", "b");
    assert_eq!(desk.cordoned(), ["a1", "a2"]);
    desk.restart();
    desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    desk.cancel(id);
    assert_eq!(desk.state(FIRST), EvacuationState::Cancelled);
    assert_eq!(desk.cordoned(), ["a2"]);
}

#[test]
fn what_an_operator_cordons_again_is_the_operators() {
    let (mut desk, _) = evacuating();
    desk.cordon("a1", true);
    let log = desk.log.clone();
    desk.cordon("a1", true);
    assert_eq!(desk.log, log, "said again, it changes nothing");
    desk.cancel(FIRST);
    assert_eq!(desk.cordoned(), ["a1"]);
}

#[test]
fn a_cordon_is_handed_on_to_a_later_evacuation() {
    let (mut desk, [_, a2, ..]) = evacuating();
    desk.report(a2, vec![vm("two", RunState::Running)]);
    let second = desk.evacuate("a2", "b");
    desk.cancel(FIRST);
    assert_eq!(desk.cordoned(), ["a2"]);
    desk.cancel(second);
    assert_eq!(desk.cordoned(), [""; 0]);
}

#[test]
fn no_cordon_is_set_if_none_is_wanted() {
    let mut asked = request("a", "b");
    asked.evacuation_options.no_cordon = true;
    let (mut desk, agents) = evacuating_as(&asked);
    assert_eq!(desk.cordoned(), [""; 0]);
    desk.report(agents[1], vec![vm("new", RunState::Running)]);
    end(&mut desk, agents);
    assert_eq!(
        desk.state(FIRST),
        EvacuationState::Incomplete,
        "the sources are looked at all the same"
    );
}

#[test]
fn vms_come_back_to_hosts_that_their_evacuation_has_cordoned() {
    let (mut desk, agents) = evacuating();
    let to = target(&desk, agents);
    end(&mut desk, agents);
    desk.report(agents[0], vec![]);
    desk.report(to, vec![moving("one", RunState::Running, 1)]);
    let back = RestoreRequest::of("back".to_owned(), FIRST);
    let (id, staying) = desk
        .ask(|fleet, now, out| fleet.restore_evacuation(&back, now, out))
        .expect("it is possible");
    assert_eq!((staying, desk.cordoned()), (vec![], vec![]), "a2 is open, though it gets no VM");
    desk.complete(to, agents[0], 2);
    let view = desk.evacuation(id);
    assert_eq!(view.state, EvacuationState::Done, "the hosts it leaves need not be empty");
}

/// An inventory that lists these hosts.
fn list(desk: &mut Desk, racks: &[(&str, &[&str])]) {
    let racks = racks
        .iter()
        .map(|(rack, hosts)| ((*rack).into(), hosts.iter().map(|&host| host.into()).collect()));
    let topology = Topology { racks: racks.collect(), ..Topology::default() };
    desk.import("x", topology);
}

/// Why nothing can be moved off rack a.
fn not_empty(desk: &Desk) -> String {
    match desk.fleet.plan_evacuation(&request("a", "b")) {
        Err(Refusal::NotEmpty(remains)) => remains.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_host_that_says_it_is_elsewhere_is_looked_at_too() {
    let (mut desk, agents) = evacuating();
    desk.connect("a3", "z", "boot-a3", vec![vm("left", RunState::Running)]);
    list(&mut desk, &[("a", &["a1", "a2", "a3"]), ("b", &["b1", "b2"])]);
    end(&mut desk, agents);
    let why = "VM left (it runs, but is not part of the evacuation; a3 reports rack z, the inventory has it in a)";
    assert_eq!(
        (desk.state(FIRST), remains(&desk).0),
        (EvacuationState::Incomplete, vec![why.to_owned()])
    );
}

#[test]
fn qemus_that_no_agent_has_started_are_named() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![]);
    desk.connect("b1", "b", "boot-b1", vec![]);
    let names = vec!["win10".to_owned()];
    desk.say(a1, Said::Strangers(Strangers { count: 3, names, ..Strangers::default() }));
    let why = "VM win10 (Rackferry did not start it); VM 2 more (Rackferry did not start it)";
    assert_eq!(not_empty(&desk), why);
    let off = vec!["template".to_owned()];
    desk.say(a1, Said::Strangers(Strangers { off, ..Strangers::default() }));
    let why = "VM template (it is shut off, and its definition is on this host alone)";
    assert_eq!(not_empty(&desk), why);
    desk.say(a1, Said::Strangers(Strangers::default()));
    assert_eq!(desk.fleet.plan_evacuation(&request("a", "b")), Err(Refusal::NothingToMove));
}

#[test]
fn vms_that_are_shut_off_or_shall_come_are_named() {
    let mut desk =
        Desk::with(rackferry_fleet::Limits { outgoing_per_host: 1, ..Default::default() });
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("off", RunState::Running)]);
    desk.report(a1, vec![VmReport { powered_off: true, ..vm("off", RunState::Dead) }]);
    let two = ["one", "two"].map(|name| vm(name, RunState::Running));
    desk.connect("b1", "b", "boot-b1", two.into());
    desk.connect("c1", "c", "boot-c1", vec![]);
    assert_eq!(not_empty(&desk), "VM off (it is shut off, but its disks and spec are still here)");
    desk.report(a1, vec![]);
    desk.migrate("one", "c1").unwrap();
    desk.migrate("two", "a1").unwrap();
    assert_eq!(not_empty(&desk), "VM two (mig-2 brings it here)");
}

#[test]
fn an_empty_rack_is_cordoned() {
    let mut desk = Desk::new();
    desk.connect("a1", "a", "boot-a1", vec![]);
    desk.connect("b1", "b", "boot-b1", vec![vm("one", RunState::Running)]);
    assert_eq!(desk.evacuate("a", "b"), FIRST);
    assert_eq!(
        (desk.state(FIRST), desk.cordoned()),
        (EvacuationState::Done, vec!["a1".to_owned()])
    );
    let again = desk.fleet.create_evacuation(&request("a", "b"), desk.now, &mut Vec::new());
    assert_eq!(again, Err(Refusal::NothingToMove), "there is nothing left to do");
}

#[test]
fn a_plan_says_what_it_leaves() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("off", RunState::Running)]);
    desk.report(a1, vec![vm("off", RunState::Dead), vm("one", RunState::Running)]);
    desk.connect("b1", "b", "boot-b1", vec![]);
    let plan = desk.fleet.plan_evacuation(&request("a", "b")).expect("one can move");
    let left = desk.fleet.left_by(&request("a", "b"), &plan);
    assert_eq!(left.to_string(), "VM off (it is shut off, but its disks and spec are still here)");
}

/// Its agent says hello first, and then what else runs there.
#[test]
fn qemus_of_others_on_a_source_that_comes_back_last_are_named() {
    let (mut desk, agents) = evacuating();
    let names = vec!["win10".to_owned()];
    let strangers = Strangers { count: 1, names, ..Strangers::default() };
    desk.say(agents[1], Said::Strangers(strangers.clone()));
    desk.handle(Event::Disconnected(agents[1]));
    end(&mut desk, agents);
    let a2 = desk.greet("a2", "a", "boot-a2", vec![]);
    assert_eq!(desk.state(FIRST), EvacuationState::Running);
    desk.say(a2, Said::Strangers(strangers));
    desk.report(a2, vec![]);
    desk.pass(SECOND);
    assert_eq!(desk.state(FIRST), EvacuationState::Incomplete);
}

#[test]
fn a_dead_host_that_owns_vms_is_not_empty() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "boot-a1", vec![vm("one", RunState::Running)]);
    desk.connect("b1", "b", "boot-b1", vec![]);
    desk.handle(Event::Disconnected(a1));
    desk.fleet.declare_dead(&"a1".into(), None, desk.now, &mut Vec::new()).expect("it is away");
    let refused = desk.fleet.create_evacuation(&request("a", "b"), desk.now, &mut Vec::new());
    let Err(Refusal::NotEmpty(left)) = refused else { panic!("{refused:?}") };
    assert!(left.vms[0].why.starts_with("it is down with its host"), "{left}");
}
