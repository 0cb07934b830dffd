//! Protected VMs: where backups go, what is refused, and which copy continues.

use crate::common::{Desk, SECOND, vm};
use rackferry_fleet::{
    Connection, Event, Key, Limits, Link, LinkLimit, MigrationId, Moment, Order, Pair, PairStage,
    ProblemCode, ProtectRequest, Record, RecoveryLimits, Refusal, RunState, Said, Topology,
    VmReport, log_version,
};
use rackferry_model::protection::{
    Duty,
    ProtectionMode::{self, Full, Standby},
    ProtectionState, ReplicaCause, ReplicaReport,
    ReplicaState::{self, Died, Done, Failed, HandedOver, Hung, Loaded, Ready},
};

pub fn db(state: RunState) -> Vec<VmReport> {
    vec![vm("db", state)]
}

/// The first letter of a host is its rack.
pub fn join(desk: &mut Desk, host: &str, vms: Vec<VmReport>) -> Connection {
    let connection = desk.connect(host, &host[..1], host, vms);
    desk.say(connection, Said::Replicas(vec![]));
    connection
}

fn protect(desk: &mut Desk, mode: ProtectionMode, to: &[&str]) -> Result<bool, Refusal> {
    let (places, mode) = (to.iter().map(|&place| place.to_owned()).collect(), Some(mode));
    let request = ProtectRequest { vm: "db".into(), places, mode, budget_percent: None };
    desk.ask(|fleet, now, out| fleet.protect(request, now, out))
}

pub fn fail_over(desk: &mut Desk, force: bool) -> Result<(), Refusal> {
    desk.ask(|fleet, now, out| fleet.fail_over(&"db".into(), &"b1".into(), force, now, out))
}

pub fn unprotect(desk: &mut Desk, force: bool) -> Result<(), Refusal> {
    desk.ask(|fleet, now, out| fleet.unprotect(&"db".into(), force, now, out))
}

pub fn pair(desk: &Desk) -> Option<Pair> {
    match desk.log.get(&Key::Protection("db".into()))? {
        Record::Protection(record) => record.pair.clone(),
        _ => None,
    }
}

fn say_of(desk: &mut Desk, by: Connection, session: MigrationId, state: ReplicaState, age_ms: u64) {
    let (reason, figures) = Default::default();
    let report = ReplicaReport {
        vm: "db".into(),
        session,
        state,
        reason,
        cause: ReplicaCause::Other,
        age_ms,
        figures,
        has_devices: false,
        origin: None,
    };
    desk.say(by, Said::Replicas(vec![report]));
}

pub fn say(desk: &mut Desk, by: Connection, state: ReplicaState, age_ms: u64) {
    let session = pair(desk).expect("it has a backup").session;
    say_of(desk, by, session, state, age_ms);
}

pub fn duties(desk: &Desk, of: Connection) -> Option<&Vec<Duty>> {
    desk.orders.iter().rev().find_map(|(to, order)| match order {
        Order::Duties(list) if *to == of => Some(list),
        _ => None,
    })
}

fn problems(desk: &Desk) -> Vec<ProblemCode> {
    let all = desk.fleet.problems("0.1.0").into_iter();
    all.filter(|one| one.vm.is_some()).map(|one| one.kind).collect()
}

#[track_caller]
pub fn refused<T: std::fmt::Debug>(answer: Result<T, Refusal>, words: &str) {
    let why = answer.expect_err("it is refused").to_string();
    assert!(why.contains(words), "{why}");
}

/// `db` runs on a1, and b1 is empty.
fn site() -> (Desk, Connection, Connection) {
    let mut desk = Desk::new();
    let (a1, b1) = join_both(&mut desk);
    (desk, a1, b1)
}

fn join_both(desk: &mut Desk) -> (Connection, Connection) {
    (join(desk, "a1", db(RunState::Running)), join(desk, "b1", vec![]))
}

pub fn protected(mode: ProtectionMode) -> (Desk, Connection, Connection) {
    let mut desk = Desk::new();
    let (a1, b1) = protect_in(&mut desk, mode);
    (desk, a1, b1)
}

