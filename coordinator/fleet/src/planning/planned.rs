//! Evacuations from plan files: started exactly as planned, or not at all.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{EvacuationId, HostName, VmName};

use super::{
    evacuate::{self, EvacuationRequest, Move},
    left_out::Plan,
    movable::{Immovable, movable},
    yielding,
};
use crate::{
    hosts::{capacity, cordoned},
    placement::{Obstacle, Room},
    records::{StayingVm, VmRecord},
    refusal::{Difference, Refusal},
    state::State,
};

impl Difference {
    /// What one move of a plan differs in from the same VM's move now.
    pub(crate) fn between(planned: &Move, now: &Move) -> Self {
        let vm = now.vm.clone();
        if planned.source == now.source {
            Self::Resized { vm, planned: planned.memory_bytes, now: now.memory_bytes }
        } else {
            Self::Elsewhere { vm, planned: planned.source.clone(), now: now.source.clone() }
        }
    }
}

/// What of a plan an evacuation would begin; no moves if this request has begun them before.
pub(crate) fn still_planned(
    state: &State,
    request: &EvacuationRequest,
    plan: &Plan,
) -> Result<Plan, Refusal> {
    if applied(state, request, plan)?.is_some() {
        return Ok(Plan::default());
    }
    compare(state, request, plan)?;
    Ok(plan.clone())
}

/// A plan without the VMs that have changed since it was made: those that have ended are no
/// part of it any more, the others stay and are named. What has changed at its targets still
/// refuses it.
pub(crate) fn without_changed(state: &State, request: &EvacuationRequest, mut plan: Plan) -> Plan {
    let Ok((sources, _)) = evacuate::plan_hosts(state, request) else { return plan };
    let late = unplanned(state, &plan, &sources).map(|vm| {
        let why = "it arrived after the plan was made".to_owned();
        StayingVm::new(vm.name.clone(), Some(vm.owner.clone()), why)
    });
    let late: Vec<StayingVm> = late.collect();
    plan.left_out.extend(late);
    let is_there = |vm: &VmRecord| {
        sources.binary_search(&vm.owner).is_ok()
            && movable(state, &vm.name) != Ok(Some(Immovable::Dead))
    };
    plan.moves.retain(|step| state.store.vm(&step.vm).is_some_and(is_there));
    let changed = plan.moves.iter().filter_map(|step| {
        let why = match moved_otherwise(state, step, &sources)? {
            Difference::Stuck(_, why) => why,
            Difference::Away(host) => Refusal::Disconnected(host).to_string(),
            _ => "it changed after the plan was made".to_owned(),
        };
        Some((step.vm.clone(), why))
    });
    let changed: Vec<_> = changed.collect();
    plan.without(changed)
}

/// The evacuation that this request has started with these VMs.
pub(crate) fn applied(
    state: &State,
    request: &EvacuationRequest,
    plan: &Plan,
) -> Result<Option<EvacuationId>, Refusal> {
    let Some(known) = evacuate::begun(state, request)? else { return Ok(None) };
    let planned: BTreeSet<&VmName> = plan.moves.iter().map(|step| &step.vm).collect();
    let left_out: BTreeSet<&VmName> = known.left_out.iter().map(|one| &one.vm).collect();
    // What had changed by then was left out of it.
    let same = request.evacuation_options.skip_blocked
        || known.vms.keys().collect::<BTreeSet<_>>() == planned
            && left_out == plan.left_out_names();
    if same { Ok(Some(known.id)) } else { Err(Refusal::RequestReused(request.request.clone())) }
}

/// The sources and the targets, if everything is as it was planned.
pub(super) fn compare(
    state: &State,
    request: &EvacuationRequest,
    plan: &Plan,
) -> Result<(Vec<HostName>, Vec<HostName>), Refusal> {
    let moves = &plan.moves;
    let (sources, targets) = evacuate::plan_hosts(state, request)?;
    let mut found = Vec::new();
    let mut add = |one: Difference| {
        if !found.contains(&one) {
            found.push(one);
        }
    };
    moves.iter().filter_map(|step| moved_otherwise(state, step, &sources)).for_each(&mut add);
    let new = unplanned(state, plan, &sources);
    new.map(|vm| Difference::Unplanned(vm.name.clone(), vm.owner.clone())).for_each(&mut add);
    crowded(state, moves, &targets).into_iter().for_each(&mut add);

    if found.is_empty() { Ok((sources, targets)) } else { Err(Refusal::PlanChanged(found)) }
}

