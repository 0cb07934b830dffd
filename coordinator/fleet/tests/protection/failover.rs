//! Which copy of a protected VM continues.

use rackferry_fleet::{
    Event, Limits, PairStage, ProblemCode, RecoveryLimits, Refusal, Risk, Rival, RunState, Said,
};
use rackferry_model::protection::ProtectionMode::{Full, Standby};
use rackferry_model::protection::ReplicaState::{Died, Failed, HandedOver, Hung, Loaded, Ready};
use rackferry_model::protection::{ReplicaCause, ReplicaReport};

use super::{
    db, duties, fail_over, join, lose_primary, pair, problems, protect_in, protected, refused,
    report_devices, say, say_of, take_over, unprotect,
};
use crate::common::{Desk, SECOND};

#[test]
fn in_standby_mode_a_silent_primary_is_replaced_only_by_force() {
    let (mut desk, a1, b1) = protected(Standby);
    lose_primary(&mut desk, a1, b1);
    refused(fail_over(&mut desk, false), "may still run there");
    fail_over(&mut desk, true).unwrap();
    assert_eq!(pair(&desk).unwrap().stage, PairStage::Loading);
}

#[test]
fn a_dead_vm_starts_from_its_disks_only_when_its_backup_is_given_up() {
    let (mut desk, a1, b1) = protected(Standby);
    say(&mut desk, b1, Ready, 16_000);
    desk.report(a1, db(RunState::Dead));
    say(&mut desk, a1, Died, 16_000);
    assert_eq!(problems(&desk), [ProblemCode::VmDown]);
    assert_eq!(desk.start(&"db".into(), &"a1".into()).unwrap().host.as_str(), "b1");
    refused(unprotect(&mut desk, false), "the only copy");
    unprotect(&mut desk, true).unwrap();
    assert_eq!(desk.start(&"db".into(), &"a1".into()), None);
}

#[test]
fn a_missed_autostart_ignores_a_backup_that_was_given_up_only_during_that_silence() {
    let (mut desk, a1, b1) = protected(Standby);
    let rival = |desk: &Desk, vm: &str| desk.fleet.rival(&vm.into(), "1", &"a1".into());
    let unheard = Some(Rival::Unheard("b1".into()));
    desk.handle(Event::Disconnected(b1));
    desk.report(a1, db(RunState::Dead));
    assert_eq!(rival(&desk, "db"), unheard);
    unprotect(&mut desk, true).unwrap();
    assert_eq!((rival(&desk, "db"), rival(&desk, "web")), (None, unheard.clone()));

    desk.pass(SECOND);
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.handle(Event::Disconnected(b1));
    assert_eq!(rival(&desk, "db"), unheard);
}

#[test]
fn a_replaced_primary_may_not_start_from_its_old_disks() {
    let (mut desk, a1, b1) = protected(Full);
    take_over(&mut desk, a1, b1);
    desk.report(b1, db(RunState::Dead));
    assert!(desk.start(&"db".into(), &"a1".into()).is_some());
}

#[test]
fn a_replaced_primary_is_not_released_when_its_forgotten_host_returns() {
    let (mut desk, a1, b1) = protected(Full);
    let session = pair(&desk).unwrap().session;
    take_over(&mut desk, a1, b1);
    desk.declare_dead("a1").unwrap();
    desk.pass(SECOND);
    desk.ask(|fleet, now, out| fleet.forget_host(&"a1".into(), now, out)).unwrap();
    let a1 = desk.connect("a1", "a", "a1", db(RunState::Running));
    say_of(&mut desk, a1, session, Failed, 0);
    assert!(duties(&desk, a1).is_none_or(|list| list.iter().any(|it| it.session == session)));
}

#[test]
fn a_vm_that_a_disk_error_has_paused_fails_over() {
    for mode in [Standby, Full] {
        let (mut desk, a1, b1) = protected(mode);
        desk.report(a1, db(RunState::Paused));
        let (session, reason) = (pair(&desk).unwrap().session, String::new());
        let figures = Default::default();
        let report = ReplicaReport {
            vm: "db".into(),
            session,
            state: Hung,
            reason,
            cause: ReplicaCause::DiskError,
            age_ms: 0,
            figures,
            has_devices: false,
            origin: None,
        };
        desk.say(a1, Said::Replicas(vec![report]));
        assert_eq!(problems(&desk), [ProblemCode::Halted]);
        say(&mut desk, b1, Ready, 4000);
        if mode == Standby {
            refused(fail_over(&mut desk, false), "paused by a disk error");
            fail_over(&mut desk, true).unwrap();
        }
        assert_eq!(pair(&desk).unwrap().stage, PairStage::Loading);
    }
}

