//! Requests for evacuations and single migrations.

use std::collections::BTreeMap;

use rackferry_model::{
    AskedOptions, BatchId, End, EvacuationId, EvacuationOptions, HostName, MigrationId, VmName,
};

use super::{
    Planning, definitions,
    left_out::Plan,
    movable::{held_by_job, movable_alone},
    planned,
    policy::{self, turns},
    prune, remains, selection, survey, yielding,
};
use crate::{
    hosts::{capacity, claims, cordoned, places},
    ownership::reconcile,
    placement::{Obstacle, Placer, Spread},
    protection::moves,
    records::{
        DefinitionMove, Delegation, EvacuationRecord, MigrationRecord, OwnerState, Record, Stage,
    },
    refusal::{Difference, Refusal},
    scheduling::{Scheduling, begin, jobs, links},
    state::State,
};

/// Empty these racks or hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvacuationRequest {
    /// The client's id: the same id gives the same evacuation.
    pub request: String,
    /// Racks or hosts.
    pub sources: Vec<String>,
    /// Racks or hosts; none: all other racks.
    pub targets: Vec<String>,
    /// How to move.
    pub options: AskedOptions,
    /// Everything else that the user may choose.
    pub evacuation_options: EvacuationOptions,
}

/// Move this VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationRequest {
    /// The client's id: the same id gives the same migration.
    pub request: String,
    pub vm: VmName,
    pub target: HostName,
    /// How to move.
    pub options: AskedOptions,
}

/// One move of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub vm: VmName,
    /// Guest memory.
    pub memory_bytes: u64,
    pub source: HostName,
    pub target: HostName,
}

/// What a migration is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The migration empties a host, or brings a VM back.
    Evacuation(EvacuationId),
    /// A balancer wants it.
    Batch(BatchId),
    /// A client wants it by itself, with this request.
    Single(String),
}

/// A plan, and the hosts that its request's places stand for.
pub(crate) struct Resolved {
    pub(crate) source_hosts: Vec<HostName>,
    pub(crate) target_hosts: Vec<HostName>,
    pub(crate) plan: Plan,
    pub(crate) definitions: Vec<DefinitionMove>,
}

impl Planning {
    /// Starts a plan if nothing has changed since it was made.
    pub(crate) fn start_exactly(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
        request: &EvacuationRequest,
        plan: &Plan,
    ) -> Result<EvacuationId, Refusal> {
        let (source_hosts, target_hosts) = planned::compare(state, request, plan)?;
        let options = &request.evacuation_options;
        let definitions =
            definitions::definitions_on(state, &source_hosts, options, &plan.left_out);
        if plan.moves.is_empty()
            && definitions.is_empty()
            && !remains::moves_backups(state, request, &source_hosts)
            && !yielding::would_adopt(state, &source_hosts)
        {
            if !plan.left_out.is_empty() {
                return Err(Refusal::NoneMovable(plan.left_out.clone()));
            }
            may_hold_empty(state, request, &source_hosts)?;
        }
        let resolved = Resolved { source_hosts, target_hosts, plan: plan.clone(), definitions };
        Ok(self.start(state, scheduling, request, resolved, None))
    }

    /// Starts what is planned.
    pub(super) fn start(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
        request: &EvacuationRequest,
        resolved: Resolved,
        restores: Option<EvacuationId>,
    ) -> EvacuationId {
        let Resolved { source_hosts, target_hosts, plan, definitions } = resolved;
        let id: EvacuationId = state.store.next();
        scheduling
            .reopen(state, target_hosts.iter().chain(plan.moves.iter().map(|step| &step.target)));
        if !request.evacuation_options.no_cordon {
            scheduling.cordon_sources(state, id, &source_hosts);
        }
        let deadline_ms = request.evacuation_options.deadline_ms;
        // Before its migrations: their class is that of the evacuation.
        state.store.put(Record::Evacuation(Box::new(EvacuationRecord {
            id,
            request: request.request.clone(),
            sources: request.sources.clone(),
            targets: request.targets.clone(),
            source_hosts,
            target_hosts,
            options: request.options,
            evacuation_options: request.evacuation_options.clone(),
            deadline: (deadline_ms > 0).then(|| state.now.after_ms(deadline_ms)),
            cancelled: false,
            paused: false,
            harmed: Default::default(),
            held: None,
            created: state.now,
            ended: None,
            vms: BTreeMap::new(),
            jobs: BTreeMap::new(),
            definitions,
            restores,
            left_out: plan.left_out,
            remains: Default::default(),
            planned: None,
        })));
        let mut vms = BTreeMap::new();
        for step in &plan.moves {
            let migration =
                queue(state, scheduling, step, request.options, Purpose::Evacuation(id));
            vms.insert(step.vm.clone(), vec![migration]);
        }
        state.store.change_evacuation(id, |record| record.vms = vms);
        yielding::make_way(state, id);
        self.closing.insert(id);
        prune::prune(state);
        id
    }
}

