//! Preparations for people.

use rackferry_model::{
    PreparationId, RunState, VmName,
    manager::ManagedVmState,
    preparation::{HeldFigures, PreparedState, RoundFigures},
};

use super::{
    Preparer,
    obstacles::{Obstacle, Traffic},
    rounds::{has_failed, is_ready},
};
use crate::{
    hosts::places,
    planning::evacuate::EvacuationRequest,
    records::{Moment, PreparationRecord, PreparationRequest, PreparedMove, StayingVm},
    scheduling::Scheduling,
    state::{Readiness, State},
};

/// A preparation as it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparationView {
    pub id: PreparationId,
    pub request: PreparationRequest,
    pub created: Moment,
    pub ends: Option<Moment>,
    pub vms: Vec<PreparedVmView>,
    /// VMs that are on its sources now, and that it does not prepare.
    pub left_out: Vec<StayingVm>,
    /// How many rounds were whole under this leader.
    pub rounds: u64,
    /// What the rounds that have ended under this leader put on links.
    pub wire_bytes: u64,
}

/// One VM of a preparation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedVmView {
    pub vm: VmName,
    pub step: PreparedMove,
    pub state: PreparedState,
    /// Why it waits or has failed.
    pub reason: Option<String>,
    /// When its last whole round began, if the target still holds its content.
    pub fresh: Option<Moment>,
    pub held: HeldFigures,
    /// The figures of the latest round.
    pub round: RoundFigures,
}

impl PreparationView {
    /// The evacuation that would begin now. One that excludes a VM which has left is refused.
    pub fn evacuation(&self) -> EvacuationRequest {
        let mut request = self.request.evacuation();
        let is_there = |vm: &VmName| self.left_out.iter().any(|one| one.vm == *vm);
        request.evacuation_options.exclude.retain(is_there);
        request
    }

    /// Sending or waiting while any VM is; then failed if any VM is, or else ready.
    pub fn state(&self) -> PreparedState {
        let mut first =
            [PreparedState::Sending, PreparedState::Waiting, PreparedState::Failed].into_iter();
        let found = first.find(|state| self.vms.iter().any(|vm| vm.state == *state));
        found.unwrap_or(PreparedState::Ready)
    }
}

impl Preparer {
    pub(crate) fn view(
        &self,
        state: &State,
        scheduling: &Scheduling,
        record: &PreparationRecord,
    ) -> PreparationView {
        let traffic = Traffic::of(state, scheduling);
        let unknown = Readiness::default();
        let vms = record.vms.iter().map(|(vm, step)| {
            let known = state.prepared.vms.get(vm).unwrap_or(&unknown);
            let failure = known.failure.as_ref().map(|failure| failure.why.clone());
            let (standing, reason) = match self.obstacle(state, &traffic, vm, step) {
                _ if state.prepared.rounds.contains_key(vm) => (PreparedState::Sending, None),
                Some(Obstacle::Lasting(why)) => (PreparedState::Failed, Some(why)),
                _ if has_failed(known) => (PreparedState::Failed, failure),
                _ if is_ready(record, known) => (PreparedState::Ready, None),
                Some(Obstacle::Passing(why)) => (PreparedState::Waiting, Some(why)),
                None => (PreparedState::Waiting, failure),
            };
            // Nobody knows what a target still holds that has been silent for long.
            let is_silent = matches!(self.absence(state, &step.target), Some(Obstacle::Lasting(_)));
            let heard = if is_silent { &unknown } else { known };
            PreparedVmView {
                vm: vm.clone(),
                step: step.clone(),
                state: standing,
                reason,
                fresh: heard.fresh,
                held: heard.held,
                round: known.figures,
            }
        });
        let totals = self.totals.get(&(record.id, record.created)).copied().unwrap_or_default();
        PreparationView {
            id: record.id,
            request: record.request.clone(),
            created: record.created,
            ends: record.ends(),
            vms: vms.collect(),
            left_out: left_out(state, record),
            rounds: totals.rounds,
            wire_bytes: totals.wire_bytes,
        }
    }
}

/// Those that its plan has left out and that are still there, and those that it does not know: they
/// have come since, or their host has been taken out of it, or has joined its rack.
fn left_out(state: &State, record: &PreparationRecord) -> Vec<StayingVm> {
    let is_there = |one: &&StayingVm| {
        one.host.as_ref().filter(|host| record.source_hosts.contains(*host)).is_some_and(|host| {
            state.store.vm(&one.vm).is_some_and(|vm| vm.owner == *host)
                || state.reports.shut_off.is_at(&one.vm, host)
        })
    };
    let mut all: Vec<StayingVm> = record.left_out.iter().filter(is_there).cloned().collect();
    let hosts = places::resolve(state, &record.request.sources);
    for vm in state.owned_by(hosts.as_ref().unwrap_or(&record.source_hosts)) {
        let is_off = match state.manager.vms().get(&vm.name) {
            Some(managed) => managed.state == ManagedVmState::Off,
            None => {
                state.listed_vm(&vm.owner, &vm.name).is_none_or(|it| it.run_state == RunState::Dead)
            }
        };
        let is_named = record.vms.contains_key(&vm.name) || all.iter().any(|one| one.vm == vm.name);
        if !is_named && !is_off && !state.store.is_protected(&vm.name) {
            let why = match state.store.prepared(&vm.name) {
                _ if record.source_hosts.contains(&vm.owner) => {
                    "it has come since; prepare again to add it".to_owned()
                }
                Some((other, _)) => format!("it is part of {}", other.id),
                None => format!("{} is not prepared; prepare again to add it", vm.owner),
            };
            all.push(StayingVm::new(vm.name.clone(), Some(vm.owner.clone()), why));
        }
    }
    all
}
