//! Agents' claims about their hosts against the inventory.

use crate::common::{Desk, MIB, request, vm};
use rackferry_fleet::{BootId, Connection, Event, Hello, Refusal, RunState, Topology};

/// Rack a with four VMs, rack b with a host, and a host of rack e that counts itself to rack b,
/// with a PiB of memory.
fn site(memory: &[(&str, u64)]) -> Desk {
    let mut desk = Desk::new();
    let vms = ["v1", "v2", "v3", "v4"].map(|name| vm(name, RunState::Running));
    desk.connect("a1", "a", "a1", vms.to_vec());
    desk.connect("b1", "b", "b1", vec![]);
    let racks = [("a", "a1"), ("b", "b1"), ("e", "evil")];
    let topology = Topology {
        racks: racks.map(|(rack, host)| (rack.into(), [host.into()].into())).into(),
        memory: memory.iter().map(|&(host, bytes)| (host.into(), bytes)).collect(),
        ..Topology::default()
    };
    desk.import("x", topology);
    let hello = Hello {
        host: "evil".into(),
        rack: "b".into(),
        page_addr: "e:1".into(),
        memory_bytes: 1 << 50,
        agent_version: "0.1.0".into(),
        dedup_domains: false,
        boot: BootId::new("e"),
        installation: None,
        vms: vec![],
    };
    desk.handle(Event::Connected(Connection(99), hello));
    desk
}

fn targets(desk: &Desk, target: &str) -> Result<Vec<String>, Refusal> {
    let plan = desk.fleet.plan_evacuation(&request("a", target))?;
    Ok(plan.moves.iter().map(|one| one.target.to_string()).collect())
}

#[test]
fn a_host_attracts_no_vms_of_a_rack_that_it_only_claims() {
    let desk = site(&[]);
    assert_eq!(targets(&desk, "b").unwrap(), ["b1"; 4]);
    assert_eq!(targets(&desk, "evil").unwrap(), ["evil"; 4], "a person has named it");
}

#[test]
fn a_host_has_no_more_memory_than_the_inventory_says() {
    let desk = site(&[("evil", 300 * MIB)]);
    assert!(matches!(targets(&desk, "evil"), Err(Refusal::DoesNotFit(_))));
    let desk = site(&[("evil", 400 * MIB)]);
    assert_eq!(targets(&desk, "evil").unwrap().len(), 4);
}
