//! Dedup domains: which VMs may share content.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Deserialize;

use crate::VmName;

/// The label of the inventory that names a VM's dedup domain.
pub const LABEL: &str = "dedup_domain";
/// That label's value for a VM that shares nothing, and how such a VM is shown.
pub const NONE: &str = "none";

/// Which of a manager's VMs share content, unless labels say otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sharing {
    /// Those of one project.
    Project,
    /// All.
    Site,
}

/// VMs share content only if their dedup domains are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DedupDomain(Arc<str>);

impl DedupDomain {
    /// That of all VMs of a site that separates none. Older agents know no other.
    pub fn site() -> Self {
        Self::named("site")
    }

    /// That of the other VMs of a site that separates some. It is not [`Self::site`], in which
    /// older agents and earlier scans have put every VM.
    pub fn rest() -> Self {
        Self::named("default")
    }

    pub fn of_project(project: &str) -> Self {
        Self::named(format!("project:{project}"))
    }

    pub fn of_label(value: &str) -> Self {
        Self::named(format!("label:{value}"))
    }

    /// Values of the label contain no `@`.
    pub fn of_label_within(value: &str, project: &str) -> Self {
        Self::named(format!("label:{value}@{project}"))
    }

    /// The reverse of [`Self::as_str`].
    pub fn named(name: impl Into<Arc<str>>) -> Self {
        Self(name.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_site(&self) -> bool {
        self.as_str() == "site"
    }
}

impl fmt::Display for DedupDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The dedup domains of one host's VMs. A VM without one shares nothing, which by default is
/// every VM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupDomains {
    /// The site separates no VMs, and both lists are empty.
    pub is_one: bool,
    /// The agent's own VMs.
    pub vms: BTreeMap<VmName, DedupDomain>,
    /// The QEMUs of others, by UUID in lower case: tenants may choose names.
    pub foreign: BTreeMap<String, DedupDomain>,
}

impl DedupDomains {
    /// Those of a site that separates no VMs.
    pub fn one() -> Self {
        Self { is_one: true, ..Self::default() }
    }

    pub fn of_vm(&self, name: &str) -> Option<DedupDomain> {
        self.is_one.then(DedupDomain::site).or_else(|| self.vms.get(&name.into()).cloned())
    }

    pub fn of_foreign(&self, uuid: &str) -> Option<DedupDomain> {
        let listed = || self.foreign.get(&uuid.to_ascii_lowercase()).cloned();
        self.is_one.then(DedupDomain::site).or_else(listed)
    }
}
