//! Protected VMs. This file plays the agents of a pair for all tests that need one.

mod backups;
mod failover;
mod reports;

use rackferry_fleet::{
    Connection, Event, Key, MigrationId, Order, Pair, PairStage, ProblemCode, ProtectRequest,
    Record, Refusal, RunState, Said, VmReport,
};
use rackferry_model::protection::ReplicaState::{Done, HandedOver, Loaded, Ready};
use rackferry_model::protection::{
    Duty, ProtectionMode, ReplicaCause, ReplicaReport, ReplicaState,
};

use crate::common::{Desk, SECOND, vm};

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
