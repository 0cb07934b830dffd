//! Tables of the inventory, of links and their limits.

use rackferry_model::{
    counted, counted_as,
    view::{Host, Inventory, Lane, Limit, Link, Summary},
};
use rackferry_text::unit::show_rate;

use super::{inventory::hosts, table};

/// Links, what they may carry, and what moves cross them.
pub fn links(links: &[Link]) -> String {
    if links.is_empty() {
        return "No links. Import an inventory with: rackferry inventory import FILE".to_owned();
    }
    let rows = links.iter().map(|link| {
        let known = link.in_inventory;
        let way =
            |from: &str, to: &str| if known { format!("{from} -> {to}") } else { "-".to_owned() };
        vec![
            link.name.clone(),
            way(&link.a, &link.b),
            if known { show_rate(link.bytes_per_second) } else { "not in inventory".to_owned() },
            match link.in_force.as_ref().filter(|limit| !limit.evacuations.is_empty()) {
                Some(limit) => show_rate(limit.bytes_per_second),
                None => own_limit(link),
            },
            used(link.forth),
            used(link.back),
        ]
    });
    let header = ["link", "forth", "rate", "limit", "moves forth", "moves back"];
    let table = table(&header, &["rate", "limit", "moves forth", "moves back"], rows);
    let shared = links.iter().filter(|link| !link.evacuation_limits.is_empty());
    shared.fold(table, |text, link| format!("{text}\n{}: {}", link.name, other_limits(link)))
}

fn own_limit(link: &Link) -> String {
    link.limit.as_ref().map_or_else(|| "off".to_owned(), |of| shown(of, link))
}

/// Where the limit in force comes from, and all limits; empty if no evacuation has one.
pub fn other_limits(link: &Link) -> String {
    if link.evacuation_limits.is_empty() {
        return String::new();
    }
    let origin = match link.in_force.as_ref().map(|limit| limit.evacuations.join(" and ")) {
        None => "other migrations have no limit".to_owned(),
        Some(evacuations) if evacuations.is_empty() => "the link's own limit applies".to_owned(),
        Some(evacuations) => format!("limited by --link-limit of {evacuations}"),
    };
    let each = link.evacuation_limits.iter();
    let each = each.map(|one| format!("{} {}", one.evacuation, show_rate(one.bytes_per_second)));
    format!("{origin} ({}; the link's own: {})", Vec::from_iter(each).join(", "), own_limit(link))
}

/// A line for each link whose own limit is below that of an evacuation.
pub fn lower_limits(links: &[Link], evacuation: &str) -> String {
    let lower = links.iter().filter(|link| {
        let asked = link.evacuation_limits.iter().find(|one| one.evacuation == evacuation);
        asked.zip(link.allowed()).is_some_and(|(asked, own)| own < asked.bytes_per_second)
    });
    let line = |link: &Link| {
        format!("\nThe own limit of {} is lower, and in force: {}", link.name, own_limit(link))
    };
    lower.map(line).collect()
}

/// A limit, and what it comes to.
fn shown(of: &Limit, link: &Link) -> String {
    match of.percent.zip(link.allowed()) {
        Some((percent, rate)) if link.in_inventory => format!("{} ({percent} %)", show_rate(rate)),
        _ => limit(of),
    }
}

pub fn limit(limit: &Limit) -> String {
    let percent = limit.percent.map(|percent| format!("{percent} %"));
    percent.or(limit.bytes_per_second.map(show_rate)).unwrap_or_else(|| "off".to_owned())
}

fn used(lane: Lane) -> String {
    match (lane.moves, lane.allotted_bytes_per_second) {
        (0, _) => "-".to_owned(),
        (moves, 0) => moves.to_string(),
        (moves, rate) => format!("{moves} at {}", show_rate(rate)),
    }
}

/// The inventory, and what is not as it says.
pub fn inventory(inventory: &Inventory) -> String {
    let Some(summary) = inventory.summary.as_ref().filter(|_| !inventory.text.is_empty()) else {
        return "No inventory. Import one with: rackferry inventory import FILE".to_owned();
    };
    let rows = inventory.racks.iter().map(|rack| {
        let connected = rack.hosts.len() - rack.away.len().min(rack.hosts.len());
        let hosts = rack.hosts.len().to_string();
        vec![rack.name.clone(), hosts, connected.to_string(), rack.away.join(", ")]
    });
    let racks = table(&["rack", "hosts", "connected", "away"], &["hosts", "connected"], rows);
    let mut text = format!("{}\n\n{racks}\n\n{}", counts(summary), links(&inventory.links));
    if !inventory.strangers.is_empty() {
        text += &format!("\n\nDifferent from the inventory:\n{}", hosts(&inventory.strangers));
    }
    text
}

/// What an import has done.
pub fn imported(changed: bool, summary: &Summary) -> String {
    let word = if changed { "imported" } else { "unchanged" };
    format!("{word}: {}", counts(summary))
}

/// A file without mistakes.
pub fn checked(name: &str, summary: &Summary) -> String {
    format!("{name}: no mistakes; {}", counts(summary))
}

fn counts(summary: &Summary) -> String {
    let Summary { racks, hosts, spines, links, policies, vms } = summary;
    format!(
        "{}, {}, {}, {}, {}, labels of {}",
        counted(racks, "rack"),
        counted(hosts, "host"),
        counted(spines, "spine"),
        counted(links, "link"),
        counted_as(policies, "policy", "policies"),
        counted(vms, "VM")
    )
}

/// A host that was declared dead; `renamed`: the name under which its installation goes on.
pub fn declared_dead(host: &Host, renamed: Option<&str>) -> String {
    match (host.vms, renamed) {
        (1.., Some(new)) => {
            format!("{} is dead; {new} now owns the VMs that run on {new}", host.name)
        }
        (0, _) => {
            format!("{0} is dead; to remove it from lists: rackferry host forget {0}", host.name)
        }
        (vms, None) => format!(
            "{0} is dead and owns {1} elsewhere from its disks, but only if {0} is powered off; or: rackferry vm forget VM",
            host.name,
            counted_as(vms, "VM: start it", "VMs: start each of them")
        ),
    }
}

/// A host or a VM that was forgotten.
pub fn forgotten(name: &str) -> String {
    format!("{name} is forgotten")
}

/// Hosts that were cordoned, or opened again.
pub fn cordoned(hosts: &[Host], cordoned: bool) -> String {
    let (kept, changed): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|host| host.cordoned && !cordoned);
    let names: Vec<&str> = changed.iter().map(|host| host.name.as_str()).collect();
    let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let mut text = format!("{}: {names}", if cordoned { "cordoned" } else { "open" });
    for Host { name, cordon, .. } in kept {
        let why = cordon.as_ref().and_then(|it| it.reason.as_deref()).unwrap_or_default();
        text += &format!("\n{name} stays cordoned ({why}); to open it: rackferry uncordon {name}");
    }
    text
}
