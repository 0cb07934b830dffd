//! A manager's lists of hosts and VMs, and when a rack is empty.

use rackferry_fleet::{Condition, Connection, EvacuationState, Event, Said};
use rackferry_model::manager::{
    ManagedHost, ManagedHostState, ManagedVm, ManagedVmState as Vm, ManagerCall,
};

use super::{Cloud, WORKS};
use crate::common::unmanaged;

#[test]
fn a_manager_that_works_empties_the_rack() {
    assert!(Cloud::new(3, WORKS).is_reported_empty());
}

#[test]
fn a_rack_with_a_qemu_is_not_empty_whatever_its_manager_reports() {
    let mut cloud = Cloud::new(1, WORKS);
    cloud.desk.say(Connection(1), Said::Strangers(unmanaged("instance-1", "u0")));
    cloud.desk.migrate("v0", "b1").unwrap();
    cloud.pass(10);
    assert!(!cloud.is_reported_empty());
}

#[test]
fn an_evacuation_is_not_done_while_its_manager_still_fills_the_rack() {
    let mut cloud = Cloud::new(1, WORKS);
    cloud.fails = |call| matches!(call, ManagerCall::Disable { .. });
    assert!(!cloud.is_reported_empty(), "a1 is {:?}", cloud.hosts[0].state);
}

/// This is what the Nova driver makes of a cell that is down.
#[test]
fn one_list_without_a_cell_does_not_end_the_queued_migrations() {
    let mut cloud = Cloud::new(5, WORKS);
    let id = cloud.evacuate(0);
    cloud.desk.pause(id, true).unwrap();
    cloud.pass(5);
    let (vms, hosts) = (std::mem::take(&mut cloud.vms), cloud.hosts.clone());
    cloud.hosts.iter_mut().for_each(|host| host.state = ManagedHostState::Down);
    cloud.fails = |call| matches!(call, ManagerCall::Status { .. });
    cloud.pass(11);
    cloud.fails = |_| false;
    (cloud.vms, cloud.hosts) = (vms, hosts);
    cloud.desk.pause(id, false).unwrap();
    cloud.pass(120);
    assert_eq!(cloud.starts, 5);
}

#[test]
fn a_cordon_disables_a_service_that_is_down() {
    let mut cloud = Cloud::new(0, WORKS);
    cloud.hosts[0].state = ManagedHostState::Down;
    cloud.pass(11);
    cloud.desk.cordon("a", true);
    cloud.pass(60);
    assert_eq!(cloud.hosts[0].state, ManagedHostState::Cordoned);
}

#[test]
fn rebalance_sees_no_room_on_a_host_that_the_manager_has_disabled() {
    let mut cloud = Cloud::new(10, WORKS);
    cloud.hosts[1].state = ManagedHostState::Disabled;
    cloud.pass(11);
    let (loaded, _) = cloud.desk.fleet.loaded_site(&Default::default()).unwrap();
    assert!(!loaded.hosts.iter().any(|it| it.name.as_str() == "b1" && it.free_bytes > 0));
}

#[test]
fn a_rack_is_not_empty_by_a_list_from_before_its_evacuation() {
    for (is_there, is_cordoned) in [(true, false), (false, false), (true, true)] {
        let mut cloud = Cloud::new(1, WORKS);
        cloud.vms[0].host = "b1".into();
        cloud.desk.cordon("a", is_cordoned);
        cloud.pass(12);
        cloud.vms[0].state = Vm::Busy;
        if is_there {
            cloud.vms[0].host = "a1".into();
        } else {
            cloud.hosts[0].arriving.push("v0".into());
        }
        let id = cloud.evacuate(4);
        assert_eq!(cloud.desk.state(id), EvacuationState::Incomplete);
    }
}

#[test]
fn a_host_that_others_have_disabled_stays_so_and_gets_no_vm() {
    let mut cloud = Cloud::new(1, WORKS);
    cloud.hosts[1].state = ManagedHostState::Disabled;
    cloud.pass(11);
    for (cordoned, other) in
        [(true, ManagedHostState::Cordoned), (false, ManagedHostState::Enabled)]
    {
        cloud.desk.cordon("b", cordoned);
        cloud.pass(1);
        assert_eq!(
            [cloud.hosts[1].state, cloud.hosts[2].state],
            [ManagedHostState::Disabled, other]
        );
    }
    let refusal = cloud.desk.migrate("v0", "b1").unwrap_err().to_string();
    assert!(refusal.contains("b1 takes no VMs: it is disabled"), "{refusal}");
}

#[test]
fn a_silent_manager_makes_its_vms_unknown_and_a_blocked_vm_has_its_advice() {
    let mut cloud = Cloud { fails: |_| true, ..Cloud::new(1, WORKS) };
    cloud.pass(11);
    assert_eq!(cloud.desk.vm("v0").condition, Condition::Unknown);
    assert!(cloud.desk.migrate("v0", "b1").unwrap_err().to_string().contains("timed out"));
    cloud.fails = |_| false;
    cloud.vms[0].state = Vm::Blocked;
    cloud.pass(11);
    assert!(cloud.desk.migrate("v0", "b1").unwrap_err().to_string().contains("mend it"));
}

