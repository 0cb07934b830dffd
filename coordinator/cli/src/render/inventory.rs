//! Tables of hosts and VMs.

use rackferry_model::{
    DedupDomain, Listed, Ownership,
    view::{Card, Host, Problem, Vm},
};

use super::{doctor, fields, table};
use crate::units::{bytes, utc};

/// VMs and their owners.
pub fn vms(vms: &[Vm]) -> String {
    if vms.is_empty() {
        return "No VMs.".to_owned();
    }
    let separates = vms.iter().any(|vm| dedup_domain(vm).is_some());
    let rows = vms.iter().map(|vm| {
        let id = vm.migration_id.clone().unwrap_or_default();
        let moving =
            if vm.ownership == Ownership::Stable { id } else { format!("{id} {}", vm.ownership) };
        let mut row = vec![
            vm.name.clone(),
            vm.host.clone(),
            vm.rack.clone(),
            vm.condition.to_string(),
            bytes(vm.memory_bytes),
            vm.generation.to_string(),
            moving,
        ];
        row.extend(separates.then(|| vm.dedup_domain.clone()));
        row.push(labels(vm));
        row
    });
    let labelled = if vms.iter().all(|vm| vm.labels.is_empty()) { "" } else { "labels" };
    let mut header = vec!["vm", "host", "rack", "state", "memory", "generation", "move"];
    header.extend(separates.then_some("dedup domain"));
    header.push(labelled);
    table(&header, &["memory", "generation"], rows)
}

/// None in a site that has only one.
pub fn dedup_domain(vm: &Vm) -> Option<String> {
    (vm.dedup_domain != DedupDomain::site().as_str()).then(|| vm.dedup_domain.clone())
}

pub fn labels(vm: &Vm) -> String {
    vm.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// One host with its VMs and problems.
pub fn host(host: &Host, owned: &[Vm], problems: &[Problem]) -> String {
    let free = if host.connected {
        format!(", {} free", bytes(host.memory_free_bytes))
    } else {
        String::new()
    };
    let cordon = host.cordon.as_ref();
    let about = fields([
        ("address", host.page_addr.clone()),
        ("version", host.agent_version.clone()),
        ("memory", bytes(host.memory_bytes) + &free),
        ("migrations", format!("{} outgoing, {} incoming", host.outgoing, host.incoming)),
        ("left images", host.left_image_bytes.map(bytes).unwrap_or_default()),
        ("note", note(host)),
        ("cordoned by", cordon.and_then(|it| it.by.clone()).unwrap_or_default()),
        ("since", cordon.and_then(|it| it.since_unix_ms).map(utc).unwrap_or_default()),
    ]);
    let agent = if host.connected { "connected" } else { "away" };
    let mut parts =
        vec![format!("Host {}  rack {}  agent {agent}{about}", host.name, host.rack), vms(owned)];
    parts.extend(cards(std::slice::from_ref(host)));
    parts.push(doctor::list(problems));
    parts.join("\n\n").trim_end().to_owned()
}

/// Hosts and whether their agents are connected.
pub fn hosts(hosts: &[Host]) -> String {
    if hosts.is_empty() {
        return "No hosts.".to_owned();
    }
    let rows = hosts.iter().map(|host| {
        let free = if host.connected { bytes(host.memory_free_bytes) } else { "-".to_owned() };
        vec![
            host.name.clone(),
            host.rack.clone(),
            if host.connected { "connected" } else { "away" }.to_owned(),
            bytes(host.memory_bytes),
            free,
            host.vms.to_string(),
            host.outgoing.to_string(),
            host.incoming.to_string(),
            host.agent_version.clone(),
            note(host),
        ]
    });
    let header = ["host", "rack", "agent", "memory", "free", "vms", "out", "in", "version", "note"];
    let all = table(&header, &["memory", "free", "vms", "out", "in"], rows);
    match cards(hosts) {
        Some(cards) => format!("{all}\n\n{cards}"),
        None => all,
    }
}

/// Cards whose virtual functions VMs can have, if there are any.
fn cards(hosts: &[Host]) -> Option<String> {
    let cards = hosts.iter().flat_map(|host| host.cards.iter().map(move |card| (host, card)));
    let row = |(host, card): (&Host, &Card)| {
        vec![
            host.name.clone(),
            card.kind.clone(),
            card.address.clone(),
            card.interface.clone(),
            if card.link_up { "up" } else { "down" }.to_owned(),
            format!("{}/{}", card.free, card.functions),
            card.driver.clone(),
            card.firmware.clone(),
        ]
    };
    let rows: Vec<_> = cards.map(row).collect();
    let header = ["host", "kind", "card", "interface", "link", "free", "driver", "firmware"];
    (!rows.is_empty()).then(|| table(&header, &["free"], rows))
}

/// What else is to be known of a host.
fn note(host: &Host) -> String {
    let mut notes = Vec::from_iter(host.manager_note.clone());
    if host.declared_dead {
        notes.push("declared dead".to_owned());
    }
    if host.cordoned {
        let reason = host.cordon.as_ref().and_then(|cordon| cordon.reason.as_ref());
        notes.push(reason.map_or_else(|| "cordoned".to_owned(), |why| format!("cordoned: {why}")));
    }
    match host.listed {
        None | Some(Listed::Yes) => {}
        Some(Listed::No) => notes.push("not in inventory".to_owned()),
        Some(Listed::Elsewhere) => notes.push(format!(
            "in rack {} according to the inventory",
            host.listed_rack.as_deref().unwrap_or_default()
        )),
    }
    notes.join(", ")
}
