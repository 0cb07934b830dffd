//! What callers may change, but for the start and the cancel of moves. Each method only hands a
//! rule the parts that it needs; what it does is told there.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_model::{
    Connection, End, EvacuationId, HostName, Installation, LinkLimit, LinkName, MigrationId,
    VmName,
    control::Hello,
    manager::{ManagerAnswer, ManagerError},
};

use super::Fleet;
use crate::{
    access::{expelled, tokens},
    hosts::vouched,
    managed::ManagerTask,
    message::Effect,
    ownership::{
        dead, installation, spec,
        starting::{OwnedElsewhere, Rival},
    },
    planning::{definitions, repair},
    protection::ProtectRequest,
    records::{
        Clocks, DefinitionMove, DefinitionStage, ExpelledRecord, Moment, PlannedFigures,
        TokenRecord, Topology,
    },
    recovery::{self, RecoveryAnswer, RecoveryTask},
    refusal::Refusal,
    scheduling::{
        force,
        jobs::{JobCall, JobOrder, JobState},
    },
    state::{audit, clocks},
    view::{problems::Problem, published::Published},
};

impl Fleet {
    /// One request as a turn: what it makes possible starts before it is answered.
    pub(super) fn request<T>(
        &mut self,
        now: Moment,
        out: &mut Vec<Effect>,
        rule: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.state.begin(now);
        let answer = rule(self);
        self.finish(out);
        answer
    }

    /// Sets the latest [version](crate::log_version) that every coordinator reads.
    pub fn set_log_version(&mut self, version: u32) {
        self.state.log_version = version;
        audit::begin_when_readable(&mut self.state);
        self.managed.begin_when_readable(&self.state);
    }

    pub fn see_clocks(&mut self, now: Moment, clocks: &Clocks) {
        clocks::see_clocks(&mut self.state, now, clocks);
    }