/// What an evacuation would do now.
pub(crate) fn plan_evacuation(state: &State, request: &EvacuationRequest) -> Result<Plan, Refusal> {
    let survey = survey::survey(state, request)?;
    let hosts = match survey.around_prepared() {
        Some((kept, rest)) => kept.with(rest.spread()?),
        None => survey.spread()?,
    };
    let turns = turns(&survey.leaving);
    Ok(survey.plan(&hosts, turns))
}

/// No host owns a VM that could move. That is as good as done only if nothing else is there.
pub(super) fn nothing_to_move(
    state: &State,
    sources: &[String],
    source_hosts: &[HostName],
) -> Refusal {
    let hosts = remains::hosts_to_empty(state, sources, source_hosts);
    let remains = remains::remains_on(state, &hosts, &BTreeMap::new());
    if remains.is_empty() { Refusal::NothingToMove } else { Refusal::NotEmpty(remains) }
}

/// Hosts without VMs are evacuated only to be cordoned, or to wait for the next list of a manager, or
/// of an agent that has only just connected.
fn may_hold_empty(
    state: &State,
    request: &EvacuationRequest,
    hosts: &[HostName],
) -> Result<(), Refusal> {
    let open = hosts.iter().any(|host| !cordoned::is_cordoned(state, host));
    let mut agents = hosts.iter().filter_map(|host| state.reports.agents.get(host));
    let awaits_list = agents.any(|agent| agent.is_heard_in_part(state.now));
    match nothing_to_move(state, &request.sources, hosts) {
        Refusal::NothingToMove if state.limits.manager_per_host > 0 || awaits_list => Ok(()),
        Refusal::NothingToMove if open && !request.evacuation_options.no_cordon => Ok(()),
        refusal => Err(refusal),
    }
}

/// The evacuation that a request has started already.
pub(crate) fn begun<'a>(
    state: &'a State,
    request: &EvacuationRequest,
) -> Result<Option<&'a EvacuationRecord>, Refusal> {
    let Some(known) = evacuation_by_request(state, &request.request) else { return Ok(None) };
    let same = known.sources == request.sources
        && known.targets == request.targets
        && request.options.repeats(known.options)
        && known.asked() == request.evacuation_options;
    if same || planted!(state, IdsSuffice) {
        Ok(Some(known))
    } else {
        Err(Refusal::RequestReused(request.request.clone()))
    }
}

/// Starts exactly this move, which `new_move` has planned, or finds the one this
/// request has started already.
///
/// # Errors
/// [`Refusal::PlanChanged`] if the VM is not as it was when it was planned; others as
/// `create_migration`. Then nothing happens.
pub(crate) fn start_migration(
    state: &mut State,
    scheduling: &mut Scheduling,
    request: &MigrationRequest,
    step: Option<&Move>,
) -> Result<MigrationId, Refusal> {
    if let Some(known) = migration_by_request(state, &request.request) {
        let same = known.vm == request.vm
            && known.target == request.target
            && request.options.may_be(known.options);
        let reused = || Refusal::RequestReused(request.request.clone());
        return same.then_some(known.id).ok_or_else(reused);
    }
    let planned = plan_move(state, &request.vm, &request.target)?;
    if step != Some(&planned) {
        let changed = step.map_or_else(
            || Difference::Unplanned(planned.vm.clone(), planned.source.clone()),
            |step| Difference::between(step, &planned),
        );
        return Err(Refusal::PlanChanged(vec![changed]));
    }
    let step = planned;
    scheduling.reopen(state, [&step.target]);
    let id = match held_by_job(state, &step.vm).cloned() {
        Some(waiting) => expedite(state, scheduling, waiting, request),
        None => queue(
            state,
            scheduling,
            &step,
            request.options,
            Purpose::Single(request.request.clone()),
        ),
    };
    prune::prune(state);
    Ok(id)
}

