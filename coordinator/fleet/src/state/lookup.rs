//! Plain lookups that rules of every concern need.

use std::collections::BTreeSet;

use rackferry_model::{
    BootId, Connection, HostName, MigrationId, RackName, VmName, control::VmReport,
    protection::ReplicaReport,
};

use super::{State, live::Live};
use crate::{
    records::{InventoryRecord, MigrationRecord, Stage, Topology, VmRecord},
    refusal::Refusal,
};

impl State {
    /// Active migrations a host takes part in, and was told of.
    pub(crate) fn active_on(&self, host: &HostName) -> Vec<MigrationId> {
        let index = self.store.index();
        let mut active: Vec<MigrationId> =
            index.begun_from(host).chain(index.begun_to(host)).collect();
        active.retain(|&id| !matches!(self.stage(id), Some(Stage::Managed(_))));
        active.sort_unstable();
        active
    }

    pub(crate) fn boot_of(&self, host: &HostName) -> Option<BootId> {
        self.reports.agents.get(host).map(|agent| agent.boot.clone())
    }

    pub(crate) fn listed_vm(&self, host: &HostName, vm: &VmName) -> Option<&VmReport> {
        self.reports.agents.get(host)?.vms.get(vm)
    }

    /// What a host last reported of its side of a pair.
    pub(crate) fn replica(
        &self,
        host: &HostName,
        vm: &VmName,
        session: MigrationId,
    ) -> Option<&ReplicaReport> {
        let (replicas, _) = self.reports.agents.get(host)?.replicas.as_ref()?;
        replicas.get(vm).filter(|replica| replica.session == session)
    }

    /// Whether a host last reported a side of any pair of this VM.
    pub(crate) fn has_replica(&self, host: &HostName, vm: &VmName) -> bool {
        let reported = self.reports.agents.get(host).and_then(|agent| agent.replicas.as_ref());
        reported.is_some_and(|(all, _)| all.contains_key(vm))
    }

    pub(crate) fn is_declared_dead(&self, host: &HostName) -> bool {
        self.store.host(host).is_some_and(|record| record.declared_dead)
    }

    pub(crate) fn stage(&self, id: MigrationId) -> Option<&Stage> {
        self.store.migration(id).map(|migration| &migration.stage)
    }

    /// A migration with what is known of it, if it is active.
    pub(crate) fn active(&mut self, id: MigrationId) -> Option<(MigrationRecord, &mut Live)> {
        let migration = self.store.migration(id)?.clone();
        Some((migration, self.live.get_mut(&id)?))
    }

    /// How long a host has had no agent.
    pub(crate) fn silent_for(&self, host: &HostName) -> Option<u64> {
        self.reports.silent_since.get(host).map(|&since| self.now.since(since))
    }

    pub(crate) fn is_connected(&self, host: &HostName) -> bool {
        self.reports.agents.get(host).is_some()
    }

    /// Whether the host's agent has been away for longer than migrations wait for it.
    pub(crate) fn is_written_off(&self, host: &HostName) -> bool {
        self.silent_for(host).is_some_and(|ns| ns > self.limits.host_silence_timeout_ns)
    }

    pub(crate) fn known_vm(&self, name: &VmName) -> Result<&VmRecord, Refusal> {
        self.store.vm(name).ok_or_else(|| Refusal::UnknownVm(name.clone()))
    }

    pub(crate) fn topology(&self) -> Option<&Topology> {
        self.store.inventory().map(|inventory| &inventory.topology)
    }

    /// The connection of a host's agent.
    pub(crate) fn connection_of(&self, host: &HostName) -> Option<Connection> {
        self.reports.agents.get(host).map(|agent| agent.connection)
    }

    /// Where the agent of a host serves pages, if it is connected.
    pub(crate) fn page_addr_of(&self, host: &HostName) -> Option<&str> {
        self.reports.agents.get(host).map(|agent| agent.page_addr.as_str())
    }

    /// VMs that hosts own, by name.
    pub(crate) fn owned_by(&self, hosts: &[HostName]) -> Vec<&VmRecord> {
        let names = hosts.iter().flat_map(|host| self.store.index().vms_of_host(host));
        let names: BTreeSet<&VmName> = names.collect();
        names.into_iter().filter_map(|name| self.store.vm(name)).collect()
    }

    /// The migration that a VM takes part in.
    pub(crate) fn move_of(&self, vm: &VmName) -> Option<MigrationId> {
        self.store.index().attempts_of_vm(vm).find(|id| self.live.contains_key(id))
    }

    /// The migration that a VM takes part in, unless it still waits in the queue.
    pub(crate) fn begun_move_of(&self, vm: &VmName) -> Option<MigrationId> {
        let has_begun =
            |id: &_| self.store.migration(*id).is_some_and(|it| it.stage != Stage::Queued);
        self.move_of(vm).filter(has_begun)
    }

    /// Checks that a name may have a certificate.
    pub(crate) fn check_not_expelled(&self, name: &str) -> Result<(), Refusal> {
        let is = self.store.expelled().contains_key(&(name.to_owned(), None));
        if is { Err(Refusal::Expelled(name.to_owned())) } else { Ok(()) }
    }

    /// The inventory that was imported.
    pub(crate) fn inventory(&self) -> Option<&InventoryRecord> {
        self.store.inventory()
    }

    /// The rack a host was last in; empty if it is not known.
    pub(crate) fn rack_of(&self, host: &HostName) -> RackName {
        self.store.rack_of(host)
    }
}
