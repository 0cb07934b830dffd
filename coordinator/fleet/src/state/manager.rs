//! What the site's manager has reported. None of it is persisted: the manager owns its VMs.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{Crossing, End, HostName, VmName};
use rackferry_model::{
    Generation,
    manager::{ManagedHostState, ManagedVm, ManagedVmState},
};

use super::{Signal, State, Trust, Work, rules::KnownRules, savings::Savings};
use crate::placement::Obstacle;
use crate::records::{EvacuationRecord, MigrationRecord, Moment, Stage, Store, VmRecord};

#[derive(Debug, Default)]
pub(crate) struct Manager {
    /// The result of the last call for the manager's list; none before the first.
    pub(crate) listed: Option<Result<(), String>>,
    /// When the last list was asked for. None if a host was disabled or enabled since.
    pub(crate) listed_at: Option<Moment>,
    /// By the names of their agents.
    pub(crate) hosts: BTreeMap<HostName, KnownHost>,
    /// Hosts with agents that take none of its VMs.
    pub(crate) closed: BTreeSet<HostName>,
    /// Those of them that it does not reach, so that no VM can leave them either.
    pub(crate) unreached: BTreeSet<HostName>,
    /// Those of these whose VMs its lists may lack.
    pub(crate) down: BTreeSet<HostName>,
    /// Its hosts that no agent has the name of.
    pub(crate) without_agent: Vec<HostName>,
    /// The crossings of migrations that the manager began by itself, each with the end of the last
    /// one.
    pub(crate) crossings: BTreeMap<Crossing, Moment>,
    pub(crate) trust: BTreeMap<Work, Trust>,
    pub(crate) rules: KnownRules,
    pub(crate) savings: Savings,
    /// With the names of their hosts' agents.
    vms: BTreeMap<VmName, ManagedVm>,
    names: BTreeMap<String, VmName>,
}

#[derive(Debug)]
pub(crate) struct KnownHost {
    /// The manager's name of it.
    pub(crate) name: HostName,
    pub(crate) state: ManagedHostState,
    pub(crate) arriving: Vec<VmName>,
    pub(crate) leaving: Vec<VmName>,
    /// Why its cordon could not be passed on.
    pub(crate) failure: Option<String>,
}

/// A manager that harms so many VMs of an evacuation or a batch gets no further request.
pub(crate) const HARMED: usize = 2;

/// What a manager's migration has done to its VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    /// The VM needs an operator, though its guest may run as before.
    Blocked,
    /// Its guest may be down, or cut off.
    Lost,
}

impl Manager {
    pub(crate) fn new(store: &Store) -> Self {
        Self { savings: Savings::new(store), ..Self::default() }
    }

    /// Why nothing is known of its VMs now.
    pub(crate) fn silence(&self) -> Option<&str> {
        match &self.listed {
            None => Some("it has not listed its VMs yet"),
            Some(listed) => listed.as_ref().err().map(String::as_str),
        }
    }

    pub(crate) fn vms(&self) -> &BTreeMap<VmName, ManagedVm> {
        &self.vms
    }

    pub(crate) fn by_uuid(&self, uuid: &str) -> Option<&ManagedVm> {
        self.vms.get(self.names.get(uuid)?)
    }

    /// Why a VM cannot move, if it cannot.
    pub(crate) fn obstacle(&self, vm: &ManagedVm) -> Option<&'static str> {
        match vm.state {
            _ if self.silence().is_some() => Some("its manager does not answer"),
            ManagedVmState::Running | ManagedVmState::Paused | ManagedVmState::Busy => None,
            ManagedVmState::Off => Some("it is not running"),
            ManagedVmState::Pinned | ManagedVmState::Blocked => {
                Some("its manager cannot migrate it")
            }
        }
    }

    /// Why a VM cannot move, with the manager's advice.
    pub(crate) fn why_stuck(&self, vm: &ManagedVm) -> Option<String> {
        let why = self.obstacle(vm)?;
        let advice = self.silence().unwrap_or(&vm.advice);
        Some(if advice.is_empty() { why.to_owned() } else { format!("{why}: {advice}") })
    }
}

