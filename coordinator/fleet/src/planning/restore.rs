//! Restores an evacuation: moves its VMs back to their former hosts.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{AskedOptions, End, EvacuationId, EvacuationOptions, HostName, VmName};

use super::{
    Planning, definitions,
    evacuate::{self, EvacuationRequest, Move, Resolved},
    left_out::Plan,
    movable::movable,
    policy,
};
use crate::{
    hosts::{capacity, cordoned},
    placement::{Obstacle, Room},
    records::{DefinitionMove, EvacuationRecord, MigrationRecord, Stage, StayingVm},
    refusal::{Difference, Refusal},
    scheduling::Scheduling,
    state::State,
};

/// Bring the VMs of this evacuation back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The client's id: the same id gives the same evacuation.
    pub request: String,
    /// The one that has ended.
    pub evacuation: EvacuationId,
    /// How to move.
    pub options: AskedOptions,
}

/// What bringing VMs back would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restore {
    /// Each VM, from its host to the one it came from.
    pub moves: Vec<Move>,
    /// The same of domains that are shut off.
    pub definitions: Vec<DefinitionMove>,
    /// VMs that were moved and are not brought back.
    pub staying: Vec<StayingVm>,
    /// VMs that are back already.
    pub home: Vec<StayingVm>,
}

/// Why a VM is not brought back.
enum Stays {
    /// The VM is where it came from.
    Home(StayingVm),
    /// Something is in the way.
    Away(StayingVm),
}

/// What differs between the VMs that could go back and those that can.
fn changed(planned: &[Move], moves: &[Move], staying: &[StayingVm]) -> Vec<Difference> {
    let now = |vm: &VmName| moves.iter().find(|step| step.vm == *vm);
    let why = |vm: &VmName| staying.iter().find(|one| one.vm == *vm).map(|one| one.why.clone());
    let missed = planned.iter().filter(|step| now(&step.vm) != Some(step));
    let missed = missed.map(|step| match (now(&step.vm), why(&step.vm)) {
        (Some(other), _) => Difference::between(step, other),
        (None, Some(why)) => Difference::Stuck(step.vm.clone(), why),
        (None, None) => Difference::Gone(step.vm.clone()),
    });
    let known: BTreeSet<&VmName> = planned.iter().map(|step| &step.vm).collect();
    let new = moves.iter().filter(|step| !known.contains(&step.vm));
    let new = new.map(|step| Difference::Unplanned(step.vm.clone(), step.source.clone()));
    missed.chain(new).collect()
}

impl Planning {
    /// Brings exactly these moves about, which `new_restore` has planned, or finds the
    /// evacuation this request has started already.
    ///
    /// # Errors
    /// [`Refusal::PlanChanged`] if other VMs can go back than when it was planned; others as
    /// `restore_evacuation`. Then nothing happens.
    pub(crate) fn start_restore(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
        request: &RestoreRequest,
        planned: &[Move],
    ) -> Result<(EvacuationId, Vec<StayingVm>), Refusal> {
        if let Some(known) = restored(state, request)? {
            return Ok((known.id, known.left_out.clone()));
        }
        let Restore { moves, definitions, staying, .. } = plan_restore(state, request.evacuation)?;
        if moves != planned {
            return Err(Refusal::PlanChanged(changed(planned, &moves, &staying)));
        }
        let ways = moves.iter().map(|step| (&step.source, &step.target));
        let off = definitions.iter().filter_map(|one| Some((&one.source, one.target.as_ref()?)));
        let (sources, targets): (BTreeSet<_>, BTreeSet<_>) = ways.chain(off).unzip();
        let wanted = EvacuationRequest {
            request: request.request.clone(),
            sources: sources.into_iter().map(ToString::to_string).collect(),
            targets: targets.into_iter().map(ToString::to_string).collect(),
            options: request.options,
            evacuation_options: EvacuationOptions::default(),
        };
        // No host is emptied by it, and a VM has no home but its own. Who does not come back keeps
        // it from being done.
        let plan = Plan { moves, left_out: staying.clone() };
        let resolved =
            Resolved { source_hosts: Vec::new(), target_hosts: Vec::new(), plan, definitions };
        let id = self.start(state, scheduling, &wanted, resolved, Some(request.evacuation));
        Ok((id, staying))
    }
}