/// Whether its evacuation could count a waiting migration as done if it went to this host.
fn may_redirect(
    state: &State,
    waiting: &MigrationRecord,
    target: &HostName,
) -> Result<(), Refusal> {
    if let Some(&by) = cordoned::emptied(state).get(target) {
        return Err(Refusal::BeingEmptied(target.to_string(), by));
    }
    let MigrationRecord { id, vm, target: home, .. } = waiting;
    let record = waiting.evacuation.and_then(|id| state.store.evacuation(id));
    if home != target && record.is_some_and(|record| record.restores.is_some()) {
        let why = format!(
            "{id} brings it back to {home}; to move it elsewhere, first: rackferry cancel {id}"
        );
        return Err(Refusal::NotMovable(vec![(vm.clone(), why)]));
    }
    Ok(())
}

/// Lets a migration go where a client wants it, without waiting for its job. It stays part of
/// its evacuation, which counts it and keeps the job drained until it has ended.
fn expedite(
    state: &mut State,
    scheduling: &mut Scheduling,
    waiting: MigrationRecord,
    request: &MigrationRequest,
) -> MigrationId {
    let id = waiting.id;
    scheduling.free_room(&waiting.target);
    let migration = MigrationRecord {
        request: Some(request.request.clone()),
        target: request.target.clone(),
        crossing: begin::crossing(state, waiting.evacuation, &waiting.source, &request.target),
        options: policy::manner(state, &request.vm, request.options).options,
        ..waiting
    };
    state.store.put(Record::Migration(Box::new(migration)));
    scheduling.look_again(id);
    scheduling.tighten(state, &request.target);
    id
}

/// Stops an evacuation: what is not committed stays at its source. Saying it again changes
/// nothing.
pub(crate) fn cancel_evacuation(state: &mut State, id: EvacuationId) -> Result<(), Refusal> {
    let record = state.store.evacuation(id).ok_or(Refusal::UnknownEvacuation(id))?;
    if record.ended.is_some() {
        return Ok(());
    }
    let migrations: Vec<MigrationId> = state.store.index().moves_of_evacuation(id).collect();
    state.store.change_evacuation(id, |record| record.cancelled = true);
    for migration in migrations {
        cancel(state, migration);
    }
    Ok(())
}

/// Stops one migration, unless it is committed: then it goes on to its end.
pub(crate) fn cancel_migration(state: &mut State, id: MigrationId) -> Result<(), Refusal> {
    let known = state.store.migration(id).ok_or(Refusal::UnknownMigration(id))?;
    if matches!(known.stage, Stage::Managed(Delegation::Observed(_))) {
        return Err(Refusal::OfManager(
            known.vm.clone(),
            "it began this migration, so cancel it there",
        ));
    }
    cancel(state, id);
    Ok(())
}

pub(crate) fn cancel(state: &mut State, id: MigrationId) {
    let Some((migration, _)) = state.active(id) else { return };
    let standing = state.store.vm(&migration.vm).map(|vm| vm.standing);
    match migration.stage {
        Stage::Queued if moves::is_under_way(state, &migration) => mark_cancelled(state, id),
        Stage::Managed(Delegation::Asked { .. } | Delegation::Observed(_)) => {
            mark_cancelled(state, id)
        }
        Stage::Queued | Stage::Managed(Delegation::Due) => {
            reconcile::end_migration(state, id, End::Cancelled, "cancelled".to_owned())
        }
        Stage::Preparing { .. } => {
            mark_cancelled(state, id);
            reconcile::roll_back(state, id);
        }
        Stage::Started { .. } if standing == Some(OwnerState::Moving(id)) => {
            mark_cancelled(state, id);
            if state.is_connected(&migration.source) {
                reconcile::reconcile(state, id);
            } else {
                reconcile::roll_back(state, id);
            }
        }
        Stage::Started { .. } | Stage::Settling | Stage::Ended { .. } => {}
    }
}

fn mark_cancelled(state: &mut State, id: MigrationId) {
    state.store.change_migration(id, |record| record.cancelled = true);
}

