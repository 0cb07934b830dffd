//! The dedup domain of each VM. A VM without one shares no content.
//!
//! Only operators decide it: nothing that a tenant can set takes a VM to another project's.

use rackferry_model::dedup_domain::{NONE, Sharing};
use rackferry_model::manager::ManagedVm;
use rackferry_model::{Dedup, DedupDomain, HostName, MoveOptions, VmName};

use super::State;

impl State {
    /// The site has more than one dedup domain.
    pub(crate) fn separates(&self) -> bool {
        self.separates_projects() || self.topology().is_some_and(|it| !it.dedup_domains.is_empty())
    }

    pub(crate) fn separates_projects(&self) -> bool {
        self.limits.sharing == Some(Sharing::Project)
    }

    /// The host's agent is too old to keep the site's dedup domains apart.
    pub(crate) fn mixes_dedup_domains(&self, host: &HostName) -> bool {
        self.separates() && self.reports.agents.get(host).is_some_and(|it| !it.knows_dedup_domains)
    }

    /// Without deduplication if one of these hosts would mix dedup domains.
    pub(crate) fn options_between(&self, hosts: [&HostName; 2], asked: MoveOptions) -> MoveOptions {
        let mixes = hosts.into_iter().any(|host| self.mixes_dedup_domains(host));
        if mixes { MoveOptions { dedup: Dedup::Off, ..asked } } else { asked }
    }

    /// The dedup domain of a VM on record.
    pub(crate) fn dedup_domain(&self, vm: &VmName) -> Option<DedupDomain> {
        match self.manager.vms().get(vm) {
            Some(managed) => self.dedup_domain_of_managed(managed),
            None => self.dedup_domain_by_name(vm),
        }
    }

    /// The dedup domain of a VM whose name an operator has chosen.
    pub(crate) fn dedup_domain_by_name(&self, vm: &VmName) -> Option<DedupDomain> {
        match self.dedup_label(vm) {
            Some(value) => labelled(value),
            None if self.separates() => Some(DedupDomain::rest()),
            None => Some(DedupDomain::site()),
        }
    }

    pub(crate) fn dedup_domain_of_managed(&self, vm: &ManagedVm) -> Option<DedupDomain> {
        if let Some(value) = self.dedup_label_of_uuid(&vm.uuid) {
            return labelled(value);
        }
        match (self.dedup_label(&vm.name), vm.project.as_deref()) {
            (Some(NONE), _) => None,
            // Its tenant may have chosen that name.
            (Some(value), Some(project)) => Some(DedupDomain::of_label_within(value, project)),
            (_, project) if self.separates_projects() => project.map(DedupDomain::of_project),
            _ => self.dedup_domain_by_name(&vm.name),
        }
    }

    /// The dedup domain of a QEMU that no agent manages.
    pub(crate) fn dedup_domain_of_stranger(&self, name: &str, uuid: &str) -> Option<DedupDomain> {
        if self.limits.manager_per_host > 0 {
            return self.dedup_domain_of_managed(self.manager.by_uuid(uuid)?);
        }
        match self.dedup_label_of_uuid(uuid) {
            Some(value) => labelled(value),
            // It may be the labelled VM, or have taken its name.
            None => self.dedup_label(&name.into()).is_none().then(DedupDomain::rest),
        }
    }

    fn dedup_label_of_uuid(&self, uuid: &str) -> Option<&str> {
        self.dedup_label(&uuid.into())
            .or_else(|| self.dedup_label(&VmName::new(uuid.to_ascii_uppercase())))
    }

    fn dedup_label(&self, vm: &VmName) -> Option<&str> {
        self.topology()?.dedup_domains.get(vm).map(String::as_str)
    }
}

fn labelled(value: &str) -> Option<DedupDomain> {
    (value != NONE).then(|| DedupDomain::of_label(value))
}