pub fn protect_in(desk: &mut Desk, mode: ProtectionMode) -> (Connection, Connection) {
    let (a1, b1) = join_both(desk);
    protect(desk, mode, &[]).expect("allowed");
    say(desk, a1, Ready, 0);
    say(desk, b1, Ready, 0);
    assert_eq!(pair(desk).expect("it has a backup").stage, PairStage::Protected);
    (a1, b1)
}

fn lose_primary(desk: &mut Desk, a1: Connection, b1: Connection) {
    desk.handle(Event::Disconnected(a1));
    desk.pass(4 * SECOND);
    say(desk, b1, Ready, 4000);
}

fn take_over(desk: &mut Desk, a1: Connection, b1: Connection) {
    lose_primary(desk, a1, b1);
    say(desk, b1, Loaded, 4000);
    assert_eq!(pair(desk).expect("it has a backup").stage, PairStage::TakenOver);
    desk.report(b1, db(RunState::Running));
    say(desk, b1, Done, 4000);
}

#[test]
fn a_backup_goes_to_another_rack_unless_a_place_is_named() {
    let (mut desk, _, b1) = site();
    join(&mut desk, "a2", vec![]);
    assert_eq!(protect(&mut desk, Standby, &[]), Ok(true));
    assert_eq!(duties(&desk, b1).unwrap()[0].spec_toml, "name = 'db'");
    assert_eq!(protect(&mut desk, Standby, &["a"]), Ok(false));
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "a2");
    assert!(duties(&desk, b1).unwrap().is_empty());
}

#[test]
fn a_refusal_gives_its_reason_and_changes_nothing() {
    let (mut desk, a1, b1) = site();
    refused(fail_over(&mut desk, true), "is not protected");
    refused(protect(&mut desk, Full, &["a"]), "another host than a1");
    desk.say(b1, Said::Report { memory_free_bytes: 0, vms: vec![] });
    refused(protect(&mut desk, Full, &[]), "no host takes its backup");
    desk.report(a1, db(RunState::Paused));
    refused(protect(&mut desk, Full, &[]), "not running");
    assert!(desk.fleet.protections(None).is_empty());
}

#[test]
fn older_agents_and_coordinators_take_no_part() {
    let (mut desk, ..) = site();
    let old = desk.connect("c1", "c", "c1", vec![]);
    refused(protect(&mut desk, Full, &["c"]), "too old");
    assert_eq!(duties(&desk, old), None);
    desk.fleet.set_log_version(log_version::PROTECTIONS - 1);
    assert_eq!(protect(&mut desk, Full, &[]), Err(Refusal::OlderCoordinator));
}

#[test]
fn a_backup_leaves_a_cordoned_host_once_another_takes_it() {
    let (mut desk, ..) = protected(Standby);
    desk.cordon("b1", true);
    desk.pass(SECOND);
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "b1");
    join(&mut desk, "b2", vec![]);
    desk.pass(SECOND);
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "b2");
}

#[test]
fn a_primary_gets_the_rate_of_its_link_also_from_a_new_leader() {
    let (mut desk, a1, _) = protected(Standby);
    let (a, b) = ("a".to_owned(), "b".to_owned());
    let links = vec![Link { name: "core0".into(), a, b, rate: 100_000_000, cost: 1 }];
    let racks = [("a", "a1"), ("b", "b1")].map(|(rack, host)| (rack.into(), [host.into()].into()));
    let topology = Topology { racks: racks.into(), links, ..Topology::default() };
    desk.import("core0", topology);
    let limits = [("core0".into(), Some(LinkLimit::Percent(40)))];
    desk.ask(|fleet, now, out| fleet.set_limits(&limits, now, out)).unwrap();
    let rate = Order::SetRate(pair(&desk).unwrap().session, Some(40_000_000));
    assert!(desk.told().contains(&(a1, rate.clone())));
    desk.restart();
    let a1 = join(&mut desk, "a1", db(RunState::Running));
    assert!(desk.told().contains(&(a1, rate)));
}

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
fn a_lost_backup_is_a_problem_and_is_made_again() {
    let (mut desk, _, b1) = protected(Full);
    assert!(problems(&desk).is_empty());
    say(&mut desk, b1, Failed, 0);
    assert_eq!(problems(&desk), [ProblemCode::Unprotected]);
    desk.pass(SECOND);
    assert_eq!(pair(&desk), None);
    desk.pass(SECOND);
    assert_eq!(pair(&desk).unwrap().stage, PairStage::Seeding);
}

