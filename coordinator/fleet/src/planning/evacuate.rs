//! Requests for evacuations and single migrations.

use std::collections::{BTreeMap, BTreeSet};

use crate::ownership::can_leave;
use crate::{
    AskedOptions, BatchId, DefinitionMove, Difference, Effect, End, EvacuationId,
    EvacuationOptions, EvacuationRecord, Fleet, HostName, MigrationId, MigrationRecord, Moment,
    Plan, Record, Refusal, RunState, Stage, Standing, VmName, VmRecord,
    live::Live,
    placement::{Placer, Spread},
    policy::turns,
    scheduling::class,
};

/// Empty these racks or hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvacuationRequest {
    /// The client's id: the same id gives the same evacuation.
    pub request: String,
    /// Racks or hosts.
    pub sources: Vec<String>,
    /// Racks or hosts.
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
    /// It empties a host, or brings a VM back.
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

impl Fleet {
    /// What an evacuation would do now.
    pub fn plan_evacuation(&self, request: &EvacuationRequest) -> Result<Plan, Refusal> {
        let survey = self.survey(request)?;
        let demands: Vec<_> = survey.leaving.iter().map(|one| one.demand.clone()).collect();
        let rooms: Vec<_> = survey.rooms.iter().map(|(_, room)| room.clone()).collect();
        let hosts = Spread.place(&demands, &rooms)?;
        let turns = turns(&survey.leaving);
        Ok(survey.plan(&hosts, turns))
    }

    /// No host owns a VM that could move. That is as good as done only if nothing else is there.
    pub(crate) fn nothing_to_move(&self, sources: &[String], source_hosts: &[HostName]) -> Refusal {
        let hosts = self.hosts_to_empty(sources, source_hosts);
        let remains = self.remains_on(&hosts, &BTreeMap::new());
        if remains.is_empty() { Refusal::NothingToMove } else { Refusal::NotEmpty(remains) }
    }

