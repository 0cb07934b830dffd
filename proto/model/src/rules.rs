//! Where a manager lets its VMs go. Hosts have the manager's names for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::{HostName, VmName};

/// The rules for the VMs of some hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleBook {
    pub vms: BTreeMap<VmName, VmRules>,
    /// What could not be read, each with the reason.
    pub gaps: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VmRules {
    /// VMs of one kind ask the same of a host, so a veto of one tells about the others.
    pub kind: Option<u64>,
    pub rules: Vec<Arc<Rule>>,
    pub group: Option<Arc<Group>>,
}

/// Keeps a VM from hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// A sentence about the VM, such as "it is pinned to the availability zone one".
    pub why: Arc<str>,
    pub excluded: BTreeSet<HostName>,
    /// The manager enforces it whatever its settings are.
    pub is_firm: bool,
}

/// VMs whose hosts depend on each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Unique, and for people.
    pub name: Arc<str>,
    pub members: BTreeSet<VmName>,
    pub policy: GroupPolicy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupPolicy {
    /// A member goes only where another one is.
    Together,
    /// No host has more members.
    PerHost(u32),
    /// The manager would choose a host with more members, but refuses none.
    RatherTogether,
    /// The manager would choose a host with fewer members, but refuses none.
    RatherApart,
}

impl GroupPolicy {
    /// Whether the manager enforces the policy.
    pub const fn is_firm(self) -> bool {
        matches!(self, Self::Together | Self::PerHost(_))
    }
}
