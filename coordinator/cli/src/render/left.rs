//! Table of the VMs that an evacuation leaves on its sources.

use std::collections::BTreeSet;

use rackferry_model::{
    End, EvacuationState, counted,
    view::{Evacuation, Host, MovedDefinition, Staying},
};

use super::plan::{shut_off, stays};
use crate::units::first_names;

/// So many of each kind are named in a headline.
const NAMED: usize = 3;

/// The rest of a result's headline: what has not moved, and what is left.
pub fn besides_moved(evacuation: &Evacuation) -> String {
    let Evacuation { vms, remaining, left_out, silent_hosts, .. } = evacuation;
    let left: BTreeSet<&str> = remaining.iter().chain(left_out).map(|one| &*one.vm).collect();
    let with = |end: End| vms.iter().filter(move |one| one.end == Some(end)).map(|one| &*one.vm);
    let elsewhere = |vm: &&str| !left.contains(vm);
    let not_moved = with(End::RolledBack).chain(with(End::Cancelled));
    let is_restore = evacuation.restores.is_some();
    let parts = [
        ("operator needed", with(End::Lost).collect()),
        (if is_restore { "not brought back" } else { "left on the sources" }, left.clone()),
        ("not moved", not_moved.filter(elsewhere).collect()),
        ("ended, or moved by others", with(End::Ended).filter(elsewhere).collect()),
        ("hosts with unknown VMs", silent_hosts.iter().map(String::as_str).collect()),
    ];
    let parts = parts.into_iter().filter(|(_, names)| !names.is_empty());
    let part = |(what, names)| format!("; {what}: {}", first_names(&Vec::from_iter(names), NAMED));
    parts.map(part).collect()
}

/// Domains that are shut off, and whose definitions have moved.
pub fn definitions(evacuation: &Evacuation) -> String {
    match evacuation.definitions.len() {
        0 => String::new(),
        all => {
            format!("\n\nMoved while shut off, {}:{}", counted(all, "domain"), shut_off(evacuation))
        }
    }
}

/// Domains that are shut off, and have yet to move.
pub fn pending_definitions(evacuation: &Evacuation) -> String {
    let all = &evacuation.pending_definitions;
    let line = |one: &MovedDefinition| match one.target_host.as_str() {
        "" => format!("\n    {}: waits on {}", one.vm, one.source_host),
        target => format!("\n    {}: {} -> {target}", one.vm, one.source_host),
    };
    let each: String = all.iter().map(line).collect();
    match all.len() {
        0 => each,
        count => format!("\n\nYet to move while shut off, {}:{each}", counted(count, "domain")),
    }
}

/// VMs that it does not move, if there are any. At its end those are left out that are named with
/// all that remains.
pub fn left_out(evacuation: &Evacuation) -> String {
    let remains = |one: &&Staying| evacuation.remaining.iter().any(|other| other.vm == one.vm);
    let vms: Vec<_> = evacuation.left_out.iter().filter(|one| !remains(one)).collect();
    let each: String = vms.iter().map(|one| stays(one)).collect();
    if vms.is_empty() { each } else { format!("\n\nLeft out, {}:{each}", counted(vms.len(), "VM")) }
}

/// What is on the sources at its end, if anything is, and hosts that do not say. Of a cancelled one
/// that is no news.
pub fn remaining(evacuation: &Evacuation) -> String {
    let Evacuation { remaining, silent_hosts, .. } = evacuation;
    let none = remaining.is_empty() && silent_hosts.is_empty();
    if none || evacuation.state == EvacuationState::Cancelled {
        return String::new();
    }
    if evacuation.state == EvacuationState::Done && remaining.is_empty() {
        let hosts = Vec::from_iter(silent_hosts.iter().map(String::as_str));
        return format!(
            "\n\nNo agent is connected on {}, so it is not known what runs there now.\nThat is \
             normal after a power-off. Switch no host off that is still on until this exits with \
             0: rackferry status {}",
            first_names(&hosts, NAMED),
            evacuation.id
        );
    }
    let mut text = format!("\n\nThe sources may not be empty, {}:", counted(remaining.len(), "VM"));
    remaining.iter().for_each(|one| text += &stays(one));
    for host in silent_hosts {
        text += &format!("\n    {host}: its agent is not connected, so its VMs are unknown");
    }
    text
}

/// What has come to the sources after they were empty, or may have.
pub fn since_end(vms: &[Staying]) -> String {
    let each: String = vms.iter().map(stays).collect();
    format!("The sources are not empty any more, or not known to be:{each}\n")
}

/// Whether the sources are empty, and which of them are cordoned, by the `hosts` of the site.
pub fn sources(evacuation: &Evacuation, are_empty: bool, hosts: &[Host]) -> String {
    let empty = if are_empty {
        "The sources are empty."
    } else {
        "The sources are not known to be empty: do not switch them off."
    };
    let is_named = |name: &str| evacuation.sources.iter().any(|it| it.eq_ignore_ascii_case(name));
    let sources = hosts.iter().filter(|host| is_named(&host.name) || is_named(&host.rack));
    let (cordoned, open): (Vec<_>, Vec<_>) = sources.partition(|host| host.cordoned);
    let open = Vec::from_iter(open.into_iter().map(|host| host.name.as_str()));
    let places = evacuation.sources.join(" ");
    let cordon = match (cordoned.is_empty(), open.is_empty()) {
        (true, true) => String::new(),
        (false, true) => format!(
            "\nThey stay cordoned until you run rackferry restore {places}, or rackferry uncordon {places}"
        ),
        (_, false) => format!("\nNo cordon keeps VMs from {}.", first_names(&open, NAMED)),
    };
    format!("\n\n{empty}{cordon}")
}
