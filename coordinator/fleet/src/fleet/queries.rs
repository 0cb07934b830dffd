//! What callers may ask. Each method only hands a rule the parts that it needs; what it does
//! is told there.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use rackferry_model::{
    BatchId, Connection, EvacuationId, Generation, HostName, MigrationId, RackName, VmName,
    protection::{Protection, ProtectionMode},
};

use super::Fleet;
use crate::{
    access::tokens,
    balance::{
        admit,
        rebalance::LoadedSite,
        site::{self, SiteRequest},
        submit,
    },
    groups::{self, Groups},
    hosts::cordoned,
    ownership::{
        reconcile,
        spec::{self, VmSpecs},
    },
    placement::Rules,
    planning::{
        candidate::{self, Candidate},
        definitions::{self, DefinitionTask},
        evacuate::{self, EvacuationRequest, MigrationRequest, Move},
        left_out::Plan,
        planned, remains,
        restore::{self, Origin, Restore, RestoreRequest},
        roll_call::{self, Answers},
        ruling::{self, Ruling},
        survey::{self, Survey, Surveying},
        way_back,
    },
    protection::{
        self,
        check::{self, ProtectionCheck},
    },
    records::{
        BatchRequest, Calendar, Checked, DefinitionMove, EvacuationRecord, ExpelledRecord,
        InventoryRecord, Moment, Recovery, Remains, Topology, Verdict,
    },
    recovery,
    refusal::Refusal,
    scheduling::{jobs, links::LinkView},
    view::{
        batches::{self, BatchView},
        departure::{self, Departure},
        figures::{self, Figures},
        problems::{self, Problem},
        protections, reserve,
        unrecorded::Stranger,
        views::{self, EvacuationView, HostView, MigrationView, VmView},
        vm::{self, VmDetail},
    },
};

impl Fleet {
    pub fn connection_of(&self, host: &HostName) -> Option<Connection> {
        self.state.connection_of(host)
    }

    pub fn page_addr_of(&self, host: &HostName) -> Option<&str> {
        self.state.page_addr_of(host)
    }

    pub fn check_not_expelled(&self, name: &str) -> Result<(), Refusal> {
        self.state.check_not_expelled(name)
    }

    pub fn calendar(&self) -> &Calendar {
        self.state.store.calendar()
    }

    pub fn inventory(&self) -> Option<&InventoryRecord> {
        self.state.inventory()
    }

    pub fn rack_of(&self, host: &HostName) -> RackName {
        self.state.rack_of(host)
    }

    pub fn copied_disk_bytes(&self, host: &HostName, vm: &VmName) -> u64 {
        self.state.copied_disk_bytes(host, vm)
    }

    pub fn awaits_agents(&self, now: Moment, within_ns: u64) -> bool {
        reconcile::awaits_agents(&self.state, now, within_ns)
    }

    pub fn vm_specs(&self, name: &VmName) -> Result<VmSpecs, Refusal> {
        spec::vm_specs(&self.state, name)
    }

    pub fn reopened_as(&self, targets: &[String]) -> Vec<HostName> {
        cordoned::reopened_as(&self.state, targets)
    }

    pub fn suspend_group_of(&self, vm: &VmName) -> Option<&String> {
        groups::suspend_group_of(&self.state, vm)
    }

    pub fn group_stage(&self, vm: &VmName) -> Option<String> {
        groups::group_stage(&self.state, vm)
    }

    /// The safeguards that VMs would lose by the import of this inventory.
    pub fn inventory_losses(&self, topology: &Topology) -> Vec<String> {
        crate::view::safeguards::losses(&self.state, topology)
    }

    /// The labels of the inventory that do not fit the site's VMs.
    pub fn inventory_warnings(&self) -> Vec<String> {
        crate::view::safeguards::warnings(&self.state)
    }

    pub fn may_import(&self, topology: &Topology) -> Result<(), Refusal> {
        Groups::may_import(&self.state, topology)?;
        crate::ownership::dedup_domains::may_import(&self.state, topology)?;
        protection::policy::may_import(&self.state, topology)
    }

