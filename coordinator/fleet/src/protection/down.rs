//! The event of a protected VM that has died without a failover.

use std::collections::BTreeMap;

use rackferry_model::protection::{ReplicaReport, ReplicaState};
use rackferry_model::{Action, HostName, RunState, VmName};

use crate::{
    VmReport,
    records::{Moment, ProtectionRecord},
    state::{Agent, State},
};

/// Within this an agent stops listing a domain that was shut down, and lists a dead one as such.
const LISTED_WITHIN_NS: u64 = 5_000_000_000;

pub(super) fn report(state: &mut State, record: &mut ProtectionRecord, host: &HostName) {
    if !std::mem::replace(&mut record.is_down, true) {
        let subject = format!("VM {}", record.vm);
        let detail = format!("died on {host}, and no backup took over; see rackferry doctor");
        state.note(true, format!("{subject} {detail}"));
        state.happened(Action::VmLost, subject, &detail);
    }
}

pub(crate) fn has_crashed(vm: &VmReport) -> bool {
    vm.run_state == RunState::Dead && !vm.powered_off && !vm.destroyed
}

/// Before an agent's replicas are replaced by `all`. It lists a domain that has ended in order as
/// dead for as long as it has its replica, so the wait for its next list begins only now.
pub(super) fn note_ended_replicas(
    agent: &mut Agent,
    all: &BTreeMap<VmName, ReplicaReport>,
    now: Moment,
) {
    let known = agent.replicas.iter().flat_map(|(known, _)| known.keys());
    for vm in known.filter(|vm| !all.contains_key(*vm)) {
        if agent.vms.get(vm).is_some_and(has_crashed) {
            agent.changed.insert(vm.clone(), now);
        }
    }
}

/// Also finds a death between two pairs.
pub(super) fn watch(state: &mut State, record: &mut ProtectionRecord) {
    let Some(host) = state.store.vm(&record.vm).map(|vm| vm.owner.clone()) else { return };
    let Some(agent) = state.reports.agents.get(&host) else { return };
    let listed = agent.vms.get(&record.vm);
    let is_off = agent.replicas.is_some() && listed.is_none_or(|it| it.run_state == RunState::Dead);
    if let Some(failure) = &mut record.failure
        && is_off
        && record.pair.is_none()
    {
        // Its next start gets a backup after the shortest pause.
        failure.hosts.truncate(1);
    }
    let Some(vm) = listed else { return };
    let ended = record.failure.as_ref().map(|it| it.at).unwrap_or_default();
    let has_lasted = state.now.since(agent.state_since(&record.vm).max(ended)) > LISTED_WITHIN_NS;
    let replica = agent.replicas.as_ref().and_then(|(all, _)| all.get(&record.vm));
    let has_pair =
        record.pair.is_some() || replica.is_some_and(|it| it.state != ReplicaState::Died);
    if vm.run_state == RunState::Running && (has_lasted || agent.state_since(&record.vm) > ended) {
        record.is_down = false;
    } else if has_crashed(vm) && has_lasted && record.is_wanted && !has_pair {
        report(state, record, &host);
    }
}
