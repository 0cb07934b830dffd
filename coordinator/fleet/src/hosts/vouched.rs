//! Silent hosts that can have got no domain behind their agents' backs (decision 222). A cordon does not
//! show that, because `virsh` ignores it, and neither does a fence, because a host can be turned on again.

use rackferry_model::HostName;

use super::places;
use crate::{
    records::{MINUTE_NS, Moment},
    refusal::Refusal,
    state::State,
};

/// No fenced host boots and takes a domain within this of its fence.
const STILL_OFF_NS: u64 = MINUTE_NS;

/// An operator gives that word for a host. It lasts until the host's agent connects.
pub(crate) fn vouch(state: &mut State, host: &HostName) {
    if state.store.host(host).is_some_and(|record| !record.is_vouched_for) {
        state.store.change_host(host, |record| record.is_vouched_for = true);
    }
}

/// Takes that word for the hosts of racks and hosts. It is about the silence that lasts now, so a
/// connected host is refused, and nothing happens then.
pub(crate) fn vouch_for_all(state: &mut State, places: &[String]) -> Result<(), Refusal> {
    let hosts = places::resolve(state, places)?;
    if let Some(host) = hosts.iter().find(|host| state.is_connected(host)) {
        return Err(Refusal::NotSilent(host.clone()));
    }
    hosts.iter().for_each(|host| vouch(state, host));
    Ok(())
}

/// Whether a host runs no domain that has come there unseen up to this moment.
pub(crate) fn is_ruled_out(state: &State, host: &HostName, until: Moment) -> bool {
    state.store.host(host).is_some_and(|record| {
        let is_still_off = record.dead_since.is_some_and(|at| until.since(at) < STILL_OFF_NS);
        record.is_vouched_for || is_still_off
    })
}

/// The silent hosts that nothing rules out now.
pub(crate) fn doubted(state: &State) -> impl Iterator<Item = &HostName> {
    state.reports.silent_since.keys().filter(|host| !is_ruled_out(state, host, state.now))
}