/// What bringing back the VMs of an evacuation would do now.
///
/// # Errors
/// If it is not known or has not ended, if it has moved nothing, or if nothing can be brought
/// back.
pub(crate) fn plan_restore(state: &State, id: EvacuationId) -> Result<Restore, Refusal> {
    let mut plan = restorable(state, id)?;
    if !plan.moves.is_empty() || !plan.definitions.is_empty() {
        return Ok(plan);
    }
    plan.staying.append(&mut plan.home);
    if plan.staying.is_empty() {
        return Err(Refusal::NothingToMove);
    }
    plan.staying.sort_by(|a, b| a.vm.cmp(&b.vm));
    Err(Refusal::NoneRestorable(plan.staying))
}

/// What a request would begin; without moves if it has begun them before.
pub(crate) fn new_restore(state: &State, request: &RestoreRequest) -> Result<Restore, Refusal> {
    match restored(state, request)? {
        Some(_) => Ok(Restore::default()),
        None => plan_restore(state, request.evacuation),
    }
}

/// The evacuation that this request has started.
fn restored<'a>(
    state: &'a State,
    request: &RestoreRequest,
) -> Result<Option<&'a EvacuationRecord>, Refusal> {
    let Some(known) = evacuate::evacuation_by_request(state, &request.request) else {
        return Ok(None);
    };
    if known.restores != Some(request.evacuation) || !request.options.repeats(known.options) {
        return Err(Refusal::RequestReused(request.request.clone()));
    }
    Ok(Some(known))
}

/// The VMs that an ended evacuation has moved: which can go back and which cannot.
fn restorable(state: &State, id: EvacuationId) -> Result<Restore, Refusal> {
    let record = state.store.evacuation(id).ok_or(Refusal::UnknownEvacuation(id))?;
    if record.ended.is_none() {
        return Err(Refusal::Running(id));
    }
    let (definitions, staying) = definitions::definitions_back(state, record);
    let mut plan = Restore { definitions, staying, ..Restore::default() };
    let last = record.vms.values().filter_map(|ids| state.store.migrations().get(ids.last()?));
    let homes: BTreeSet<HostName> = last.clone().map(|one| one.source.clone()).collect();
    let rooms = capacity::rooms(state, &Vec::from_iter(homes)).into_iter();
    let mut rooms = rooms.map(|room| (room.host.clone(), room)).collect();
    for migration in last.filter(|one| matches!(one.stage, Stage::Ended { end: End::Moved, .. })) {
        match way_back(state, migration, &mut rooms) {
            Ok(step) => plan.moves.push(step),
            Err(Stays::Home(one)) => plan.home.push(one),
            Err(Stays::Away(one)) => plan.staying.push(one),
        }
    }
    plan.moves
        .sort_by_key(|step| policy::manner(state, &step.vm, AskedOptions::default()).priority);
    Ok(plan)
}

/// One VM's way back; `rooms` is what homes can still take.
fn way_back(
    state: &State,
    migration: &MigrationRecord,
    rooms: &mut BTreeMap<HostName, Room>,
) -> Result<Move, Stays> {
    let name = migration.vm.clone();
    let home = migration.source.clone();
    let Some(vm) = state.store.vm(&name) else {
        let gone = StayingVm { vm: name, host: None, why: "it is gone".to_owned() };
        return Err(Stays::Away(gone));
    };
    let staying =
        |why: String| StayingVm { vm: vm.name.clone(), host: Some(vm.owner.clone()), why };
    let stays = |why: String| Err(Stays::Away(staying(why)));
    if vm.owner == home {
        return Err(Stays::Home(staying(format!("it is back on {home}"))));
    }
    if vm.owner != migration.target {
        return stays(format!("it has moved from {} to {}", migration.target, vm.owner));
    }
    match movable(state, &name) {
        Ok(None) => {}
        Ok(Some(why)) => return stays(why.to_owned()),
        Err(refusal) => return stays(refusal.to_string()),
    }
    let mut running = state.store.running_evacuations();
    if running.any(|other| other.source_hosts.contains(&home)) {
        return stays(format!("{home} is being emptied"));
    }
    // A cordon that an evacuation has left ends with the way back.
    if cordoned::is_closed(state, &home) {
        return stays(format!("{home} is cordoned"));
    }
    let Some(room) = rooms.get_mut(&home) else {
        return stays(format!("the agent of {home} is not connected"));
    };
    let demand = capacity::demand_at(state, &name, vm.memory_bytes, &home);
    match room.admit(&demand) {
        Ok(()) => room.reserve(&demand),
        Err(Obstacle::KeptApart { group, mate }) => {
            return stays(format!(
                "{home} has {mate} of its anti-affinity group {group}, or gets it back"
            ));
        }
        Err(obstacle) => return stays(obstacle.explain(&home)),
    }
    Ok(Move { vm: name, memory_bytes: vm.memory_bytes, source: vm.owner.clone(), target: home })
}