/// Queues a migration, in the place of one that only a balancer wants.
pub(crate) fn queue(
    state: &mut State,
    scheduling: &mut Scheduling,
    step: &Move,
    asked: AskedOptions,
    purpose: Purpose,
) -> MigrationId {
    let (evacuation, batch, request) = match purpose {
        Purpose::Evacuation(id) => (Some(id), None, None),
        Purpose::Batch(id) => (None, Some(id), None),
        Purpose::Single(request) => (None, None, Some(request)),
    };
    let by =
        evacuation.map_or_else(|| "a migration by an operator".to_owned(), |id| id.to_string());
    yielding::supersede(state, &step.vm, &by);
    let job = evacuation.and_then(|_| jobs::job_of(state, &step.vm).cloned());
    if let (Some(evacuation), Some(job)) = (evacuation, &job) {
        scheduling.drain_job(state, evacuation, job);
    }
    let crossing = begin::crossing(state, evacuation, &step.source, &step.target);
    let id: MigrationId = state.store.next();
    let migration = MigrationRecord {
        id,
        vm: step.vm.clone(),
        memory_bytes: step.memory_bytes,
        source: step.source.clone(),
        target: step.target.clone(),
        evacuation,
        batch,
        job,
        request,
        managed: state.manager.vms().get(&step.vm).map(|vm| vm.uuid.clone()),
        options: policy::manner(state, &step.vm, asked).options,
        attempt: 1,
        not_before: None,
        crossing,
        generation: Default::default(),
        stage: Stage::Queued,
        cancelled: false,
        forced: false,
        given_back: None,
        created: state.now,
        started: None,
        result: Default::default(),
    };
    scheduling.enter(state, migration);
    id
}

/// The hosts that a request empties, and those it may fill: none that is emptied by now.
pub(super) fn plan_hosts(
    state: &State,
    request: &EvacuationRequest,
) -> Result<(Vec<HostName>, Vec<HostName>), Refusal> {
    links::check_links(state, request.evacuation_options.link_limits.keys())?;
    let source_hosts = places::resolve(state, &request.sources)?;
    if request.targets.is_empty() {
        let target_hosts = selection::default_targets(state, &source_hosts)?;
        return Ok((source_hosts, target_hosts));
    }
    let mut target_hosts = claims::resolve_targets(state, &request.targets)?;
    let emptied = cordoned::emptied(state);
    target_hosts.retain(|host| !source_hosts.contains(host));
    let by = target_hosts.iter().find_map(|host| emptied.get(host).copied());
    target_hosts.retain(|host| !emptied.contains_key(host));
    if target_hosts.is_empty() {
        let targets = request.targets.join(", ");
        return Err(match by {
            Some(evacuation) => Refusal::BeingEmptied(targets, evacuation),
            None => Refusal::SameHost(targets),
        });
    }
    Ok((source_hosts, target_hosts))
}

pub(super) fn plan_move(state: &State, name: &VmName, target: &HostName) -> Result<Move, Refusal> {
    let vm = state.known_vm(name)?;
    if !state.store.hosts().contains_key(target) {
        return Err(Refusal::UnknownHost(target.clone()));
    }
    if let Some(why) = movable_alone(state, name)? {
        let advice = state.manager.vms().get(name).and_then(|vm| state.manager.why_stuck(vm));
        return Err(Refusal::NotMovable(vec![(
            name.clone(),
            advice.unwrap_or_else(|| why.to_string()),
        )]));
    }
    if vm.owner == *target {
        return Err(Refusal::SameHost(target.to_string()));
    }
    if cordoned::is_closed(state, target) || !state.is_connected(target) {
        return Err(cordoned::no_rooms(state, std::slice::from_ref(target)));
    }
    if state.store.is_managed(name) && state.manager.closed.contains(target) {
        return Err(Refusal::NotMovable(vec![(
            name.clone(),
            state.explain(&Obstacle::Unfit, target),
        )]));
    }
    let waiting = held_by_job(state, name);
    if let Some(waiting) = waiting {
        may_redirect(state, waiting, target)?;
    }
    let own = waiting.map(|waiting| waiting.id);
    let demand = capacity::demand_at(state, name, vm.memory_bytes, target);
    let room = capacity::room_for(state, &demand, target, own, MigrationRecord::is_active);
    Spread.place(&[demand], &[room])?;
    Ok(Move {
        vm: name.clone(),
        memory_bytes: vm.memory_bytes,
        source: vm.owner.clone(),
        target: target.clone(),
    })
}

pub(super) fn evacuation_by_request<'a>(
    state: &'a State,
    request: &str,
) -> Option<&'a EvacuationRecord> {
    let id = state.store.index().evacuation_of_request(request)?;
    state.store.evacuation(id)
}

pub(super) fn migration_by_request<'a>(
    state: &'a State,
    request: &str,
) -> Option<&'a MigrationRecord> {
    let id = state.store.index().migration_of_request(request)?;
    state.store.migration(id)
}
