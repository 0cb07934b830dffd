//! A manager that breaks or loses VMs.

use rackferry_fleet::{
    Checked, Connection, EvacuationRequest, EvacuationState, Said, Strangers, log_version,
};
use rackferry_model::manager::{ManagedMigrationState as Its, ManagedVmState as Vm};

use super::{Cloud, WORKS};
use crate::balance::{wanted, wish};
use crate::common::{request, unmanaged};

const BREAKS_ON_TARGET: Option<(Its, Vm, bool)> = Some((Its::Failed, Vm::Blocked, true));
const BREAKS_BEFORE_START: Option<(Its, Vm, bool)> = Some((Its::Vetoed, Vm::Blocked, false));

#[test]
fn a_broken_link_does_not_put_every_server_in_error() {
    let mut cloud = Cloud::new(20, (Its::Failed, Vm::Blocked));
    cloud.evacuate(400);
    assert!(cloud.starts < 10, "{} of 20 are in ERROR", cloud.starts);
}

#[test]
fn vms_that_break_on_their_targets_have_not_moved_and_hold_the_rest_until_it_is_resumed() {
    let mut cloud = Cloud { mishap: |_| BREAKS_ON_TARGET, ..Cloud::new(6, WORKS) };
    let id = cloud.evacuate(1800);
    assert_eq!((cloud.starts, cloud.outcome(id)), (2, (EvacuationState::Running, [0, 0, 2])));
    assert!(cloud.desk.reason(1).contains("mend it"), "{}", cloud.desk.reason(1));

    cloud.desk.restart();
    cloud.desk.fleet.set_log_version(log_version::MANAGERS);
    for host in ["a1", "b1", "b2", "b3"] {
        cloud.desk.connect(host, &host[..1], "boot", vec![]);
    }
    cloud.pass(900);
    assert_eq!(cloud.starts, 2, "a new leader holds, too");

    cloud.mishap = |_| None;
    cloud.desk.pause(id, false).unwrap();
    cloud.pass(120);
    assert_eq!(cloud.outcome(id), (EvacuationState::Incomplete, [4, 0, 2]));
}

#[test]
fn a_hold_that_nobody_resumes_ends_the_evacuation() {
    let mut cloud = Cloud { mishap: |_| BREAKS_ON_TARGET, ..Cloud::new(6, WORKS) };
    let id = cloud.evacuate(2 * 3600);
    assert_eq!((cloud.starts, cloud.outcome(id)), (2, (EvacuationState::Incomplete, [0, 4, 2])));
}

#[test]
fn successes_in_between_do_not_excuse_harm() {
    let mut cloud = Cloud::new(10, WORKS);
    cloud.mishap = |start| BREAKS_ON_TARGET.filter(|_| start % 2 == 1);
    cloud.evacuate(600);
    assert_eq!(cloud.starts, 3);
}

#[test]
fn vms_that_break_before_their_start_are_no_vetoes() {
    let mut cloud = Cloud { mishap: |_| BREAKS_BEFORE_START, ..Cloud::new(6, WORKS) };
    let id = cloud.evacuate(100);
    assert_eq!(cloud.starts, 2);
    assert!(
        cloud.desk.reason(1).contains("failed before the migration began"),
        "{}",
        cloud.desk.reason(1)
    );
    // Their guests run, so the evacuation tries again by itself.
    cloud.mishap = |_| None;
    cloud.pass(120);
    assert_eq!(cloud.outcome(id), (EvacuationState::Incomplete, [4, 2, 0]));
}

#[test]
fn a_migration_from_before_the_harm_does_not_end_its_hold() {
    let mut cloud = Cloud::new(6, WORKS);
    cloud.vms[0].host = "b3".into();
    cloud.pass(11);
    cloud.mishap = |start| {
        if start <= 2 { Some((Its::Running, Vm::Busy, false)) } else { BREAKS_BEFORE_START }
    };
    let request =
        EvacuationRequest { sources: vec!["a".into(), "b3".into()], ..request("a", "b1") };
    let id = cloud.desk.try_evacuate(&request).unwrap();
    for vm in [1, 0] {
        cloud.pass(20);
        (cloud.vms[vm].host, cloud.vms[vm].state) = ("b1".into(), Vm::Running);
        cloud.migrations.get_mut(&format!("u{vm}")).unwrap()[0].state = Its::Completed;
    }
    cloud.pass(40);
    assert_eq!((cloud.starts, cloud.outcome(id).1), (4, [2, 2, 0]));
}

