//! Silent hosts that can have got no domain behind their agents' backs (decision 222). A cordon does not
//! show that, because `virsh` ignores it, and neither does a fence, because a host can be turned on again.

use rackferry_model::HostName;

use crate::{
    records::{MINUTE_NS, Moment},
    state::State,
};

/// No fenced host boots and takes a domain within this of the start of its recovery.
const STILL_OFF_NS: u64 = MINUTE_NS;

/// An operator gives that word for a host. It lasts until the host's agent connects.
pub(crate) fn vouch(state: &mut State, host: &HostName) {
    if state.store.host(host).is_some_and(|record| !record.is_vouched_for) {
        state.store.change_host(host, |record| record.is_vouched_for = true);
    }
}

/// Whether a host runs no domain that has come there unseen up to this moment.
pub(crate) fn is_ruled_out(state: &State, host: &HostName, until: Moment) -> bool {
    state.store.host(host).is_some_and(|record| {
        let fenced = record.recovery.as_ref().filter(|_| record.declared_dead);
        record.is_vouched_for || fenced.is_some_and(|it| until.since(it.since) < STILL_OFF_NS)
    })
}

/// The silent hosts that nothing rules out now.
pub(crate) fn doubted(state: &State) -> impl Iterator<Item = &HostName> {
    state.reports.silent_since.keys().filter(|host| !is_ruled_out(state, host, state.now))
}
