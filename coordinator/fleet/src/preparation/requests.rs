//! Requests that begin and end preparations.

use std::collections::BTreeMap;

use rackferry_model::{
    AskedOptions, EvacuationOptions, HostName, PreparationId, VmName, preparation::PreparedKind,
};

use super::upkeep::{self, Sighting};
use crate::{
    hosts::places,
    planning::{evacuate::EvacuationRequest, left_out::Plan, selection::why_unwanted},
    records::{PreparationRecord, PreparationRequest, PreparedMove, StayingVm, log_version},
    refusal::Refusal,
    scheduling::links,
    state::State,
};

impl PreparationRequest {
    /// The evacuation that it prepares. A VM that cannot move does not keep the others.
    pub fn evacuation(&self) -> EvacuationRequest {
        EvacuationRequest {
            request: String::new(),
            sources: self.sources.clone(),
            targets: self.targets.clone(),
            options: AskedOptions::default(),
            evacuation_options: EvacuationOptions {
                exclude: self.exclude.clone(),
                selector: self.selector.clone(),
                skip_blocked: true,
                ..EvacuationOptions::default()
            },
        }
    }
}

/// The preparation that a request has begun already, or why it can begin none.
pub(crate) fn begun(
    state: &State,
    request: &PreparationRequest,
) -> Result<Option<PreparationId>, Refusal> {
    let mut all = state.store.preparations().values();
    match all.find(|it| !request.request.is_empty() && it.request.request == request.request) {
        Some(known) if known.request == *request => Ok(Some(known.id)),
        Some(_) => Err(Refusal::RequestReused(request.request.clone())),
        None if !state.store.has_had_preparations()
            && state.log_version < log_version::PREPARATIONS =>
        {
            Err(Refusal::OlderCoordinator)
        }
        None => links::check_links(state, request.link_limits.keys()).map(|()| None),
    }
}

/// Prepares the moves of a plan, which may include domains that are shut off. It takes its sources
/// from earlier preparations; a VM that keeps its target keeps what has been sent.
pub(crate) fn prepare(
    state: &mut State,
    request: &PreparationRequest,
    plan: Plan,
) -> Result<PreparationId, Refusal> {
    if let Some(known) = begun(state, request)? {
        return Ok(known);
    }
    let source_hosts = places::resolve(state, &request.sources)?;
    let (mut vms, mut left_out) = sort_out(state, plan);
    if vms.is_empty() && left_out.is_empty() {
        return Err(Refusal::NothingToMove);
    } else if vms.is_empty() {
        return Err(Refusal::NoneMovable(left_out));
    }
    // An operator may have noted the ID of a preparation that this one replaces whole.
    let is_replaced =
        |it: &&PreparationRecord| it.source_hosts.iter().all(|host| source_hosts.contains(host));
    let replaced = state.store.preparations().values().find(is_replaced).map(|it| it.id);
    let before = take_out(state, |_, host| source_hosts.contains(host));
    for (vm, step) in &vms {
        if before.get(vm).is_none_or(|was| was.target != step.target) {
            state.prepared.vms.remove(vm);
        } else if let Some(known) = state.prepared.vms.get_mut(vm) {
            known.failure = None;
        }
    }
    // No plan has a VM that migrates, but its migration is about to use the content.
    let options = request.evacuation().evacuation_options;
    for (vm, step) in before {
        if state.move_of(&vm).is_some() && why_unwanted(state, &options, &vm).is_none() {
            vms.entry(vm).or_insert(step);
        }
    }
    left_out.retain(|one| !vms.contains_key(&one.vm));
    // A VM that has only just come here may still be named by the preparation of its last host.
    let others: Vec<_> = state.store.preparations().values().cloned().collect();
    for mut other in others {
        other.vms.retain(|vm, _| !vms.contains_key(vm));
        upkeep::write(state, other);
    }
    let id = replaced.unwrap_or_else(|| state.store.next_preparation());
    let (request, created) = (request.clone(), state.now);
    upkeep::write(state, PreparationRecord { id, request, source_hosts, created, vms, left_out });
    Ok(id)
}

/// The moves of a plan that can be prepared, and the VMs that cannot.
fn sort_out(state: &State, plan: Plan) -> (BTreeMap<VmName, PreparedMove>, Vec<StayingVm>) {
    let Plan { moves, mut left_out } = plan;
    let mut vms = BTreeMap::new();
    // A backup has the content already.
    for step in moves.into_iter().filter(|it| !state.store.has_backup_on(&it.vm, &it.target)) {
        let planned = PreparedMove {
            source: step.source.clone(),
            target: step.target,
            kind: PreparedKind::Live,
            uuid: None,
            memory_bytes: step.memory_bytes,
            domain: None,
        };
        let why = match upkeep::sight(state, &step.vm, &planned) {
            Sighting::There(seen) if seen.domain.is_some() => {
                vms.insert(step.vm, seen);
                continue;
            }
            Sighting::There(_) => "its dedup domain is none, so no content is kept for it",
            _ => "it has changed while the preparation was planned",
        };
        left_out.push(StayingVm::new(step.vm, Some(step.source), why.to_owned()));
    }
    (vms, left_out)
}

/// Ends preparations by their ids, or for racks and hosts. Returns the VMs that were prepared.
pub(crate) fn unprepare(state: &mut State, names: &[String]) -> Result<Vec<VmName>, Refusal> {
    let mut ids: Vec<PreparationId> = Vec::new();
    let mut hosts = Vec::new();
    for name in names {
        match places::resolve(state, std::slice::from_ref(name)) {
            Ok(found) => hosts.extend(found),
            Err(unknown) => ids.push(name.parse().map_err(|_| unknown)?),
        }
    }
    // One that has ended is no mistake: it may have expired, or the request is a repetition.
    if let Some(id) = ids.iter().find(|id| !state.store.has_had_preparation(**id)) {
        return Err(Refusal::UnknownPreparation(*id));
    }
    let ended = take_out(state, |id, host| ids.contains(&id) || hosts.contains(host));
    Ok(ended.into_keys().collect())
}

/// Takes source hosts out of their preparations, and returns what was prepared on them.
fn take_out(
    state: &mut State,
    goes: impl Fn(PreparationId, &HostName) -> bool,
) -> BTreeMap<VmName, PreparedMove> {
    let mut taken = BTreeMap::new();
    let all: Vec<_> = state.store.preparations().values().cloned().collect();
    for mut record in all {
        let id = record.id;
        record.source_hosts.retain(|host| !goes(id, host));
        taken.extend(record.vms.extract_if(.., |_, step| goes(id, &step.source)));
        upkeep::write(state, record);
    }
    taken
}
