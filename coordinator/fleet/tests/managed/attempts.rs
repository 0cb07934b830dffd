//! Starts, vetoes, cancels and time limits of a manager's migrations.

use rackferry_fleet::{EvacuationState, MigrationId};
use rackferry_model::manager::{
    ManagedMigration, ManagedMigrationState as Its, ManagedVmState as Vm, ManagerCall, ManagerError,
};

use super::{Cloud, WORKS};
use crate::common::MIB;

#[test]
fn a_veto_of_somebody_elses_request_does_not_end_an_attempt() {
    let fails = |call: &ManagerCall| matches!(call, ManagerCall::Start { .. });
    let mut cloud = Cloud { fails, ..Cloud::new(1, WORKS) };
    let id = cloud.evacuate(10);
    // The start call has timed out, and reaches the manager after another one.
    for (state, vm, seconds) in [(Its::Vetoed, Vm::Running, 30), (Its::Running, Vm::Busy, 300)] {
        let its = ManagedMigration { id: format!("{state:?}"), state, reason: String::new() };
        cloud.migrations.entry("u0".into()).or_default().push(its);
        cloud.vms[0].state = vm;
        cloud.pass(seconds);
        assert!(cloud.desk.migration(MigrationId(1)).record.is_ordered());
    }
    cloud.desk.cancel(id);
    cloud.pass(10);
    assert_eq!(cloud.cancels, 1);
}

#[test]
fn a_start_call_that_was_turned_away_is_repeated_unless_it_shows() {
    for (state, starts) in [(Vm::Running, 2), (Vm::Busy, 1)] {
        let mut cloud = Cloud::new(1, WORKS);
        cloud.refuses = |_| Some(ManagerError::Unavailable("503".into()));
        let id = cloud.evacuate(5);
        assert_eq!(cloud.starts, 1);
        cloud.refuses = |_| None;
        cloud.vms[0].state = state;
        cloud.pass(20);
        assert_eq!((cloud.starts, cloud.has_ended(id)), (starts, starts == 2));
        assert_eq!(cloud.desk.fleet.migrations().count(), 1, "it costs no attempt");
    }
}

#[test]
fn an_evacuation_whose_migrations_all_fail_goes_on_hold() {
    let mut cloud = Cloud::new(3, (Its::Failed, Vm::Running));
    cloud.evacuate(600);
    assert!(format!("{:?}", cloud.desk.notices).contains("on hold"), "{} starts", cloud.starts);
}

#[test]
fn a_record_that_stays_running_for_an_idle_vm_ends() {
    let mut cloud = Cloud::new(1, (Its::Running, Vm::Running));
    let id = cloud.evacuate(10);
    cloud.desk.cancel(id);
    cloud.pass(3 * 3600);
    assert!(cloud.has_ended(id), "{} cancel calls", cloud.cancels);
}

#[test]
fn a_record_that_stays_preparing_for_an_idle_vm_does_not_hold_its_host() {
    let mut cloud = Cloud::new(2, (Its::Waiting, Vm::Running));
    cloud.evacuate(1800);
    assert!(cloud.starts > 1);
}

#[test]
fn a_migration_waits_for_a_silent_manager_for_an_hour() {
    let mut cloud = Cloud::new(1, (Its::Running, Vm::Busy));
    let id = cloud.evacuate(10);
    cloud.fails = |_| true;
    cloud.desk.cancel(id);
    cloud.pass(3 * 3600);
    assert!(cloud.has_ended(id));
}

#[test]
fn a_cancel_that_was_accepted_is_not_repeated_at_once() {
    let mut cloud = Cloud::new(1, (Its::Waiting, Vm::Busy));
    let id = cloud.evacuate(10);
    cloud.desk.cancel(id);
    cloud.pass(60);
    assert!(cloud.cancels <= 6, "{} cancel calls", cloud.cancels);
}

#[test]
fn a_paused_evacuation_makes_no_start_call() {
    let mut cloud = Cloud { fails: |_| true, ..Cloud::new(1, WORKS) };
    let id = cloud.evacuate(60);
    cloud.desk.pause(id, true).unwrap();
    cloud.pass(1800);
    cloud.fails = |_| false;
    cloud.pass(30);
    assert_eq!(cloud.starts, 0);
}

#[test]
fn vetoes_put_no_evacuation_on_hold() {
    let mut cloud = Cloud::new(1, (Its::Vetoed, Vm::Running));
    let id = cloud.evacuate(100);
    assert!(cloud.has_ended(id) && cloud.starts == 5, "{} starts", cloud.starts);
}

#[test]
fn after_a_veto_each_other_host_is_tried_once() {
    for accepted in ["b1", "b2", "b3"] {
        let mut cloud = Cloud { accepted, ..Cloud::new(1, WORKS) };
        let id = cloud.desk.evacuate("a", "b");
        cloud.pass(120);
        assert_eq!(cloud.desk.state(id), EvacuationState::Done);
        assert!(cloud.starts <= 3, "{:?}", cloud.migrations);
        assert_eq!(cloud.desk.fleet.host(&accepted.into()).unwrap().memory_free_bytes, 950 * MIB);
    }
}

#[test]
fn a_refusal_is_no_outage_and_a_lasting_one_is_not_repeated() {
    let lasting: fn(&str) -> _ =
        |uuid| (uuid == "u0").then(|| ManagerError::Unmovable("SEV".into()));
    let passing: fn(&str) -> _ =
        |uuid| (uuid == "u0").then(|| ManagerError::Refused("locked".into()));
    for (refuses, starts) in [(lasting, 3), (passing, 7)] {
        let mut cloud = Cloud { refuses, ..Cloud::new(3, WORKS) };
        let id = cloud.evacuate(100);
        assert_eq!(
            (cloud.starts, cloud.outcome(id)),
            (starts, (EvacuationState::Incomplete, [2, 1, 0]))
        );
    }
}