#[test]
fn doctor_names_another_host_only_if_the_allowed_ones_can_never_take_the_backup() {
    let (mut desk, _, b1) = site();
    join(&mut desk, "c1", vec![]);
    protect(&mut desk, Full, &["b1"]).unwrap();
    say(&mut desk, b1, Failed, 0);
    desk.handle(Event::Disconnected(b1));
    let fix = |desk: &mut Desk| {
        desk.pass(4 * SECOND);
        let mut problems = desk.fleet.problems("0.1.0").into_iter();
        problems.find(|it| it.kind == ProblemCode::Unprotected).unwrap().fix
    };
    assert_eq!(fix(&mut desk), "it is retried; to retry now: rackferry protect db");
    desk.declare_dead("b1").unwrap();
    desk.pass(SECOND);
    desk.ask(|fleet, now, out| fleet.forget_host(&"b1".into(), now, out)).unwrap();
    assert_eq!(fix(&mut desk), "allow another host: rackferry protect db --to c1");
    protect(&mut desk, Full, &["c1"]).unwrap();
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "c1");
}

#[test]
fn a_new_installation_of_the_primarys_host_does_not_cost_the_backup() {
    let (mut desk, a1, b1) = protected(Standby);
    lose_primary(&mut desk, a1, b1);
    desk.declare_dead("a1").unwrap();
    // As its admission leaves the record.
    let Some(Record::Host(host)) = desk.log.get_mut(&Key::Host("a1".into())) else { panic!() };
    host.installation = Some("new".into());
    desk.restart();
    let a1 = join(&mut desk, "a1", vec![]);
    say(&mut desk, a1, Failed, 0);
    assert!(pair(&desk).is_some());
}

#[test]
fn a_new_setting_does_not_discard_the_backup_of_a_silent_primary() {
    let (mut desk, _, b1) = protected(Standby);
    desk.pass(4 * SECOND);
    say(&mut desk, b1, Ready, 4000);
    assert!(protect(&mut desk, Full, &[]).is_err());
}

#[test]
fn a_replaced_primary_may_not_start_from_its_old_disks() {
    let (mut desk, a1, b1) = protected(Full);
    take_over(&mut desk, a1, b1);
    desk.report(b1, db(RunState::Dead));
    assert!(desk.start(&"db".into(), &"a1".into()).is_some());
}

