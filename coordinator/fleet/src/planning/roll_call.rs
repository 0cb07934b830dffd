//! The roll call: hosts are called empty only by lists that their agents made after a question.
//!
//! A connected agent may be frozen or cut off, and lists may wait in its stream. Its answer shows
//! that the stream has caught up. The next list may have been in the making by then, but an agent
//! makes one at a time, so the second is newer than the question.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{Connection, EvacuationId, HostName, VmName};

use super::remains;
use crate::{
    records::{Moment, Remains, StayingVm},
    state::State,
    view::departure::Departure,
};

/// When the agent of each host answered, if it did.
pub(crate) type Answers = BTreeMap<HostName, Moment>;

/// The hosts of some racks and hosts.
pub(crate) fn hosts_of(state: &State, places: &[String]) -> BTreeSet<HostName> {
    remains::hosts_to_empty(state, places, &[])
}

/// The hosts that an evacuation has emptied.
pub(crate) fn emptied_by(state: &State, id: EvacuationId) -> BTreeSet<HostName> {
    let done = remains::done(state, id).filter(|it| !it.source_hosts.is_empty());
    done.map(|it| remains::hosts_to_empty(state, &it.sources, &it.source_hosts)).unwrap_or_default()
}

/// The connection on which a host is to be asked, until its list is newer than its first answer.
pub(crate) fn to_ask(
    state: &State,
    host: &HostName,
    answered: Option<Moment>,
) -> Option<Connection> {
    let agent = state.reports.agents.get(host)?;
    (!is_heard(state, host, answered)).then_some(agent.connection)
}

fn is_heard(state: &State, host: &HostName, answered: Option<Moment>) -> bool {
    planted!(state, LastListTrusted)
        || answered.is_some_and(|at| state.reports.has_listed_since(host, at))
}

/// A departure that is settled only by a list which the VM's present owner has made after its answer,
/// because an image may be deleted on it.
pub(crate) fn confirmed(
    state: &State,
    vm: &VmName,
    departure: Departure,
    answers: &Answers,
) -> Departure {
    let owner = state.store.vm(vm).map(|record| &record.owner);
    let is_known = owner.is_some_and(|host| is_heard(state, host, answers.get(host).copied()));
    Departure { is_settled: departure.is_settled && is_known, ..departure }
}

/// The hosts on which anything may run, although their last lists do not show it.
pub(crate) fn unheard(
    state: &State,
    hosts: BTreeSet<HostName>,
    answers: &Answers,
) -> Vec<HostName> {
    let is_known = |host: &HostName| {
        state.is_declared_dead(host) || is_heard(state, host, answers.get(host).copied())
    };
    hosts.into_iter().filter(|host| !is_known(host)).collect()
}

/// What is on the hosts that an evacuation has emptied, or may be. The silent ones are those that
/// may have been switched off with good reason.
pub(crate) fn remains_after(state: &State, id: EvacuationId, answers: &Answers) -> Remains {
    let Some(record) = remains::done(state, id) else { return Remains::default() };
    let mut remains = remains::remains_of(state, record);
    for host in unheard(state, emptied_by(state, id), answers) {
        let last = state.reports.lists.get(&host).map(|lists| lists.last);
        let why = if state.is_connected(&host) {
            "its agent does not answer, so they are not known"
        } else if last.is_some() && last <= record.ended {
            "its agent has been silent since before the evacuation ended, so they are not known"
        } else {
            continue;
        };
        remains.silent.retain(|other| *other != host);
        remains.vms.push(StayingVm::new("its VMs".into(), Some(host), why.to_owned()));
    }
    remains
}