#[test]
fn a_vm_that_breaks_before_its_evacuation_ends_has_not_moved() {
    for (state, outcome) in [
        (Vm::Blocked, (EvacuationState::Incomplete, [1, 0, 1])),
        // Its user may do this.
        (Vm::Off, (EvacuationState::Done, [2, 0, 0])),
        (Vm::Pinned, (EvacuationState::Done, [2, 0, 0])),
    ] {
        let mut cloud = Cloud::new(2, WORKS);
        let id = cloud.evacuate(0);
        while cloud.starts < 2 {
            cloud.pass(1);
        }
        cloud.vms[0].state = state;
        cloud.pass(30);
        assert_eq!(cloud.outcome(id), outcome, "{state:?}");
    }
}

#[test]
fn a_vm_that_leaves_after_its_attempt_was_given_up_and_breaks_is_lost() {
    let mut cloud = Cloud::new(1, (Its::Running, Vm::Running));
    let id = cloud.evacuate(10);
    cloud.desk.pause(id, true).unwrap();
    cloud.pass(150);
    assert!(cloud.desk.reason(1).contains("abandoned"), "{}", cloud.desk.reason(1));
    (cloud.vms[0].host, cloud.vms[0].state) = ("b1".into(), Vm::Blocked);
    cloud.pass(11);
    if !cloud.has_ended(id) {
        cloud.desk.pause(id, false).unwrap();
    }
    cloud.pass(60);
    assert_eq!((cloud.starts, cloud.outcome(id)), (1, (EvacuationState::Incomplete, [0, 0, 1])));
}

#[test]
fn a_vm_whose_qemu_does_not_arrive_is_lost_whatever_its_manager_reports() {
    for (arrives, totals) in [(true, [1, 0, 0]), (false, [0, 0, 1])] {
        let mut cloud = Cloud { accepted: "b1", ..Cloud::new(1, WORKS) };
        let qemu = || Said::Strangers(unmanaged("instance-1", "u0"));
        cloud.desk.say(Connection(1), qemu());
        let id = cloud.desk.evacuate("a", "b1");
        cloud.pass(10);
        cloud.desk.say(Connection(1), Said::Strangers(Strangers::default()));
        cloud.desk.say(
            Connection(2),
            if arrives { qemu() } else { Said::Strangers(Strangers::default()) },
        );
        cloud.pass(60);
        assert_eq!(cloud.outcome(id).1, totals);
        assert_eq!(format!("{:?}", cloud.desk.fleet.problems("")).contains("no QEMU"), !arrives);
    }
}

#[test]
fn a_vm_that_is_deleted_on_its_way_has_not_moved() {
    let mut cloud = Cloud::new(1, (Its::Running, Vm::Busy));
    let id = cloud.evacuate(10);
    cloud.vms.clear();
    cloud.pass(10);
    assert_eq!(cloud.outcome(id), (EvacuationState::Done, [0, 0, 0]));
}

#[test]
fn a_batch_stops_when_its_manager_harms_vms() {
    let mut cloud = Cloud { mishap: |_| BREAKS_BEFORE_START, ..Cloud::new(6, WORKS) };
    let request = wanted("balancer", (0..6).map(|n| wish(&format!("v{n}"), &["b1"])).collect());
    let passed = cloud.vms.iter().map(|vm| (vm.name.clone(), "b1".into())).collect();
    let checked = Checked { passed, ..Checked::default() };
    cloud.desk.ask(|fleet, now, out| fleet.submit_moves(&request, &checked, now, out)).unwrap();
    cloud.pass(600);
    assert_eq!(cloud.starts, 2);
}