#[test]
fn a_copy_that_runs_on_after_its_removal_is_a_problem() {
    let (mut desk, a1, b1) = protected(Full);
    let session = pair(&desk).unwrap().session;
    take_over(&mut desk, a1, b1);
    let a1 = join(&mut desk, "a1", db(RunState::Running));
    say_of(&mut desk, a1, session, Done, 0);
    desk.pass(60 * SECOND);
    desk.report(a1, db(RunState::Running));
    assert!(problems(&desk).iter().any(|code| *code != ProblemCode::Unprotected));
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
fn a_domain_is_down_in_whichever_order_both_deaths_are_reported() {
    for order in ["pbl", "plb", "bpl", "blp", "lpb", "lbp"] {
        let listed = |state| vec![crate::common::domain("db", "uuid-1", state)];
        let mut desk = Desk::new();
        let a1 = join(&mut desk, "a1", listed(RunState::Running));
        let b1 = join(&mut desk, "b1", vec![]);
        protect(&mut desk, Full, &[]).unwrap();
        say(&mut desk, a1, Ready, 0);
        say(&mut desk, b1, Ready, 0);
        let session = pair(&desk).unwrap().session;
        for step in order.chars() {
            match step {
                'p' => say_of(&mut desk, a1, session, Died, 0),
                'b' => say_of(&mut desk, b1, session, Failed, 0),
                _ => desk.report(a1, listed(RunState::Dead)),
            }
        }
        assert_eq!(problems(&desk), [ProblemCode::VmDown], "{order}");
        desk.say(a1, Said::Replicas(vec![]));
        assert_eq!(problems(&desk), [ProblemCode::VmDown], "{order}");
    }
}

#[test]
fn a_new_start_ends_a_long_pause() {
    let (mut desk, a1, b1) = protected(Standby);
    for seconds in [2, 4, 1] {
        say(&mut desk, b1, Failed, 0);
        desk.pass(seconds * SECOND);
    }
    assert_eq!(pair(&desk), None);
    for state in [RunState::Dead, RunState::Running] {
        desk.report(a1, db(state));
        desk.pass(SECOND);
    }
    assert!(pair(&desk).is_some());
}

#[test]
fn the_pause_doubles_also_when_each_seeding_fails_late() {
    let (mut desk, _, b1) = site();
    protect(&mut desk, Standby, &[]).unwrap();
    for _ in 0..2 {
        desk.now = Moment(desk.now.0 + 660 * SECOND);
        say(&mut desk, b1, Failed, 0);
        desk.pass(2 * SECOND);
    }
    assert_eq!(pair(&desk), None);
}

#[test]
fn after_a_failover_a_vm_is_unprotected_until_its_new_backup_is_ready() {
    let (mut desk, a1, b1) = protected(Full);
    join(&mut desk, "c1", vec![]);
    take_over(&mut desk, a1, b1);
    assert_eq!(problems(&desk), [ProblemCode::Unprotected]);
}

/// Plays both agents through a planned failover.
pub fn hand_over(desk: &mut Desk, from: Connection, to: Connection) {
    say(desk, from, Ready, 0);
    say(desk, to, Ready, 0);
    let Pair { session, stage, .. } = pair(desk).expect("it has a backup");
    assert_eq!(stage, PairStage::HandingOver);
    say(desk, from, HandedOver, 0);
    say(desk, to, Loaded, 0);
    desk.report(to, db(RunState::Running));
    say_of(desk, to, session, Done, 0);
    desk.report(from, vec![]);
    say_of(desk, from, session, Done, 0);
    desk.say(from, Said::Replicas(vec![]));
}

#[test]
fn after_a_refusal_the_next_host_is_tried_before_a_failure_is_shown() {
    let (mut desk, _, b1) = site();
    let c1 = join(&mut desk, "c1", vec![]);
    protect(&mut desk, Standby, &[]).unwrap();
    say(&mut desk, b1, Failed, 0);
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "c1");
    assert_eq!(desk.fleet.protections(None)[0].reason, "");
    say(&mut desk, c1, Failed, 0);
    assert_eq!(pair(&desk), None);
    assert!(desk.fleet.protections(None)[0].reason.starts_with("on c1"));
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

fn report_devices(desk: &mut Desk, backup: Connection) {
    let session = pair(desk).unwrap().session;
    let (reason, figures, age_ms) = Default::default();
    let report = ReplicaReport {
        vm: "db".into(),
        session,
        state: Ready,
        has_devices: true,
        origin: None,
        reason,
        cause: ReplicaCause::Other,
        age_ms,
        figures,
    };
    desk.say(backup, Said::Replicas(vec![report]));
}

#[test]
fn a_backup_that_rolls_back_hears_of_a_start_on_a_third_host() {
    use rackferry_model::protection::{DeviceWriter::Gone, ReplicaTask};
    let (mut desk, a1, b1) = protected(Full);
    report_devices(&mut desk, b1);
    say(&mut desk, a1, Died, 0);
    say(&mut desk, b1, Loaded, 0);
    let order = |desk: &Desk| duties(desk, b1).map(|all| (all[0].task, all[0].device_writer));
    assert_eq!(order(&desk), Some((ReplicaTask::Run, Some(Gone))));
    join(&mut desk, "c1", db(RunState::Running));
    desk.pass(SECOND);
    assert_eq!(order(&desk), Some((ReplicaTask::Run, None)));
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
fn a_vm_is_not_shown_as_seeding_while_its_host_is_silent() {
    let (mut desk, a1, _) = site();
    protect(&mut desk, Full, &[]).unwrap();
    desk.pass(SECOND);
    desk.handle(Event::Disconnected(a1));
    assert_eq!(desk.fleet.protections(None)[0].state.0, Some(ProtectionState::Unknown));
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

#[test]
fn a_protected_domain_that_has_ended_is_reported_until_it_runs_or_is_unprotected() {
    for (is_started, has_moved) in [(true, false), (false, false), (true, true)] {
        let running = || vec![crate::common::domain("db", "uuid-1", RunState::Running)];
        let mut desk = Desk::new();
        let a1 = join(&mut desk, "a1", running());
        let b1 = join(&mut desk, "b1", vec![]);
        protect(&mut desk, Full, &[]).unwrap();
        say(&mut desk, b1, Ready, 0);
        say(&mut desk, a1, Ready, 0);
        say(&mut desk, a1, Failed, 0);
        if has_moved {
            // Its agent lists such a domain until the coordinator has heard of its end.
            let dead = crate::common::domain("db", "uuid-1", RunState::Dead);
            desk.report(a1, vec![VmReport { destroyed: true, ..dead }]);
        }
        desk.report(a1, vec![]);
        desk.restart();
        desk.pass(60 * SECOND);
        assert_eq!(problems(&desk), [ProblemCode::VmDown]);
        if !is_started {
            unprotect(&mut desk, false).unwrap();
            assert_eq!(problems(&desk), []);
        }
        join(&mut desk, "b1", vec![]);
        join(&mut desk, "a1", running());
        desk.pass(SECOND);
        assert_eq!(pair(&desk).is_some(), is_started);
    }
}

#[test]
fn a_paused_vm_that_only_its_protection_keeps_from_moving_says_so() {
    let reasons = [(true, rackferry_fleet::PAUSED_AND_PROTECTED), (false, "it is paused")];
    for (moves_paused, why) in reasons {
        let (mut desk, a1, _) = protected(Standby);
        desk.report(a1, vec![VmReport { moves_paused, ..vm("db", RunState::Paused) }]);
        assert_eq!(desk.fleet.candidate(&"db".into()).unwrap().obstacle.as_deref(), Some(why));
    }
}

#[test]
fn doctor_never_advises_removing_what_may_be_a_backup() {
    use crate::common::{domain, shut_off, unmanaged};
    let mut desk = Desk::new();
    join(&mut desk, "a1", vec![domain("db", "u1", RunState::Running)]);
    let b1 = join(&mut desk, "b1", vec![]);
    // Whether the fix for each problem of the VM on b1 has a command.
    let commands = |desk: &Desk| -> Vec<bool> {
        let all = desk.fleet.problems("0.1.0").into_iter();
        let of_b1 = all.filter(|it| it.vm.is_some() && it.host.as_str() == "b1");
        of_b1
            .map(|it| it.repairable || it.fix.contains("virsh") || it.fix.contains("destroy"))
            .collect()
    };
    desk.say(b1, Said::Strangers(shut_off("db", "u1")));
    assert_eq!(commands(&desk), [true], "a definition is left");

    protect(&mut desk, Standby, &[]).unwrap();
    assert_eq!(commands(&desk), [false; 0], "the backup is defined");
    desk.say(b1, Said::Strangers(unmanaged("db", "u1")));
    assert_eq!(commands(&desk), [false; 0], "its QEMU has started");

    desk.say(b1, Said::Strangers(shut_off("db", "u1")));
    say(&mut desk, b1, Failed, 0);
    assert_eq!(pair(&desk), None);
    assert_eq!(commands(&desk), [false], "the backup is being removed");
    desk.say(b1, Said::Replicas(vec![]));
    assert_eq!(commands(&desk), [false], "the next backup is due");
    unprotect(&mut desk, true).unwrap();
    assert_eq!(commands(&desk), [true], "no backup will come");
}