    pub fn declare_dead(
        &mut self,
        host: &HostName,
        installation: Option<&Installation>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |Self { state, .. }| {
            dead::declare_dead(state, host, installation)?;
            // Another installation may have taken the place of the one that is meant.
            if state.is_declared_dead(host) {
                vouched::vouch(state, host);
            }
            Ok(())
        })
    }

    pub fn forget_host(
        &mut self,
        host: &HostName,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| fleet.ownership.forget_host(&mut fleet.state, host))
    }

    pub fn forget_vm(
        &mut self,
        name: &VmName,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| dead::forget_vm(&mut fleet.state, name))
    }

    pub fn admit(&mut self, hello: &Hello, now: Moment) -> Result<(), Refusal> {
        installation::admit(&mut self.state, hello, now)
    }

    pub fn accept_spec(
        &mut self,
        name: &VmName,
        seen: &str,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<HostName, Refusal> {
        self.request(now, out, |fleet| spec::accept_spec(&mut fleet.state, name, seen))
    }

    pub fn begin_start(
        &mut self,
        name: &VmName,
        host: &HostName,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Option<OwnedElsewhere> {
        self.request(now, out, |fleet| {
            crate::protection::shared::refuse_start(&fleet.state, name, host)
                .or_else(|| crate::protection::orphans::refuse_start(&fleet.state, name))
                .or_else(|| fleet.ownership.begin_start(&mut fleet.state, name, host))
        })
    }

    pub fn rival(&self, name: &VmName, uuid: &str, host: &HostName) -> Option<Rival> {
        self.ownership.rival(&self.state, name, uuid, host)
    }

    pub fn give_up_start(
        &mut self,
        name: &VmName,
        host: &HostName,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.request(now, out, |fleet| fleet.ownership.give_up_start(&mut fleet.state, name, host));
    }

    pub fn protect(
        &mut self,
        request: ProtectRequest,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<bool, Refusal> {
        self.request(now, out, |fleet| fleet.protector.protect(&mut fleet.state, request))
    }

    pub fn unprotect(
        &mut self,
        vm: &VmName,
        force: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| {
            let backup = fleet.state.store.pair(vm).map(|pair| pair.backup.clone());
            fleet.protector.unprotect(&mut fleet.state, vm, force)?;
            if let Some(backup) = backup.filter(|_| force) {
                fleet.ownership.give_up_backup(&fleet.state, vm, backup);
            }
            Ok(())
        })
    }

    pub fn fail_over(
        &mut self,
        vm: &VmName,
        to: &HostName,
        force: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| fleet.protector.fail_over(&mut fleet.state, vm, to, force))
    }

    pub fn recover(
        &mut self,
        host: &HostName,
        places: Vec<String>,
        force: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| recovery::recover(&mut fleet.state, host, places, force))
    }

    /// An operator has made sure that no domain of a host has got other disks while its agent was down.
    pub fn trust_saved(&mut self, host: &HostName, now: Moment, out: &mut Vec<Effect>) {
        self.request(now, out, |it| recovery::unwatched::trust_saved(&mut it.state, host));
    }

    /// An operator keeps a dead host off until its domains have no autostart.
    pub fn trust_off(&mut self, host: &HostName, now: Moment, out: &mut Vec<Effect>) {
        self.request(now, out, |it| recovery::autostart::trust_off(&mut it.state, host));
    }

    /// Disconnects an agent that has ended or is frozen while its host runs on.
    pub fn agent_ended(&mut self, connection: Connection, now: Moment, out: &mut Vec<Effect>) {
        self.request(now, out, |it| {
            recovery::unwatched::begin(&mut it.state, connection);
            it.ownership.disconnected(&mut it.state, connection);
        });
    }

    /// The agents of these VMs have seen their definitions change.
    pub fn redefined(&mut self, vms: Vec<VmName>) {
        self.recoverer.saver.ask_for(&self.state, vms);
    }

    pub fn recovery_tasks(&mut self, now: Moment, out: &mut Vec<Effect>) -> Vec<RecoveryTask> {
        self.request(now, out, |it| {
            it.recoverer.tasks(&mut it.state, &mut it.ownership, &mut it.protector)
        })
    }

    pub fn recovery_answered(
        &mut self,
        task: &RecoveryTask,
        answer: RecoveryAnswer,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.request(now, out, |it| {
            it.recoverer.answered(&mut it.state, &mut it.ownership, task, answer)
        });
    }

    /// Requests a new list of the manager's VMs, unless lists are slow or fail.
    pub fn want_listing(&mut self, now: Moment, out: &mut Vec<Effect>) {
        self.request(now, out, |it| it.managed.want_listing(&it.state));
    }

    pub const fn awaits_listing(&self) -> bool {
        self.managed.awaits_listing()
    }

    /// Has the manager's placement rules for these VMs read anew, for a plan.
    pub fn want_rules(&mut self, vms: &[VmName]) {
        self.managed.want_rules(&self.state, vms);
    }

    pub fn awaits_rules(&self) -> bool {
        self.managed.awaits_rules()
    }

    /// The calls that are due. They may be made only when `out` is committed.
    pub fn manager_tasks(&mut self, now: Moment, out: &mut Vec<Effect>) -> Vec<ManagerTask> {
        self.request(now, out, |it| it.managed.tasks(&mut it.state))
    }

    pub fn manager_answered(
        &mut self,
        task: &ManagerTask,
        answer: Result<ManagerAnswer, ManagerError>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.request(now, out, |it| it.managed.answered(&mut it.state, task, answer));
    }

    pub fn cordon(
        &mut self,
        places: &[String],
        cordoned: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<Vec<HostName>, Refusal> {
        self.cordon_as("", "", places, cordoned, now, out)
    }

    /// Cordons or opens hosts, and notes the caller's name and reason.
    pub fn cordon_as(
        &mut self,
        by: &str,
        reason: &str,
        places: &[String],
        cordoned: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<Vec<HostName>, Refusal> {
        self.request(now, out, |it| {
            it.scheduling.cordon(&mut it.state, places, cordoned, by, reason)
        })
    }

    /// Takes an operator's word that no domain comes to silent hosts before their agents are back.
    pub fn vouch_for(
        &mut self,
        places: &[String],
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |it| vouched::vouch_for_all(&mut it.state, places))
    }

    /// Keeps the first forecast of an evacuation for its report.
    pub fn keep_planned(
        &mut self,
        id: EvacuationId,
        planned: PlannedFigures,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.request(now, out, |it| {
            it.state
                .store
                .change_evacuation(id, |record| record.planned = record.planned.or(Some(planned)));
        });
    }

    pub fn overlooked(&mut self) -> Vec<MigrationId> {
        self.scheduling.overlooked(&self.state)
    }

    pub fn force_switchover(
        &mut self,
        id: MigrationId,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| force::force_switchover(&mut fleet.state, id))
    }

    pub fn job_calls(&mut self, now: Moment) -> Vec<JobCall> {
        self.scheduling.job_calls(&mut self.state, now)
    }

    pub fn job_answered(
        &mut self,
        job: &str,
        order: JobOrder,
        answer: Result<JobState, String>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.request(now, out, |fleet| {
            fleet.scheduling.job_answered(&mut fleet.state, job, order, answer)
        });
    }

    pub fn import_inventory(
        &mut self,
        text: String,
        topology: Topology,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> bool {
        self.request(now, out, |fleet| {
            let is_new = fleet.scheduling.import_inventory(&mut fleet.state, text, topology);
            fleet.protector.review(&fleet.state);
            fleet.dedup_tables.review(&fleet.state);
            fleet.preparer.review(&mut fleet.state);
            is_new
        })
    }

    pub fn set_limits(
        &mut self,
        limits: &[(LinkName, Option<LinkLimit>)],
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| fleet.scheduling.set_limits(&mut fleet.state, limits))
    }

    pub fn pause_evacuation(
        &mut self,
        id: EvacuationId,
        paused: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| {
            fleet.scheduling.pause_evacuation(&mut fleet.state, id, paused)
        })
    }

    pub fn take_ended(&mut self) -> BTreeMap<End, u64> {
        self.publisher.take_ended()
    }

    pub fn set_term(&mut self, term: u64) {
        self.publisher.set_term(term);
    }

    pub fn published(&mut self) -> Arc<Published> {
        self.publisher.published(&mut self.state)
    }

    pub fn advance_definition(
        &mut self,
        which: (EvacuationId, usize),
        from: &DefinitionStage,
        next: DefinitionMove,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.request(now, out, |fleet| {
            definitions::advance_definition(&mut fleet.state, which, from, next)
        });
    }

    pub fn repair(&mut self, now: Moment, out: &mut Vec<Effect>) -> Vec<Problem> {
        self.request(now, out, |fleet| repair::repair(&mut fleet.state))
    }

    pub fn expel(
        &mut self,
        record: ExpelledRecord,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| expelled::expel(&mut fleet.state, record))
    }

    pub fn readmit(
        &mut self,
        name: &str,
        serial: Option<&str>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| expelled::readmit(&mut fleet.state, name, serial))
    }

    pub fn create_token(
        &mut self,
        token: TokenRecord,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| tokens::create_token(&mut fleet.state, token))
    }

    pub fn use_token(
        &mut self,
        host: &HostName,
        digest: &str,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| tokens::use_token(&mut fleet.state, host, digest))
    }
}