#[test]
fn a_backup_that_rolls_back_hears_of_a_start_on_a_third_host() {
    use rackferry_model::protection::{DeviceWriter::Gone, ReplicaTask};
    let (mut desk, a1, b1) = protected(Full);
    report_devices(&mut desk, b1);
    say(&mut desk, a1, Died, 0);
    say(&mut desk, b1, Loaded, 0);
    let order = |desk: &Desk| {
        duties(desk, b1).map(|all| (all[0].task, all[0].device_writer, all[0].runs_elsewhere))
    };
    assert_eq!(order(&desk), Some((ReplicaTask::Run, Some(Gone), false)));
    join(&mut desk, "c1", db(RunState::Running));
    desk.pass(SECOND);
    assert_eq!(order(&desk), Some((ReplicaTask::Run, Some(Gone), true)));
}

#[test]
fn a_rollback_waits_until_a_silent_third_host_answers_or_is_vouched_for() {
    let with_silent_host = |age_ms| {
        let (mut desk, a1, b1) = protected(Full);
        report_devices(&mut desk, b1);
        let c1 = join(&mut desk, "c1", vec![]);
        desk.handle(Event::Disconnected(c1));
        say(&mut desk, a1, Died, 0);
        say(&mut desk, b1, Loaded, age_ms);
        desk
    };
    // A pair that has ended may be followed by a new one at once.
    let stage = |desk: &Desk| pair(desk).map(|it| it.stage).filter(|it| *it != PairStage::Seeding);
    // What the host reports on its return, unless its operator vouches for it instead.
    let cases = [
        (None, Some(PairStage::TakenOver)),
        (Some(vec![]), Some(PairStage::TakenOver)),
        (Some(db(RunState::Running)), None),
    ];
    let aged = cases.into_iter().flat_map(|case| [(case.clone(), 1000), (case, 16_000)]);
    for ((report, expected), age_ms) in aged {
        let mut desk = with_silent_host(age_ms);
        assert_eq!(stage(&desk), Some(PairStage::Loading));
        assert!(problems(&desk).contains(&ProblemCode::VmDown));
        if let Some(vms) = report {
            join(&mut desk, "c1", vms);
        } else {
            desk.cordon("c1", true);
            desk.pass(SECOND);
            assert_eq!(stage(&desk), Some(PairStage::Loading));
            desk.vouch_for("c1");
        }
        desk.pass(SECOND);
        assert_eq!(stage(&desk), expected);
    }
}

#[test]
fn a_rollback_that_is_ordered_waits_for_a_host_that_falls_silent() {
    for is_vouched_for in [false, true] {
        let (mut desk, a1, b1) = protected(Full);
        report_devices(&mut desk, b1);
        let c1 = join(&mut desk, "c1", vec![]);
        say(&mut desk, a1, Died, 0);
        say(&mut desk, b1, Loaded, 1000);
        desk.handle(Event::Disconnected(c1));
        let waits_at = |desk: &mut Desk, age_ms| {
            say(desk, b1, Loaded, age_ms);
            assert_eq!(pair(desk).unwrap().stage, PairStage::TakenOver);
            duties(desk, b1).unwrap()[0].awaits_host
        };
        assert!(waits_at(&mut desk, 2000));
        assert!(waits_at(&mut desk, 16_000));
        assert!(problems(&desk).contains(&ProblemCode::VmDown));
        if is_vouched_for {
            desk.vouch_for("c1");
        } else {
            join(&mut desk, "c1", vec![]);
        }
        assert!(!waits_at(&mut desk, 17_000));
    }
}

#[test]
fn block_devices_wait_for_the_end_of_their_writer_and_of_their_rollback() {
    let (mut desk, a1, b1) = protected(Full);
    report_devices(&mut desk, b1);
    say(&mut desk, a1, Hung, 0);
    refused(fail_over(&mut desk, true), "first end its QEMU");
    lose_primary(&mut desk, a1, b1);
    refused(fail_over(&mut desk, false), "power a1 off");
    fail_over(&mut desk, true).unwrap();
    say(&mut desk, b1, Loaded, 4000);
    unprotect(&mut desk, true).unwrap();
    desk.handle(Event::Disconnected(b1));
    desk.ask(|fleet, now, out| fleet.recover(&"b1".into(), vec![], true, now, out)).unwrap();
    desk.pass(60 * SECOND);
    unprotect(&mut desk, false).unwrap();
    assert_eq!(pair(&desk).unwrap().stage, PairStage::TakenOver);
    unprotect(&mut desk, true).unwrap();
    assert_eq!(pair(&desk), None);
}

#[test]
fn a_backup_that_is_lost_while_it_loads_can_be_given_up() {
    let (mut desk, a1, b1) = protected(Full);
    say(&mut desk, a1, Died, 0);
    assert_eq!(pair(&desk).unwrap().stage, PairStage::Loading);
    desk.handle(Event::Disconnected(b1));
    desk.pass(4 * SECOND);
    say(&mut desk, a1, Died, 0);
    let all = desk.fleet.problems("0.1.0");
    assert!(all.iter().any(|one| one.fix.contains("unprotect --force db")), "{all:#?}");
    unprotect(&mut desk, true).unwrap();
    assert_eq!(pair(&desk), None);
}

