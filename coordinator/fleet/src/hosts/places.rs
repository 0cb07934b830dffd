//! Lookup of racks and hosts by name.

use std::collections::BTreeSet;

use rackferry_model::{HostName, RackName};

use crate::{refusal::Refusal, state::State};

/// Hosts of racks and hosts, each once, in order of their names.
pub(crate) fn resolve(state: &State, places: &[String]) -> Result<Vec<HostName>, Refusal> {
    let mut hosts = Vec::new();
    for place in places {
        let name = spelled(state, place);
        let before = hosts.len();
        hosts.extend(state.store.index().hosts_of_rack(&name.into()).cloned());
        let host = HostName::from(name);
        hosts.extend(state.store.hosts().contains_key(&host).then_some(host));
        if hosts.len() == before {
            return Err(unknown_place(state, place));
        }
    }
    hosts.sort();
    hosts.dedup();
    Ok(hosts)
}

/// The name of a place as the site has it: where no rack and no host has this one, capitals do
/// not count.
pub(crate) fn spelled<'a>(state: &'a State, place: &'a str) -> &'a str {
    let hosts = state.store.hosts();
    let is_rack = || state.store.index().hosts_of_rack(&place.into()).next().is_some();
    if hosts.contains_key(&place.into()) || is_rack() {
        return place;
    }
    let known = hosts.values().flat_map(|host| [host.name.as_str(), host.rack.as_str()]);
    let alike: BTreeSet<&str> = known.filter(|name| name.eq_ignore_ascii_case(place)).collect();
    match alike.first() {
        Some(only) if alike.len() == 1 => only,
        _ => place,
    }
}

fn unknown_place(state: &State, place: &str) -> Refusal {
    let racks = state.topology().map(|known| &known.racks);
    let listed = racks.and_then(|racks| match racks.get(&RackName::from(place)) {
        Some(hosts) => Some(hosts.len()),
        None => racks.values().any(|hosts| hosts.contains(&place.into())).then_some(1),
    });
    match listed {
        Some(hosts) => Refusal::NeverConnected(place.to_owned(), hosts),
        None => Refusal::UnknownPlace(place.to_owned()),
    }
}
