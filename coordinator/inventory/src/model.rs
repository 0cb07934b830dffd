//! The inventory, with ranges expanded and templates applied.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use rackferry_model::{Disruption, protection::ProtectionMode, view::Summary};

use crate::Mistake;

/// Names and values that VMs and hosts are chosen by.
pub type Labels = BTreeMap<String, String>;

/// A site.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inventory {
    /// Racks, as they are listed.
    pub racks: Vec<Rack>,
    /// Switches that racks are joined by.
    pub spines: Vec<String>,
    /// Uplinks of racks, then other links.
    pub links: Vec<Link>,
    /// How VMs are to be moved.
    pub policies: Vec<Policy>,
    pub vms: Vec<VmLabels>,
    /// What is valid, but has no effect or is probably a slip.
    pub warnings: Vec<Mistake>,
}

impl Inventory {
    /// The hosts of all racks.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.racks.iter().flat_map(|rack| &rack.hosts)
    }

    /// Whether a rack or a host has this name.
    pub fn has_place(&self, name: &str) -> bool {
        self.racks.iter().any(|rack| rack.name == name)
            || self.hosts().any(|host| host.name == name)
    }

    /// The number of entries of each kind.
    pub fn summary(&self) -> Summary {
        Summary {
            racks: self.racks.len() as u32,
            hosts: self.racks.iter().map(|rack| rack.hosts.len() as u32).sum(),
            spines: self.spines.len() as u32,
            links: self.links.len() as u32,
            policies: self.policies.len() as u32,
            vms: self.vms.len() as u32,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Rack {
    pub name: String,
    pub hosts: Vec<Host>,
    /// Folders on shared storage, pools and portals that its hosts reach without the core.
    pub storage: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Host {
    pub name: String,
    /// Where it is managed.
    pub addr: Option<IpAddr>,
    /// Where pages go.
    pub mig_addr: Option<IpAddr>,
    /// Memory, bytes.
    pub mem: Option<u64>,
    /// Processors.
    pub cpus: Option<u32>,
    /// Huge pages of 2 MiB.
    pub hugepages_2m: u32,
    /// Huge pages of 1 GiB.
    pub hugepages_1g: u32,
    /// Its network card, bytes per second.
    pub nic: Option<u64>,
    /// Memory that is kept free, percent.
    pub mem_headroom: Option<u8>,
    /// The default labels, then those that override them. Hosts share each layer: merged copies
    /// would grow with hosts times labels.
    pub labels: Vec<Arc<Labels>>,
}

/// A link, with its rate in each direction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub name: String,
    /// One end: a rack or a spine.
    pub a: String,
    /// The other.
    pub b: String,
    /// Bytes per second.
    pub rate: u64,
    /// What it costs to go over it.
    pub cost: u32,
    /// Migrations over it compress however long that takes.
    pub compress_always: bool,
}

/// How VMs are to be moved and protected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    pub name: String,
    /// VMs that have all these labels.
    pub matches: Labels,
    /// The longest pause, milliseconds.
    pub max_downtime_ms: Option<u32>,
    /// The lowest goes first.
    pub priority: Option<u8>,
    /// What a VM that does not converge may be subjected to.
    pub disruption: Option<Disruption>,
    pub post_copy: Option<bool>,
    /// `Some(None)` exempts its VMs from later policies.
    pub protect: Option<Option<ProtectionMode>>,
    pub budget_percent: Option<u32>,
}

impl Policy {
    /// A policy is for VMs that have all its labels.
    pub fn is_for(&self, labels: &Labels) -> bool {
        self.matches.iter().all(|(label, value)| labels.get(label) == Some(value))
    }
}

/// Labels of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmLabels {
    pub name: String,
    /// Its labels, shared by all names of a range.
    pub labels: Arc<Labels>,
}