/// What is not as planned with one VM.
fn moved_otherwise(state: &State, step: &Move, sources: &[HostName]) -> Option<Difference> {
    let name = step.vm.clone();
    let Some(vm) = state.store.vm(&name) else { return Some(Difference::Gone(name)) };
    if vm.owner != step.source {
        let planned = step.source.clone();
        return Some(Difference::Elsewhere { vm: name, planned, now: vm.owner.clone() });
    }
    if sources.binary_search(&vm.owner).is_err() {
        return Some(Difference::NoSource(name, vm.owner.clone()));
    }
    if vm.memory_bytes != step.memory_bytes {
        let planned = step.memory_bytes;
        return Some(Difference::Resized { vm: name, planned, now: vm.memory_bytes });
    }
    match movable(state, &name) {
        Ok(None) => None,
        Ok(Some(why)) => Some(Difference::Stuck(name, why.to_string())),
        Err(Refusal::Disconnected(host)) => Some(Difference::Away(host)),
        Err(refusal) => Some(Difference::Stuck(name, refusal.to_string())),
    }
}

/// VMs that would be left behind and that the plan does not leave out. Nothing is left of one
/// whose QEMU died; a plan does not name it either.
fn unplanned<'a>(
    state: &'a State,
    plan: &'a Plan,
    sources: &'a [HostName],
) -> impl Iterator<Item = &'a VmRecord> + 'a {
    let mut planned = plan.left_out_names();
    planned.extend(plan.moves.iter().map(|step| &step.vm));
    let there = state.owned_by(sources).into_iter();
    there
        .filter(move |vm| !planned.contains(&vm.name))
        .filter(|vm| movable(state, &vm.name) != Ok(Some(Immovable::Dead)))
        .filter(|vm| !state.move_of(&vm.name).is_some_and(|id| yielding::can_be_adopted(state, id)))
}

/// Targets that do not take what is planned.
fn crowded(state: &State, moves: &[Move], targets: &[HostName]) -> Vec<Difference> {
    let mut coming: BTreeMap<&HostName, Vec<&Move>> = BTreeMap::new();
    for step in moves {
        coming.entry(&step.target).or_default().push(step);
    }
    let rooms = capacity::rooms(state, targets).into_iter();
    let mut rooms: BTreeMap<_, _> = rooms.map(|room| (room.host.clone(), room)).collect();
    let differences = |(host, steps): (&HostName, Vec<&Move>)| match rooms.remove(host) {
        Some(room) => not_admitted(state, room, &steps),
        None if !targets.contains(host) => vec![Difference::NoTarget(host.clone())],
        None if cordoned::is_closed(state, host) => vec![Difference::Cordoned(host.clone())],
        None => vec![Difference::Away(host.clone())],
    };
    coming.into_iter().flat_map(differences).collect()
}

/// What keeps the moves of a plan from one of its targets.
fn not_admitted(state: &State, mut room: Room, steps: &[&Move]) -> Vec<Difference> {
    let free = room.free_bytes;
    let needed = steps.iter().map(|step| step.memory_bytes).fold(0, u64::saturating_add);
    let difference = |step: &&Move| {
        let demand = capacity::demand_at(state, &step.vm, step.memory_bytes, &step.target);
        let obstacle = room.admit(&demand).err();
        room.reserve(&demand);
        let vm = demand.vm;
        let host = step.target.clone();
        Some(match obstacle? {
            why @ (Obstacle::Unfit | Obstacle::Rule(_)) => {
                Difference::Stuck(vm, state.explain(&why, &host))
            }
            Obstacle::KeptApart { group, mate } => {
                Difference::Together { vm, host, other: mate, group }
            }
            Obstacle::Memory { .. } => Difference::NoRoom { host, free, needed },
            Obstacle::Devices(kind) => Difference::NoDevice(host, kind),
        })
    };
    steps.iter().filter_map(difference).collect()
}