impl State {
    /// Why the VMs of the site's manager are not known, if it has one.
    pub(crate) fn manager_silence(&self) -> Option<&str> {
        self.manager.silence().filter(|_| self.limits.manager_per_host > 0)
    }

    /// The manager's list is older than an evacuation, or than the end of its last migration. It
    /// may lack VMs that have come to the sources, or that have broken on their targets.
    pub(crate) fn needs_newer_list(&self, evacuation: &EvacuationRecord) -> bool {
        let is_open = evacuation.ended.is_none() && self.manager.silence().is_none();
        let is_since = |at: Moment| self.manager.listed_at > Some(at);
        let is_idle = || self.store.index().moves_of_evacuation(evacuation.id).next().is_none();
        let has_ended_since =
            |one: &MigrationRecord| matches!(one.stage, Stage::Ended { at, .. } if !is_since(at));
        is_open
            && (!is_since(evacuation.created)
                || is_idle() && self.last_attempts(evacuation).any(has_ended_since))
    }

    /// `host` cannot carry its end of a migration from `source`.
    pub(crate) fn lacks_carrier(&self, host: &HostName, source: &HostName) -> bool {
        let carrier = self.reports.agents.get(host).and_then(|it| it.carrier.as_ref());
        let is_idle = carrier.is_none_or(|it| {
            if host == source { !it.trouble.is_empty() } else { it.addresses.is_empty() }
        });
        is_idle || self.mixes_dedup_domains(host)
    }

