//! Migrations and evacuations of protected VMs, and of their backups.

use rackferry_fleet::{EvacuationId, Event, Key, Order, Phase, Record, Said};
use rackferry_model::protection::{
    ProtectionMode::{Full, Standby},
    ReplicaState::{Failed, Ready},
};

use crate::common::{Desk, SECOND};
use crate::protection::{hand_over, join, pair, protected, say};

fn is_emptied(desk: &Desk, id: EvacuationId) -> bool {
    let record = desk.log.get(&Key::Evacuation(id));
    matches!(record, Some(Record::Evacuation(it)) if it.ended.is_some() && it.remains.vms.is_empty())
}

#[test]
fn an_evacuation_fails_over_to_a_target_that_only_has_room_for_the_backup() {
    let (mut desk, a1, b1) = protected(Full);
    desk.say(b1, Said::Report { memory_free_bytes: 0, vms: vec![] });
    let id = desk.evacuate("a", "b");
    hand_over(&mut desk, a1, b1);
    assert!(is_emptied(&desk, id));
    assert!(!desk.told().iter().any(|(_, order)| matches!(order, Order::PrepareTarget(_))));
}

#[test]
fn a_backup_first_moves_to_the_target_of_a_migration() {
    let (mut desk, a1, _) = protected(Standby);
    let c1 = join(&mut desk, "c1", vec![]);
    let first = desk.migrate("db", "c1").unwrap();
    desk.pass(SECOND);
    say(&mut desk, c1, Failed, 0);
    assert_eq!(desk.phase(first.0), Phase::RolledBack);
    let second = desk.evacuate("a", "c");
    desk.pass(SECOND);
    hand_over(&mut desk, a1, c1);
    assert!(is_emptied(&desk, second));
}

#[test]
fn the_evacuation_of_a_backups_host_ends_when_the_backup_is_gone() {
    let (mut desk, _, b1) = protected(Standby);
    join(&mut desk, "c1", vec![]);
    let id = desk.evacuate("b", "c");
    desk.pass(SECOND);
    assert!(pair(&desk).unwrap().backup.as_str() == "c1" && !is_emptied(&desk, id));
    desk.say(b1, Said::Replicas(vec![]));
    assert!(is_emptied(&desk, id));
}

#[test]
fn an_evacuation_does_not_wait_for_ever_for_a_silent_backup() {
    let (mut desk, a1, b1) = protected(Standby);
    join(&mut desk, "b2", vec![]);
    desk.handle(Event::Disconnected(b1));
    let id = desk.evacuate("a", "b");
    for _ in 0..60 {
        desk.pass(60 * SECOND);
        if pair(&desk).is_none_or(|pair| pair.backup.as_str() != "b1") {
            return;
        }
        say(&mut desk, a1, Ready, 0);
    }
    let record = desk.log.get(&Key::Evacuation(id));
    assert!(matches!(record, Some(Record::Evacuation(it)) if it.ended.is_some()));
}
