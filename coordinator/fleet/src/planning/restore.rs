//! Requests to restore: to move the VMs that evacuations have moved back to their former hosts.

use std::collections::BTreeSet;

use rackferry_model::{AskedOptions, EvacuationId, EvacuationOptions, HostName, LinkName, VmName};

use super::{
    Planning,
    evacuate::{self, EvacuationRequest, Move, Resolved},
    left_out::Plan,
    way_back::plan_restore,
};
use crate::{
    records::{DefinitionMove, EvacuationRecord, StayingVm},
    refusal::{Difference, Refusal},
    scheduling::Scheduling,
    state::State,
};

/// Which VMs a restore brings back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Those that this evacuation has moved. It must have ended.
    Evacuation(EvacuationId),
    /// Those that any evacuation has taken from these racks or hosts.
    Homes(Vec<String>),
}

/// Bring these VMs back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The client's id: the same id gives the same evacuation.
    pub request: String,
    pub origin: Origin,
    /// How to move.
    pub options: AskedOptions,
    /// Each of its limits replaces the one that the evacuations had for that link.
    pub evacuation_options: EvacuationOptions,
    /// Links whose limits are not taken over from the evacuations.
    pub unlimited: BTreeSet<LinkName>,
}

impl RestoreRequest {
    /// Undo this evacuation, with no options.
    pub fn of(request: String, evacuation: EvacuationId) -> Self {
        Self {
            request,
            origin: Origin::Evacuation(evacuation),
            options: AskedOptions::default(),
            evacuation_options: EvacuationOptions::default(),
            unlimited: BTreeSet::new(),
        }
    }
}

/// What bringing VMs back would do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore {
    /// The evacuation that it undoes; the latest, if there are several.
    pub restores: EvacuationId,
    /// As asked, and with the limits of those evacuations.
    pub evacuation_options: EvacuationOptions,
    /// Each VM, from its host to the one it came from.
    pub moves: Vec<Move>,
    /// Each domain that is shut off, from its host to the one it came from.
    pub definitions: Vec<DefinitionMove>,
    /// The hosts whose cordons it lifts, whether or not they get a VM.
    pub reopened: Vec<HostName>,
    /// VMs that were moved and are not brought back.
    pub staying: Vec<StayingVm>,
    /// About VMs that an operator may expect to return, and that it is not meant for.
    pub warnings: Vec<String>,
}

impl Restore {
    /// Its moves, and the VMs that stay.
    pub fn plan(&self) -> Plan {
        Plan { moves: self.moves.clone(), left_out: self.staying.clone() }
    }

    /// This restore without the moves of these VMs, which stay too.
    ///
    /// # Errors
    /// If VMs stay, and nothing is left to move.
    pub fn without(self, blocked: &[StayingVm]) -> Result<Self, Refusal> {
        let plan = self.plan().without(blocked.iter().map(|it| (it.vm.clone(), it.why.clone())));
        if plan.moves.is_empty() && self.definitions.is_empty() && !plan.left_out.is_empty() {
            return Err(Refusal::NoneRestorable(plan.left_out));
        }
        Ok(Self { moves: plan.moves, staying: plan.left_out, ..self })
    }

    /// The evacuation that carries it out.
    pub fn evacuation(&self, asked: &RestoreRequest) -> EvacuationRequest {
        let ways = self.moves.iter().map(|step| (&step.source, &step.target));
        let off = self.definitions.iter().filter_map(|it| Some((&it.source, it.target.as_ref()?)));
        let (sources, targets): (BTreeSet<_>, BTreeSet<_>) = ways.chain(off).unzip();
        EvacuationRequest {
            request: asked.request.clone(),
            sources: sources.into_iter().map(ToString::to_string).collect(),
            targets: match &asked.origin {
                Origin::Homes(homes) => homes.clone(),
                Origin::Evacuation(_) => targets.into_iter().map(ToString::to_string).collect(),
            },
            options: asked.options,
            evacuation_options: self.evacuation_options.clone(),
        }
    }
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
    /// Brings exactly the moves about that `new_restore` has planned, or finds the evacuation this
    /// request has started already. What `planned` leaves out stays.
    ///
    /// # Errors
    /// [`Refusal::PlanChanged`] if other VMs can go back than when it was planned; others as
    /// `restore_evacuation`. Then nothing happens.
    pub(crate) fn start_restore(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
        request: &RestoreRequest,
        planned: &Plan,
    ) -> Result<(EvacuationId, Vec<StayingVm>), Refusal> {
        if let Some(known) = restored(state, request)? {
            return Ok((known.id, known.left_out.clone()));
        }
        let restore = plan_restore(state, request)?.without(&planned.left_out)?;
        let wanted = restore.evacuation(request);
        let Restore { restores, moves, definitions, reopened, staying, .. } = restore;
        if moves != planned.moves {
            return Err(Refusal::PlanChanged(changed(&planned.moves, &moves, &staying)));
        }
        scheduling.reopen(state, &reopened);
        // No host is emptied by it, and a VM has no home but its own. Who does not come back keeps
        // it from being done.
        let plan = Plan { moves, left_out: staying.clone() };
        let resolved =
            Resolved { source_hosts: Vec::new(), target_hosts: Vec::new(), plan, definitions };
        Ok((self.start(state, scheduling, &wanted, resolved, Some(restores)), staying))
    }
}

/// What a request would begin; none if it has begun before.
pub(crate) fn new_restore(
    state: &State,
    request: &RestoreRequest,
) -> Result<Option<Restore>, Refusal> {
    match restored(state, request)? {
        Some(_) => Ok(None),
        None => plan_restore(state, request).map(Some),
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
    let has_origin = match &request.origin {
        Origin::Evacuation(id) => known.restores == Some(*id),
        Origin::Homes(homes) => known.restores.is_some() && known.targets == *homes,
    };
    // The record also has the limits that were taken over.
    let asked = &request.evacuation_options;
    let mut options = known.asked();
    options
        .link_limits
        .retain(|link, _| asked.link_limits.contains_key(link) || request.unlimited.contains(link));
    if !has_origin || options != *asked || !request.options.repeats(known.options) {
        return Err(Refusal::RequestReused(request.request.clone()));
    }
    Ok(Some(known))
}