    pub fn vms_apart(&self) -> Vec<(VmName, HostName, String)> {
        self.groups.vms_apart(&self.state)
    }

    pub fn job_of(&self, vm: &VmName) -> Option<&String> {
        jobs::job_of(&self.state, vm)
    }

    pub fn jobs_left_drained(&self) -> Vec<(String, String)> {
        self.scheduling.jobs_left_drained()
    }

    pub fn links(&self) -> Vec<LinkView> {
        self.scheduling.links(&self.state)
    }

    pub fn batch(&self, id: BatchId) -> Option<BatchView<'_>> {
        batches::batch(&self.state, id)
    }

    pub fn figures(&self) -> Figures {
        figures::figures(&self.state, &self.scheduling)
    }

    pub fn check_protection(
        &self,
        vm: &VmName,
        places: &[String],
        mode: Option<ProtectionMode>,
    ) -> ProtectionCheck {
        check::check(&self.state, vm, places, mode)
    }

    /// The protection of one VM, or of all.
    pub fn protections(&self, vm: Option<&VmName>) -> Vec<Protection> {
        let all = self.state.store.protections().values();
        let asked = all.filter(|one| vm.is_none_or(|vm| *vm == one.vm));
        asked.filter_map(|one| protections::view(&self.state, one)).collect()
    }

    /// Whether a VM's pair has ended, but its host's agent has not said yet that it has let the VM go.
    pub fn awaits_release(&self, vm: &VmName) -> bool {
        let store = &self.state.store;
        store.pair(vm).is_none()
            && store.vm(vm).is_some_and(|it| self.state.has_replica(&it.owner, vm))
    }

    pub fn recovery(&self, host: &HostName) -> Option<&Recovery> {
        recovery::of(&self.state, host)
    }

    pub fn problems(&self, version: &str) -> Vec<Problem> {
        let (mut found, _) = self.problems_behind(None, usize::MAX, version);
        Problem::sort(&mut found);
        found
    }

    /// Only for an evacuation that takes whole hosts out of service, and has not begun.
    pub fn reserve_warning(&self, request: &EvacuationRequest) -> Option<String> {
        let options = &request.evacuation_options;
        let empties = !options.no_cordon && options.selector.is_empty();
        reserve::warning_without(&self.state, &request.sources)
            .filter(|_| empties && matches!(self.begun(request), Ok(None)))
    }

    pub fn carrier_warning(&self, id: EvacuationId) -> Option<String> {
        self.state.carrier_warning(self.state.store.evacuation(id)?)
    }

    pub fn problems_behind(
        &self,
        last: Option<&HostName>,
        vms: usize,
        version: &str,
    ) -> (Vec<Problem>, Option<HostName>) {
        problems::problems_behind(&self.state, last, vms, version)
    }

    pub fn evacuation(&self, id: EvacuationId) -> Option<EvacuationView<'_>> {
        views::evacuation(&self.state, id)
    }

    pub fn evacuations(&self) -> impl Iterator<Item = EvacuationView<'_>> {
        self.state.store.evacuations().keys().filter_map(|&id| self.evacuation(id))
    }

    pub fn migration(&self, id: MigrationId) -> Option<MigrationView<'_>> {
        views::migration(&self.state, id)
    }

    pub fn migrations(&self) -> impl Iterator<Item = MigrationView<'_>> {
        self.state.store.migrations().keys().filter_map(|&id| self.migration(id))
    }

    pub fn hosts(&self) -> Vec<HostView> {
        self.state.store.hosts().keys().filter_map(|name| self.host(name)).collect()
    }

    pub fn host(&self, name: &HostName) -> Option<HostView> {
        views::host(&self.state, name)
    }

    pub fn vms(&self) -> Vec<VmView> {
        self.state.store.vms().keys().filter_map(|name| self.vm(name)).collect()
    }

    pub fn vm(&self, name: &VmName) -> Option<VmView> {
        views::vm(&self.state, name)
    }

    pub fn vm_detail(&self, name: &VmName, version: &str) -> Option<VmDetail<'_>> {
        vm::vm_detail(&self.state, name, version)
    }

    pub fn candidate_names(&self, places: &[String]) -> Result<Vec<VmName>, Refusal> {
        candidate::candidate_names(&self.state, places)
    }

    pub fn candidate(&self, name: &VmName) -> Option<Candidate> {
        candidate::candidate(&self.state, name)
    }

    pub const fn manager_has_rules(&self) -> bool {
        self.state.limits.manager_has_rules
    }

    pub fn ruling(&self, vm: &VmName, targets: &[HostName]) -> Ruling {
        ruling::ruling(&self.state, vm, targets)
    }

    pub fn rules_among(&self, vm: &VmName, hosts: &[HostName]) -> Rules {
        ruling::rules_among(&self.state, vm, hosts)
    }

    pub fn against_soft_groups(&self, moves: &[Move]) -> BTreeMap<VmName, String> {
        ruling::against_soft_groups(&self.state, moves)
    }

    /// How many migrations of the manager have saved nothing since the last call.
    pub fn take_unsaved(&mut self) -> u64 {
        std::mem::take(&mut self.state.manager.savings.uncounted)
    }

    pub fn places(&self, names: &[String]) -> Result<Vec<(HostName, Option<Connection>)>, Refusal> {
        candidate::places(&self.state, names)
    }

    pub fn new_plan(&self, request: &EvacuationRequest) -> Result<Plan, Refusal> {
        candidate::new_plan(&self.state, request)
    }

    pub fn new_move(&self, request: &MigrationRequest) -> Result<Vec<Move>, Refusal> {
        candidate::new_move(&self.state, request)
    }

    pub fn definition_tasks(
        &self,
        moves: Vec<DefinitionMove>,
        targets: &[HostName],
    ) -> Vec<DefinitionTask> {
        definitions::definition_tasks(&self.state, moves, targets)
    }

    pub fn plan_definitions(
        &self,
        request: &EvacuationRequest,
    ) -> Result<Vec<DefinitionTask>, Refusal> {
        definitions::plan_definitions(&self.state, request)
    }

    pub fn definitions_at(&self, places: &[String]) -> Vec<DefinitionMove> {
        definitions::definitions_at(&self.state, places)
    }

    pub fn definitions_due(&self) -> Vec<((EvacuationId, usize), DefinitionTask)> {
        definitions::definitions_due(&self.state, &self.scheduling)
    }

    pub fn plan_evacuation(&self, request: &EvacuationRequest) -> Result<Plan, Refusal> {
        evacuate::plan_evacuation(&self.state, request)
    }

    pub fn begun(&self, request: &EvacuationRequest) -> Result<Option<&EvacuationRecord>, Refusal> {
        evacuate::begun(&self.state, request)
    }

    pub fn still_planned(&self, request: &EvacuationRequest, plan: &Plan) -> Result<Plan, Refusal> {
        planned::still_planned(&self.state, request, plan)
    }

    pub fn without_changed(&self, request: &EvacuationRequest, plan: Plan) -> Plan {
        planned::without_changed(&self.state, request, plan)
    }

    pub fn departure(
        &self,
        vm: &VmName,
        uuid: &str,
        source: &HostName,
        id: MigrationId,
        image: Option<u64>,
    ) -> Departure {
        departure::of(&self.state, vm, uuid, source, id, image)
    }

    pub fn after_pair(
        &self,
        vm: &VmName,
        uuid: &str,
        session: MigrationId,
        generation: Generation,
        image: Option<u64>,
    ) -> Departure {
        departure::after_pair(&self.state, vm, uuid, session, generation, image)
    }

    pub fn confirmed(&self, vm: &VmName, departure: Departure, answers: &Answers) -> Departure {
        roll_call::confirmed(&self.state, vm, departure, answers)
    }

    pub fn strangers_on(&self, places: &[String]) -> Vec<Stranger> {
        remains::strangers_on(&self.state, places)
    }

    pub fn left_by(&self, request: &EvacuationRequest, plan: &Plan) -> Remains {
        remains::left_by(&self.state, request, plan)
    }

    pub fn since_end(&self, id: EvacuationId) -> Remains {
        remains::since_end(&self.state, id)
    }

    pub fn hosts_to_empty(&self, places: &[String]) -> BTreeSet<HostName> {
        roll_call::hosts_of(&self.state, places)
    }

    pub fn emptied_by(&self, id: EvacuationId) -> BTreeSet<HostName> {
        roll_call::emptied_by(&self.state, id)
    }

    pub fn agent_to_ask(&self, host: &HostName, answered: Option<Moment>) -> Option<Connection> {
        roll_call::to_ask(&self.state, host, answered)
    }

    pub fn unheard(&self, hosts: BTreeSet<HostName>, answers: &Answers) -> Vec<HostName> {
        roll_call::unheard(&self.state, hosts, answers)
    }

    pub fn remains_after_roll_call(&self, id: EvacuationId, answers: &Answers) -> Remains {
        roll_call::remains_after(&self.state, id, answers)
    }

    pub fn plan_restore(&self, id: EvacuationId) -> Result<Restore, Refusal> {
        way_back::plan_restore(&self.state, &RestoreRequest::of(String::new(), id))
    }

    pub fn restore_candidates(&self, origin: &Origin) -> Result<Vec<VmName>, Refusal> {
        way_back::candidates(&self.state, origin)
    }

    pub fn survey_restore(&self, request: &EvacuationRequest, moves: &[Move]) -> Survey {
        survey::survey_restore(&self.state, request, moves)
    }

    pub fn survey_ways(&self, request: &EvacuationRequest, ways: &[[HostName; 2]]) -> Survey {
        survey::survey_ways(&self.state, ways, &request.evacuation_options)
    }

    pub fn new_restore(&self, request: &RestoreRequest) -> Result<Option<Restore>, Refusal> {
        restore::new_restore(&self.state, request)
    }

    pub fn new_survey(&self, request: &EvacuationRequest) -> Result<Option<Survey>, Refusal> {
        survey::new_survey(&self.state, request)
    }

    pub fn begin_survey(&self, request: &EvacuationRequest) -> Result<Option<Surveying>, Refusal> {
        survey::begin_survey(&self.state, request)
    }

    pub fn survey_batch(&self, request: &BatchRequest) -> Survey {
        survey::survey_batch(&self.state, request)
    }

    pub fn know_vms(&self, vms: &BTreeSet<VmName>) -> Result<(), Refusal> {
        let unknown = vms.iter().find(|vm| !self.state.store.vms().contains_key(vm));
        unknown.map_or(Ok(()), |vm| Err(Refusal::UnknownVm(vm.clone())))
    }

    pub fn moves_left(&self, origin: &str) -> usize {
        site::moves_left(&self.state, origin)
    }

    pub fn loaded_site(
        &self,
        request: &SiteRequest,
    ) -> Result<(LoadedSite, Vec<HostName>), Refusal> {
        site::loaded_site(&self.state, request)
    }

    pub fn known_batch(&self, request: &BatchRequest) -> Result<Option<BatchId>, Refusal> {
        submit::known_batch(&self.state, request)
    }

    pub fn admit_batch(
        &self,
        request: &BatchRequest,
        checked: &Checked,
    ) -> Result<Vec<Verdict>, Refusal> {
        admit::admit_batch(&self.state, &self.publisher, request, checked)
    }

    pub fn expelled(&self) -> impl Iterator<Item = &ExpelledRecord> {
        self.state.store.expelled().values()
    }

    pub fn check_token(&self, host: &HostName, digest: &str, now: Moment) -> Result<(), Refusal> {
        tokens::check_token(&self.state, host, digest, now)
    }
}

impl Surveying {
    /// Looks at the next sources, with about so many VMs.
    pub fn go_on(self, fleet: &Fleet, vms: usize) -> Result<ControlFlow<Survey, Self>, Refusal> {
        self.step(&fleet.state, vms)
    }
}
