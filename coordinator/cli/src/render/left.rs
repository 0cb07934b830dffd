//! Table of the VMs that an evacuation leaves on its sources.

use rackferry_model::{
    EvacuationState,
    view::{Evacuation, Staying},
};

use super::plan::{shut_off, stays};

/// Domains that are shut off, and whose definitions have moved.
pub fn definitions(evacuation: &Evacuation) -> String {
    match evacuation.definitions.len() {
        0 => String::new(),
        all => format!("\n\nMoved while shut off, {all} domains:{}", shut_off(evacuation)),
    }
}

/// VMs that it does not move, if there are any. At its end those are left out that are named with
/// all that remains.
pub fn left_out(evacuation: &Evacuation) -> String {
    let remains = |one: &&Staying| evacuation.remaining.iter().any(|other| other.vm == one.vm);
    let vms: Vec<_> = evacuation.left_out.iter().filter(|one| !remains(one)).collect();
    let each: String = vms.iter().map(|one| stays(one)).collect();
    if vms.is_empty() { each } else { format!("\n\nLeft out, {} VMs:{each}", vms.len()) }
}

/// What is on the sources at its end, if anything is, and hosts that do not say. Of a cancelled one
/// that is no news.
pub fn remaining(evacuation: &Evacuation) -> String {
    let Evacuation { remaining, silent_hosts, .. } = evacuation;
    let none = remaining.is_empty() && silent_hosts.is_empty();
    if none || evacuation.state == EvacuationState::Cancelled {
        return String::new();
    }
    let mut text = format!("\n\nThe sources may not be empty, {} VMs:", remaining.len());
    remaining.iter().for_each(|one| text += &stays(one));
    for host in silent_hosts {
        text += &format!("\n    {host}: its agent is not connected, so its VMs are unknown");
    }
    text
}

/// What lets the sources take VMs again.
pub fn sources_stay_cordoned(evacuation: &Evacuation) -> String {
    let cordons = !evacuation.evacuation_options.no_cordon && evacuation.restores.is_none();
    if !cordons || evacuation.state == EvacuationState::Cancelled {
        return String::new();
    }
    let sources = evacuation.sources.join(" ");
    format!(
        "\n\nThe sources stay cordoned. To let them accept VMs again: rackferry uncordon {sources}"
    )
}