#[test]
fn a_plan_waits_for_a_new_list_unless_the_manager_fails() {
    let mut cloud = Cloud::new(1, WORKS);
    cloud.vms.push(ManagedVm { name: "new".into(), uuid: "new".into(), ..cloud.vms[0].clone() });
    cloud.desk.fleet.want_listing(cloud.desk.now, &mut Vec::new());
    assert!(cloud.desk.fleet.awaits_listing());
    cloud.pass(1);
    assert!(!cloud.desk.fleet.awaits_listing() && cloud.is_reported_empty());

    cloud.fails = |_| true;
    cloud.pass(11);
    cloud.desk.fleet.want_listing(cloud.desk.now, &mut Vec::new());
    assert!(!cloud.desk.fleet.awaits_listing());
}

#[test]
fn a_host_is_not_empty_while_its_manager_keeps_data_there_or_does_not_reach_it() {
    let changes: [fn(&mut ManagedHost); 2] =
        [|host| host.leaving.push("v9".into()), |host| host.state = ManagedHostState::Down];
    for change in changes {
        let mut cloud = Cloud::new(0, WORKS);
        change(&mut cloud.hosts[0]);
        cloud.pass(11);
        assert_eq!(cloud.desk.fleet.strangers_on(&["a".into()]).len(), 1);
        assert!(!cloud.is_reported_empty());
    }
}

#[test]
fn a_check_names_what_it_cannot_know() {
    let mut cloud = Cloud::new(0, WORKS);
    let unknown = |cloud: &Cloud| cloud.desk.fleet.strangers_on(&["a".into()]).len();
    assert_eq!(unknown(&cloud), 0);
    cloud.fails = |_| true;
    cloud.pass(11);
    assert_eq!(unknown(&cloud), 1, "the manager's list");
    cloud.fails = |_| false;
    cloud.pass(11);
    cloud.desk.handle(Event::Disconnected(Connection(1)));
    assert_eq!(unknown(&cloud), 1, "the agent's list");
}

#[test]
fn a_cordon_overtakes_a_list_which_then_neither_undoes_it_nor_ends_the_evacuation() {
    let mut cloud = Cloud::new(0, WORKS);
    cloud.desk.fleet.want_listing(cloud.desk.now, &mut Vec::new());
    let list = cloud.desk.ask(|fleet, now, out| fleet.manager_tasks(now, out)).remove(0);
    let old = cloud.answer(&list.call);
    let id = cloud.evacuate(2);
    assert_eq!(cloud.hosts[0].state, ManagedHostState::Cordoned);
    cloud.desk.ask(|fleet, now, out| fleet.manager_answered(&list, old, now, out));
    let next = cloud.desk.ask(|fleet, now, out| fleet.manager_tasks(now, out));
    let reads_source = |call: &_| matches!(call, ManagerCall::List(it) if it.sources.len() == 1);
    assert!(next.iter().any(|it| reads_source(&it.call)) && !cloud.has_ended(id), "{next:?}");
}

#[test]
fn a_cordon_needs_no_list_of_vms() {
    for knows_hosts in [true, false] {
        let mut cloud = Cloud::new(1, WORKS);
        let hosts = cloud.hosts.clone();
        cloud.hosts.retain(|_| knows_hosts);
        cloud.pass(11);
        cloud.hosts = hosts;
        cloud.fails = |call| matches!(call, ManagerCall::List(it) if !it.is_without_vms);
        cloud.pass(11);
        cloud.desk.cordon("a", true);
        cloud.pass(2);
        assert_eq!(cloud.hosts[0].state, ManagedHostState::Cordoned);
    }
}

#[test]
fn migrations_wait_while_their_cordoned_source_is_down() {
    let mut cloud = Cloud::new(2, WORKS);
    let id = cloud.evacuate(0);
    cloud.desk.pause(id, true).unwrap();
    cloud.pass(5);
    cloud.hosts[0].is_down = true;
    cloud.pass(11);
    cloud.desk.pause(id, false).unwrap();
    cloud.pass(60);
    assert_eq!((cloud.hosts[0].state, cloud.starts), (ManagedHostState::Cordoned, 0));
    let problems = cloud.desk.fleet.problems("");
    assert_eq!(problems.iter().filter(|it| it.cause.contains("as down")).count(), 1);
    cloud.hosts[0].is_down = false;
    cloud.pass(120);
    assert_eq!(cloud.starts, 2);
}

#[test]
fn an_evacuation_to_a_host_that_the_manager_has_disabled_names_that() {
    let mut cloud = Cloud::new(1, WORKS);
    cloud.hosts[1].state = ManagedHostState::Disabled;
    cloud.pass(11);
    let refusal = cloud.desk.try_evacuate(&crate::common::request("a", "b1")).unwrap_err();
    assert!(refusal.to_string().contains("b1 takes no VMs: it is disabled"), "{refusal}");
}
