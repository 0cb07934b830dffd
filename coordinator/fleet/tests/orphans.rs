//! Pairs that restored coordinators learn from their agents.

use rackferry_fleet::{Connection, Event, Key, MigrationId, Numbers, Record, RunState, Said};
use rackferry_model::protection::{
    ReplicaOrigin, ReplicaReport,
    ReplicaRole::{self, Backup, Primary, Successor},
    ReplicaState::{self, Failed, HandedOver, Loaded},
    ReplicaTask::{self, Remove, Replicate, Run},
};

use crate::common::{Desk, SECOND};
use crate::protection::{db, duties, join, refused, unprotect};

fn say(desk: &mut Desk, by: Connection, role: ReplicaRole, state: ReplicaState) {
    let peer = if role == Primary { "b1" } else { "a1" }.into();
    let origin = Some(ReplicaOrigin { incarnation: 0, peer, role });
    let (reason, cause, figures, age_ms, has_devices) = Default::default();
    let (vm, session) = ("db".into(), MigrationId(7));
    let report =
        ReplicaReport { vm, session, state, has_devices, origin, reason, cause, age_ms, figures };
    desk.say(by, Said::Replicas(vec![report]));
}

fn task(desk: &Desk, of: Connection) -> Option<ReplicaTask> {
    duties(desk, of).unwrap().first().map(|duty| duty.task)
}

/// a1 had paused `db` for a failover to b1.
fn restored() -> (Desk, Connection) {
    let mut desk = Desk::new();
    let mut numbers = Numbers::default();
    numbers.jump(1);
    desk.log.insert(Key::Numbers, Record::Numbers(numbers));
    desk.restart();
    let a1 = desk.connect("a1", "a", "a1", db(RunState::Paused));
    say(&mut desk, a1, Primary, HandedOver);
    assert_eq!(task(&desk, a1), Some(Replicate));
    (desk, a1)
}

#[test]
fn a_primary_is_released_by_its_backup_or_by_force() {
    for is_forced in [false, true] {
        let (mut desk, a1) = restored();
        refused(unprotect(&mut desk, false), "start the agent of b1");
        let b1 = join(&mut desk, "b1", vec![]);
        desk.pass(SECOND);
        assert_eq!(task(&desk, a1), Some(Replicate), "its backup may have run, and ended");
        if is_forced {
            unprotect(&mut desk, true).unwrap();
        } else {
            say(&mut desk, b1, Backup, Loaded);
        }
        say(&mut desk, a1, Primary, HandedOver);
        assert_eq!([task(&desk, a1), task(&desk, b1)], [None; 2]);
        desk.say(a1, Said::Replicas(vec![]));
        desk.pass(SECOND);
        assert!(!desk.log.contains_key(&Key::Protection("db".into())));
    }
}

#[test]
fn a_failover_that_was_decided_is_completed() {
    let (mut desk, a1) = restored();
    let b1 = join(&mut desk, "b1", vec![]);
    say(&mut desk, b1, Successor, Loaded);
    assert_eq!(task(&desk, b1), Some(Run));
    refused(unprotect(&mut desk, true), "wait until b1");
    desk.report(b1, db(RunState::Running));
    desk.pass(SECOND);
    assert_eq!((task(&desk, a1), desk.vm("db").owner.as_str()), (Some(Remove), "b1"));
}

#[test]
fn a_successor_that_falls_silent_blocks_starts_and_its_primary_for_good() {
    let (mut desk, a1) = restored();
    let b1 = join(&mut desk, "b1", vec![]);
    say(&mut desk, b1, Successor, Failed);
    desk.handle(Event::Disconnected(b1));
    refused(unprotect(&mut desk, true), "vm destroy db");
    desk.report(a1, vec![]);
    desk.restart();
    join(&mut desk, "a1", vec![]);
    desk.pass(SECOND);
    assert_eq!(desk.start(&"db".into(), &"a1".into()).unwrap().host.as_str(), "b1");
    unprotect(&mut desk, true).unwrap();
    assert_eq!(desk.start(&"db".into(), &"a1".into()), None);
}
