//! Addresses that carriers divert, and the migrations that they report.

use rackferry_fleet::{Connection, MigrationId, Order, Outcome, Phase, Said};
use rackferry_model::carrier::{CarriedVm, CarrierReport};
use rackferry_model::manager::{ManagedMigrationState as Its, ManagedVmState as Vm};

use super::{Cloud, WORKS};
use crate::common::{SECOND, progress};

pub(super) fn carrier(addresses: &[&str], vms: Vec<CarriedVm>) -> Said {
    let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
    Said::Carrier(CarrierReport { addresses, vms, ..CarrierReport::default() })
}

pub(super) fn carried(migration: Option<u64>, outcome: Option<Outcome>) -> CarriedVm {
    let (name, uuid, target, reason) = ("v0".into(), "u0".into(), "b1".into(), String::new());
    CarriedVm {
        session: 7,
        migration: migration.map(MigrationId),
        name,
        uuid,
        target,
        memory_bytes: 0,
        progress: progress(0.5),
        outcome,
        reason,
        is_encrypted: false,
        is_unparsed: false,
    }
}

#[test]
fn an_address_of_several_hosts_is_diverted_to_none() {
    let Cloud { mut desk, .. } = Cloud::new(1, WORKS);
    desk.say(Connection(1), carrier(&["10.1.0.1", "192.168.122.1"], vec![]));
    desk.say(Connection(2), carrier(&["192.168.122.1"], vec![]));
    desk.told();
    (0..2).for_each(|_| desk.pass(SECOND));
    let [(_, Order::Carriers(peers)), _] = &desk.told()[..] else {
        panic!("each carrier is told once")
    };
    assert_eq!(
        format!("{:?}", peers.iter().map(|peer| &peer.addresses).collect::<Vec<_>>()),
        "[[10.1.0.1]]"
    );
}

#[test]
fn a_carried_migration_is_recorded_once_whichever_coordinator_leads() {
    let Cloud { mut desk, .. } = Cloud::new(1, WORKS);
    desk.say(Connection(1), carrier(&[], vec![carried(None, None)]));
    desk.restart();
    let source = desk.connect("a1", "a", "boot", vec![]);
    for vm in [carried(None, None), carried(Some(1), None)] {
        desk.say(source, carrier(&[], vec![vm]));
        assert_eq!(desk.phase(1), Phase::Copying);
    }
    assert_eq!(desk.told().iter().filter(|(_, order)| matches!(order, Order::Carry(_))).count(), 1);
    (0..2)
        .for_each(|_| desk.say(source, carrier(&[], vec![carried(Some(1), Some(Outcome::Moved))])));
    assert_eq!((desk.phase(1), desk.fleet.migrations().count()), (Phase::Done, 1));
}

#[test]
fn the_next_migration_is_requested_when_a_stream_has_arrived() {
    for (outcome, starts) in [(Outcome::Moved, 2), (Outcome::RolledBack, 1)] {
        let mut cloud = Cloud::new(3, (Its::Running, Vm::Busy));
        cloud.evacuate(10);
        assert_eq!(cloud.starts, 1);
        cloud.desk.say(Connection(1), carrier(&[], vec![carried(Some(1), Some(outcome))]));
        cloud.pass(10);
        assert_eq!(cloud.starts, starts);
    }
}

#[test]
fn addresses_that_are_not_diverted_are_a_problem() {
    let Cloud { mut desk, .. } = Cloud::new(0, WORKS);
    let addresses = vec!["10.1.0.1".parse().unwrap()];
    let report = CarrierReport { addresses, omitted_addresses: 9, ..CarrierReport::default() };
    desk.say(Connection(2), Said::Carrier(report));
    let problems = format!("{:?}", desk.fleet.problems(""));
    assert!(problems.contains("9 of its addresses are not carried"), "{problems}");
}

#[test]
fn a_migration_is_alone_only_while_no_other_needs_its_links() {
    let Cloud { mut desk, .. } = Cloud::new(2, WORKS);
    let mut told = |vms: Vec<CarriedVm>| {
        desk.say(Connection(1), carrier(&[], vms));
        desk.told().iter().find_map(|(_, order)| match order {
            Order::Carry(order) if order.session == 7 => Some(order.is_alone),
            _ => None,
        })
    };
    let other = |vm| CarriedVm { session: 8, name: "v1".into(), uuid: "u1".into(), ..vm };
    assert_eq!(told(vec![carried(None, None)]), Some(true));
    assert_eq!(told(vec![other(carried(None, None)), carried(Some(1), None)]), Some(false));
    let moved = other(carried(Some(2), Some(Outcome::Moved)));
    assert_eq!(told(vec![moved, carried(Some(1), None)]), Some(true));
}