#[test]
fn an_old_checkpoint_of_local_disks_waits_for_an_operator() {
    // Who has last heard of the primary, the checkpoint's age, and whether the backup loads.
    for (case, age_ms, loads) in [
        ("this leader", 60_000, true),
        ("an earlier leader", 8_000, true),
        ("an earlier leader", 16_000, false),
        ("its agent, of its death", 8_000, true),
        ("its agent, of its death", 16_000, false),
    ] {
        let (mut desk, a1, mut b1) = protected(Full);
        match case {
            "this leader" => desk.handle(Event::Disconnected(a1)),
            "an earlier leader" => {
                desk.restart();
                b1 = join(&mut desk, "b1", vec![]);
            }
            _ => {}
        }
        desk.pass(4 * SECOND);
        if case.starts_with("its agent") {
            say(&mut desk, a1, Died, age_ms);
        }
        say(&mut desk, b1, Ready, age_ms);
        assert_eq!(pair(&desk).unwrap().stage == PairStage::Loading, loads, "{case} {age_ms}");
        assert_eq!(problems(&desk).is_empty(), loads, "{case} {age_ms}");
        assert_eq!(fail_over(&mut desk, false).is_ok(), loads, "{case} {age_ms}");
        fail_over(&mut desk, true).unwrap();
    }
}

#[test]
fn an_old_checkpoint_does_not_hide_that_the_primary_may_write_its_block_devices() {
    let (mut desk, _, b1) = protected(Full);
    report_devices(&mut desk, b1);
    desk.restart();
    let b1 = join(&mut desk, "b1", vec![]);
    desk.pass(4 * SECOND);
    say(&mut desk, b1, Ready, 16_000);
    refused(fail_over(&mut desk, false), "much newer");
    refused(fail_over(&mut desk, false), "power a1 off");
    let refusal = fail_over(&mut desk, false).unwrap_err();
    assert!(matches!(refusal, Refusal::RiskyFailover(_, Risk::SecondWriter, _)), "{refusal:?}");
}

#[test]
fn the_policy_allows_for_the_time_in_which_a_power_cut_is_noticed() {
    // By how many seconds the checkpoint is older than the end of the host's connection.
    for (older, is_fenced) in [(20, true), (40, false)] {
        let recovery =
            RecoveryLimits { fences: true, after_ns: 60 * SECOND, max_hosts: 1, reserve_hosts: 0 };
        let mut desk = Desk::with(Limits { recovery, ..Limits::default() });
        let (a1, b1) = protect_in(&mut desk, Standby);
        desk.pass(older * SECOND);
        desk.handle(Event::Disconnected(a1));
        desk.pass(61 * SECOND);
        say(&mut desk, b1, Ready, (older + 61) * 1000);
        assert_eq!(crate::recovery::task(&mut desk).is_some(), is_fenced, "{older}");
    }
}

#[test]
fn an_order_to_load_expires_in_a_long_outage_of_the_coordinators() {
    for (age_ms, takes_over) in [(8_000, true), (16_000, false)] {
        let (mut desk, a1, b1) = protected(Full);
        lose_primary(&mut desk, a1, b1);
        desk.restart();
        let b1 = join(&mut desk, "b1", vec![]);
        desk.pass(SECOND);
        say(&mut desk, b1, Loaded, age_ms);
        let is_taken_over = |desk: &Desk| pair(desk).unwrap().stage == PairStage::TakenOver;
        assert_eq!(is_taken_over(&desk), takes_over, "{age_ms}");
        assert_eq!(problems(&desk).is_empty(), takes_over, "{age_ms}");
        assert_eq!(fail_over(&mut desk, false).is_ok(), takes_over, "{age_ms}");
        fail_over(&mut desk, true).unwrap();
        say(&mut desk, b1, Loaded, age_ms);
        assert!(is_taken_over(&desk), "{age_ms}");
    }
}

#[test]
fn a_backup_does_not_take_over_beside_a_vm_on_a_third_host() {
    let (mut desk, a1, b1) = protected(Full);
    lose_primary(&mut desk, a1, b1);
    join(&mut desk, "c1", db(RunState::Running));
    say(&mut desk, b1, Loaded, 4000);
    assert_eq!(pair(&desk), None);
    assert_eq!(desk.fleet.protections(None)[0].host.as_str(), "a1");
}

#[test]
fn only_the_backup_of_a_planned_failover_hears_that_its_primary_is_paused() {
    use rackferry_model::protection::DeviceWriter::{Active, Paused};
    for (state, writer) in [(HandedOver, Paused), (Died, Active)] {
        let (mut desk, a1, b1) = protected(Standby);
        fail_over(&mut desk, false).unwrap();
        say(&mut desk, a1, state, 0);
        say(&mut desk, b1, Loaded, 0);
        assert_eq!(duties(&desk, b1).unwrap()[0].device_writer, Some(writer));
    }
}