    /// Starts an evacuation, or finds the one this request has started already.
    ///
    /// # Errors
    /// If it cannot be done as a whole; then nothing happens.
    pub fn create_evacuation(
        &mut self,
        request: &EvacuationRequest,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<EvacuationId, Refusal> {
        let plan = match self.new_plan(request) {
            // Its hosts are cordoned all the same.
            Err(Refusal::NothingToMove) => Plan::default(),
            plan => plan?,
        };
        self.start_evacuation(request, &plan, now, out)
    }

    /// Starts exactly this plan, which [`Fleet::new_plan`] has made for it, or finds the evacuation
    /// that this request has started already.
    ///
    /// # Errors
    /// [`Refusal::PlanChanged`] if something is not as it was when it was made; others as
    /// [`Fleet::create_evacuation`]. Then nothing happens.
    pub fn start_evacuation(
        &mut self,
        request: &EvacuationRequest,
        plan: &Plan,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<EvacuationId, Refusal> {
        if let Some(known) = self.begun(request)? {
            return Ok(known.id);
        }
        self.start_exactly(request, plan, now, out)
    }

    /// Starts a plan if nothing has changed since it was made.
    pub(crate) fn start_exactly(
        &mut self,
        request: &EvacuationRequest,
        plan: &Plan,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<EvacuationId, Refusal> {
        let (source_hosts, target_hosts) = self.compare(request, plan)?;
        let mut exclude = request.evacuation_options.exclude.clone();
        exclude.extend(plan.left_out.iter().map(|one| one.vm.clone()));
        let definitions = self.definitions_on(&source_hosts, &exclude);
        if plan.moves.is_empty() && definitions.is_empty() && !self.would_adopt(&source_hosts) {
            if !plan.left_out.is_empty() {
                return Err(Refusal::NoneMovable(plan.left_out.clone()));
            }
            self.may_hold_empty(request, &source_hosts)?;
        }
        let resolved = Resolved { source_hosts, target_hosts, plan: plan.clone(), definitions };
        Ok(self.start(request, resolved, None, now, out))
    }

    /// Hosts without VMs are evacuated only to be cordoned.
    fn may_hold_empty(
        &self,
        request: &EvacuationRequest,
        hosts: &[HostName],
    ) -> Result<(), Refusal> {
        let open = hosts.iter().any(|host| !self.is_cordoned(host));
        match self.nothing_to_move(&request.sources, hosts) {
            Refusal::NothingToMove if open && !request.evacuation_options.no_cordon => Ok(()),
            refusal => Err(refusal),
        }
    }

    /// The evacuation that a request has started already.
    pub fn begun(&self, request: &EvacuationRequest) -> Result<Option<&EvacuationRecord>, Refusal> {
        let Some(known) = self.evacuation_by_request(&request.request) else { return Ok(None) };
        let same = known.sources == request.sources
            && known.targets == request.targets
            && request.options.repeats(known.options)
            && known.asked() == request.evacuation_options;
        if same || planted!(self, IdsSuffice) {
            Ok(Some(known))
        } else {
            Err(Refusal::RequestReused(request.request.clone()))
        }
    }

    /// Starts what is planned.
    pub(crate) fn start(
        &mut self,
        request: &EvacuationRequest,
        resolved: Resolved,
        restores: Option<EvacuationId>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> EvacuationId {
        let Resolved { source_hosts, target_hosts, plan, definitions } = resolved;
        self.begin(now);
        let id: EvacuationId = self.store.next();
        self.reopen(target_hosts.iter().chain(plan.moves.iter().map(|step| &step.target)));
        if !request.evacuation_options.no_cordon {
            self.cordon_sources(id, &source_hosts);
        }
        let deadline_ms = request.evacuation_options.deadline_ms;
        // Before its migrations: their class is that of the evacuation.
        self.store.put(Record::Evacuation(Box::new(EvacuationRecord {
            id,
            request: request.request.clone(),
            sources: request.sources.clone(),
            targets: request.targets.clone(),
            source_hosts,
            target_hosts,
            options: request.options,
            evacuation_options: request.evacuation_options.clone(),
            deadline: (deadline_ms > 0).then(|| self.now.after_ms(deadline_ms)),
            cancelled: false,
            paused: false,
            created: self.now,
            ended: None,
            vms: BTreeMap::new(),
            jobs: BTreeMap::new(),
            definitions,
            restores,
            left_out: plan.left_out,
            remains: Default::default(),
        })));
        let mut vms = BTreeMap::new();
        for step in &plan.moves {
            let migration = self.queue(step, request.options, Purpose::Evacuation(id));
            vms.insert(step.vm.clone(), vec![migration]);
        }
        self.store.change_evacuation(id, |record| record.vms = vms);
        self.make_way(id);
        self.planning.may_close(Some(id));
        self.prune();
        self.finish(out);
        id
    }

    /// Starts a single move, or finds the one this request has started already.
    ///
    /// # Errors
    /// If it cannot be done; then nothing happens.
    pub fn create_migration(
        &mut self,
        request: &MigrationRequest,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<MigrationId, Refusal> {
        let step = match self.migration_by_request(&request.request) {
            Some(_) => None,
            None => Some(self.plan_move(&request.vm, &request.target)?),
        };
        self.start_migration(request, step.as_ref(), now, out)
    }

    /// Starts exactly this move, which [`Fleet::new_move`] has planned, or finds the one this
    /// request has started already.
    ///
    /// # Errors
    /// [`Refusal::PlanChanged`] if the VM is not as it was when it was planned; others as
    /// [`Fleet::create_migration`]. Then nothing happens.
    pub fn start_migration(
        &mut self,
        request: &MigrationRequest,
        step: Option<&Move>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<MigrationId, Refusal> {
        if let Some(known) = self.migration_by_request(&request.request) {
            let same = known.vm == request.vm
                && known.target == request.target
                && request.options.may_be(known.options);
            return if same {
                Ok(known.id)
            } else {
                Err(Refusal::RequestReused(request.request.clone()))
            };
        }
        let planned = self.plan_move(&request.vm, &request.target)?;
        if step != Some(&planned) {
            let changed = step.map_or_else(
                || Difference::Unplanned(planned.vm.clone(), planned.source.clone()),
                |step| Difference::between(step, &planned),
            );
            return Err(Refusal::PlanChanged(vec![changed]));
        }
        let step = planned;
        self.begin(now);
        self.reopen([&step.target]);
        let id = match self.held_by_job(&step.vm).cloned() {
            Some(waiting) => self.expedite(waiting, request),
            None => self.queue(&step, request.options, Purpose::Single(request.request.clone())),
        };
        self.prune();
        self.finish(out);
        Ok(id)
    }

    /// The migration of a VM that waits for its job, in an evacuation that is not paused.
    fn held_by_job(&self, vm: &VmName) -> Option<&MigrationRecord> {
        let migration = self.store.migrations().get(&self.move_of(vm)?)?;
        self.busy_job(migration)?;
        (!self.is_paused(migration.evacuation?)).then_some(migration)
    }

    /// Lets a migration go where a client wants it, without waiting for its job. It stays part of
    /// its evacuation, which counts it and keeps the job drained until it has ended.
    fn expedite(&mut self, waiting: MigrationRecord, request: &MigrationRequest) -> MigrationId {
        let id = waiting.id;
        self.free_room(&waiting.target);
        let migration = MigrationRecord {
            request: Some(request.request.clone()),
            target: request.target.clone(),
            crossing: self.crossing(waiting.evacuation, &waiting.source, &request.target),
            options: self.manner(&request.vm, request.options).options,
            ..waiting
        };
        self.store.put(Record::Migration(Box::new(migration)));
        self.scheduling.look_again(id);
        self.tighten(&request.target);
        id
    }

    /// Stops an evacuation: what is not committed stays at its source. Saying it again changes
    /// nothing.
    pub fn cancel_evacuation(
        &mut self,
        id: EvacuationId,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let record = self.store.evacuations().get(&id).ok_or(Refusal::UnknownEvacuation(id))?;
        if record.ended.is_some() {
            return Ok(());
        }
        let migrations: Vec<MigrationId> = self.store.index().moves_of_evacuation(id).collect();
        self.begin(now);
        self.store.change_evacuation(id, |record| record.cancelled = true);
        for migration in migrations {
            self.cancel(migration);
        }
        self.finish(out);
        Ok(())
    }

    /// Stops one migration, unless it is committed: then it goes on to its end.
    pub fn cancel_migration(
        &mut self,
        id: MigrationId,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        if !self.store.migrations().contains_key(&id) {
            return Err(Refusal::UnknownMigration(id));
        }
        self.begin(now);
        self.cancel(id);
        self.finish(out);
        Ok(())
    }

    pub(crate) fn cancel(&mut self, id: MigrationId) {
        let Some((migration, _)) = self.active(id) else { return };
        let standing = self.store.vms().get(&migration.vm).map(|vm| vm.standing);
        match migration.stage {
            Stage::Queued => self.end(id, End::Cancelled, "cancelled".to_owned()),
            Stage::Preparing { .. } => {
                self.mark_cancelled(id);
                self.roll_back(id);
            }
            Stage::Started { .. } if standing == Some(Standing::Moving(id)) => {
                self.mark_cancelled(id);
                if self.ownership.agents().contains_key(&migration.source) {
                    self.reconcile(id);
                } else {
                    self.roll_back(id);
                }
            }
            Stage::Started { .. } | Stage::Settling | Stage::Ended { .. } => {}
        }
    }

    fn mark_cancelled(&mut self, id: MigrationId) {
        self.store.change_migration(id, |record| record.cancelled = true);
    }

    /// Queues a migration, in the place of one that only a balancer wants.
    pub(crate) fn queue(
        &mut self,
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
        self.supersede(&step.vm, &by);
        let job = evacuation.and_then(|_| self.job_of(&step.vm).cloned());
        if let (Some(evacuation), Some(job)) = (evacuation, &job) {
            self.drain_job(evacuation, job);
        }
        let crossing = self.crossing(evacuation, &step.source, &step.target);
        let id: MigrationId = self.store.next();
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
            attempt: 1,
            not_before: None,
            crossing,
            options: self.manner(&step.vm, asked).options,
            generation: Default::default(),
            stage: Stage::Queued,
            cancelled: false,
            forced: false,
            created: self.now,
            started: None,
            result: Default::default(),
        };
        let class = class(&self.store, &migration);
        self.store.put(Record::Migration(Box::new(migration)));
        self.live.insert(id, Live::default());
        self.scheduling.enter(id, class);
        self.tighten(&step.target);
        id
    }

    /// The hosts that a request empties, and those it may fill: none that is emptied by now.
    pub(crate) fn plan_hosts(
        &self,
        request: &EvacuationRequest,
    ) -> Result<(Vec<HostName>, Vec<HostName>), Refusal> {
        self.check_links(request.evacuation_options.link_limits.keys())?;
        let source_hosts = self.resolve(&request.sources)?;
        let mut target_hosts = self.resolve_targets(&request.targets)?;
        let running = self.store.index().running();
        let running = running.filter_map(|id| self.store.evacuations().get(&id));
        let emptied: BTreeMap<&HostName, EvacuationId> = running
            .flat_map(|other| other.source_hosts.iter().map(move |host| (host, other.id)))
            .collect();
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

    pub(crate) fn plan_move(&self, name: &VmName, target: &HostName) -> Result<Move, Refusal> {
        let vm = self.store.vms().get(name).ok_or_else(|| Refusal::UnknownVm(name.clone()))?;
        if !self.store.hosts().contains_key(target) {
            return Err(Refusal::UnknownHost(target.clone()));
        }
        if let Some(why) = self.movable_alone(name)? {
            return Err(Refusal::NotMovable(vec![(name.clone(), why.to_owned())]));
        }
        if vm.owner == *target {
            return Err(Refusal::SameHost(target.to_string()));
        }
        if self.is_closed(target) || !self.ownership.agents().contains_key(target) {
            return Err(self.no_rooms(std::slice::from_ref(target)));
        }
        let own = self.held_by_job(name).map(|waiting| waiting.id);
        if own.is_some()
            && let Some(&by) = self.emptied().get(target)
        {
            return Err(Refusal::BeingEmptied(target.to_string(), by));
        }
        let demand = self.demand(name, vm.memory_bytes);
        let room = self.room_for(&demand, target, own, MigrationRecord::is_active);
        Spread.place(&[demand], &[room])?;
        Ok(Move {
            vm: name.clone(),
            memory_bytes: vm.memory_bytes,
            source: vm.owner.clone(),
            target: target.clone(),
        })
    }

    /// Why a VM cannot move, if so; refused at once if it moves already or its agent is away.
    pub(crate) fn movable(&self, name: &VmName) -> Result<Option<&'static str>, Refusal> {
        if let Some(migration) = self.move_of(name).filter(|&id| !self.gives_way(id)) {
            return Err(Refusal::VmBusy { vm: name.clone(), migration });
        }
        self.why_immovable(name)
    }

    /// The same for a client that asks for this VM alone, and so need not wait for its job.
    pub(crate) fn movable_alone(&self, name: &VmName) -> Result<Option<&'static str>, Refusal> {
        if self.held_by_job(name).is_some() { self.why_immovable(name) } else { self.movable(name) }
    }

    fn why_immovable(&self, name: &VmName) -> Result<Option<&'static str>, Refusal> {
        let vm = self.store.vms().get(name).ok_or_else(|| Refusal::UnknownVm(name.clone()))?;
        if self.is_declared_dead(&vm.owner) {
            return Ok(Some(DEAD));
        }
        if !self.ownership.agents().contains_key(&vm.owner) {
            return Err(Refusal::Disconnected(vm.owner.clone()));
        }
        if self.ownership.astray().contains(name)
            || self.unmanaged_copies(name).any(|host| *host != vm.owner)
        {
            return Ok(Some(ASTRAY));
        }
        if self.has_unclear_copy(name) {
            return Ok(Some(UNCLEAR));
        }
        let Some(listed) = self.listed_vm(&vm.owner, name) else {
            return Ok(Some(DEAD));
        };
        let state = if can_leave(listed) { RunState::Running } else { listed.run_state };
        Ok(match state {
            RunState::Running if listed.spec_toml.is_empty() => {
                Some("its agent has no spec to start it elsewhere")
            }
            RunState::Running if self.spec_differs(&vm.owner, listed) => Some(OTHER_SPEC),
            RunState::Running => None,
            RunState::Paused => Some("it is paused"),
            RunState::Dead => Some(DEAD),
            // Hosts that are overloaded answer late, and are the ones to be emptied: the move waits
            // for the answer.
            RunState::Unknown if !self.is_unanswered(&vm.owner, name) => None,
            RunState::Unknown => Some("its QEMU does not answer"),
            RunState::Incoming | RunState::Loaded | RunState::MovedOut => {
                Some("it does not run yet")
            }
        })
    }

    pub(crate) fn evacuation_by_request(&self, request: &str) -> Option<&EvacuationRecord> {
        let id = self.store.index().evacuation_of_request(request)?;
        self.store.evacuations().get(&id)
    }

    pub(crate) fn migration_by_request(&self, request: &str) -> Option<&MigrationRecord> {
        let id = self.store.index().migration_of_request(request)?;
        self.store.migrations().get(&id)
    }

    /// VMs that hosts own, by name.
    pub(crate) fn owned_by(&self, hosts: &[HostName]) -> Vec<&VmRecord> {
        let names = hosts.iter().flat_map(|host| self.store.index().vms_of_host(host));
        let names: BTreeSet<&VmName> = names.collect();
        names.into_iter().filter_map(|name| self.store.vms().get(name)).collect()
    }

    /// The migration that a VM takes part in.
    pub(crate) fn move_of(&self, vm: &VmName) -> Option<MigrationId> {
        self.store.index().attempts_of_vm(vm).find(|id| self.live.contains_key(id))
    }
}

/// Why a VM cannot move whose agent may not be believed.
pub const OTHER_SPEC: &str =
    "its agent reports another spec than the registered one (rackferry vm spec)";
/// Why a VM with a second copy does not move.
pub(super) const ASTRAY: &str = "it runs on a host that does not own it";
/// The same, if that copy is silent.
pub(super) const UNCLEAR: &str = "another copy of it, whose QEMU does not answer, may run";
/// Why a VM cannot move whose QEMU died.
pub(crate) const DEAD: &str = "its QEMU is gone";