    /// Why a host takes none of the manager's VMs, apart from a cordon.
    pub(crate) fn closure(&self, host: &HostName) -> Option<&'static str> {
        match self.manager.hosts.get(host).map(|it| it.state) {
            _ if self.limits.manager_per_host == 0 => None,
            _ if self.manager.silence().is_some() => Some("the manager does not answer"),
            _ if self.manager.unreached.contains(host) => Some("the manager reports it as down"),
            Some(ManagedHostState::Disabled) => Some("it is disabled in the manager"),
            Some(_) => None,
            None => Some("the manager does not list it"),
        }
    }

    /// An obstacle for people, with the reason if it is that the manager has closed the host.
    pub(crate) fn explain(&self, obstacle: &Obstacle, host: &HostName) -> String {
        match self.closure(host).filter(|_| *obstacle == Obstacle::Unfit) {
            Some(why) => format!("{host} takes no VMs: {why}"),
            None => obstacle.explain(host),
        }
    }

    /// What the disks take that go along with a VM, as its host's agent last said.
    pub(crate) fn copied_disk_bytes(&self, host: &HostName, vm: &VmName) -> u64 {
        let of_manager = || {
            let carrier = self.reports.agents.get(host)?.carrier.as_ref()?;
            carrier.disk_bytes.get(&self.manager.vms.get(vm)?.uuid).copied()
        };
        self.listed_vm(host, vm).map(|it| it.copied_disk_bytes).or_else(of_manager).unwrap_or(0)
    }

    pub(crate) fn carrier_warning(&self, evacuation: &EvacuationRecord) -> Option<String> {
        let mut hosts = BTreeSet::new();
        for one in self.last_attempts(evacuation).filter(|it| self.store.is_managed(&it.vm)) {
            let ends = [&one.source, &one.target].into_iter();
            hosts.extend(
                ends.filter(|it| self.lacks_carrier(it, &one.source)).map(HostName::as_str),
            );
        }
        let hosts = Vec::from_iter(hosts).join(", ");
        (!hosts.is_empty()).then(|| {
            format!(
                "no carrier works on {hosts}: VMs migrate without dedup, limit or Rackferry's TLS, \
                 and their bytes are not counted; add [carrier] to agent.toml"
            )
        })
    }

    fn last_attempts<'a>(
        &'a self,
        evacuation: &'a EvacuationRecord,
    ) -> impl Iterator<Item = &'a MigrationRecord> {
        evacuation.vms.values().filter_map(|ids| self.store.migrations().get(ids.last()?))
    }

    /// What has become of a VM since a manager was asked for this migration, if it is not well.
    pub(crate) fn harm(&self, migration: &MigrationRecord) -> Option<Harm> {
        let uuid = migration.managed.as_ref().filter(|_| migration.started.is_some())?;
        if matches!(migration.stage, Stage::Ended { end: End::Lost, .. }) {
            return Some(Harm::Lost);
        }
        (self.manager.by_uuid(uuid)?.state == ManagedVmState::Blocked).then_some(Harm::Blocked)
    }

    /// A cordoned host on which the manager still places VMs.
    pub(crate) fn not_yet_disabled(&self, host: &HostName) -> Option<&KnownHost> {
        let known =
            self.manager.hosts.get(host).filter(|it| it.state == ManagedHostState::Enabled)?;
        (self.manager.silence().is_none() && self.store.host(host)?.cordoned).then_some(known)
    }

    pub(crate) fn managed_on(&self, host: &HostName) -> impl Iterator<Item = &ManagedVm> {
        let names = (!self.manager.vms.is_empty()).then(|| self.store.index().vms_of_host(host));
        names.into_iter().flatten().filter_map(|name| self.manager.vms.get(name))
    }

    /// Whether a host's agent sees a QEMU with this UUID; none if that is not known.
    pub(crate) fn has_qemu(&self, host: &HostName, uuid: &str) -> Option<bool> {
        let strangers = self.reports.agents.get(host)?.strangers.as_ref()?;
        Some(strangers.uuids.values().any(|its| its.eq_ignore_ascii_case(uuid)))
    }

    /// A host's agent names all its QEMUs, and none has this UUID.
    pub(crate) fn lacks_qemu(&self, host: &HostName, uuid: &str) -> bool {
        let all = self.reports.agents.get(host).and_then(|agent| agent.strangers.as_ref());
        all.is_some_and(|all| all.names.len() >= all.count as usize)
            && self.has_qemu(host, uuid) == Some(false)
    }

    /// Does nothing if an agent owns a VM of its name.
    pub(crate) fn put_managed(&mut self, vm: ManagedVm) {
        let is_own = self.store.vms().contains_key(&vm.name) && !self.store.is_managed(&vm.name);
        if is_own || self.manager.vms.get(&vm.name) == Some(&vm) {
            return;
        }
        self.forget_managed(&vm.uuid);
        self.drop_managed(&vm.name);
        let new = VmRecord::new(vm.name.clone(), vm.memory_bytes, vm.host.clone(), Generation(0));
        self.store.put_managed(VmRecord { uuid: Some(vm.uuid.clone()), ..new });
        self.managed_changed(&vm, Signal::RoomTaken(vm.host.clone()));
        self.manager.names.insert(vm.uuid.clone(), vm.name.clone());
        self.manager.vms.insert(vm.name.clone(), vm);
    }

    pub(crate) fn forget_managed(&mut self, uuid: &str) {
        if let Some(name) = self.manager.names.get(uuid).cloned() {
            self.drop_managed(&name);
        }
    }

    pub(crate) fn drop_managed(&mut self, name: &VmName) {
        let Some(vm) = self.manager.vms.remove(name) else { return };
        self.manager.names.remove(&vm.uuid);
        self.store.remove_vm(name);
        self.managed_changed(&vm, Signal::RoomFreed(vm.host.clone()));
    }

    fn managed_changed(&mut self, vm: &ManagedVm, room: Signal) {
        self.unpublished.vm(&vm.name);
        self.unpublished.host(&vm.host);
        self.outbox.publish = true;
        self.raise(Signal::VmChanged(vm.name.clone()));
        self.raise(room);
    }
}
