//! Hosts, VMs, links, the inventory, the cluster and problems as clients see them.

use serde::{Deserialize, Serialize};

use super::{Migration, Received};
use crate::{
    Condition, CopyRole, Listed, NodeRole, Ownership, ProblemCode, RunState, label::Labels,
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Vm {
    pub name: String,
    /// The host that owns the VM.
    pub host: String,
    /// The rack of that host.
    pub rack: String,
    /// Guest memory.
    pub memory_bytes: u64,
    /// The generation of the VM's ownership.
    pub generation: u64,
    /// How sure its ownership is.
    pub ownership: Received<Ownership>,
    /// What it does.
    pub condition: Received<Condition>,
    /// While it moves.
    pub migration_id: Option<String>,
    pub qemu_version: String,
    pub machine_type: String,
    /// From the inventory.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// It shares content only with VMs of the same one; `none`: with no VM.
    pub dedup_domain: String,
    /// The site's manager owns it.
    #[serde(skip)]
    pub managed: bool,
}

/// A copy of a VM, or the place where one should be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct VmCopy {
    pub host: String,
    /// The rack of that host.
    pub rack: String,
    /// The part that the copy plays.
    pub role: Received<CopyRole>,
    /// The agent of its host is connected.
    pub connected: bool,
    /// What its QEMU does; none if that is not known, or its host has no copy.
    pub run_state: Option<RunState>,
    /// The copy is so at least since then.
    pub since_unix_ms: u64,
    /// The generation of the ownership that the copy has or would get, if there is one.
    pub generation: Option<u64>,
    /// The migration that its agent counts it to.
    pub migration_id: Option<String>,
    /// Guest memory.
    pub memory_bytes: u64,
    pub qemu_version: String,
    pub machine_type: String,
    /// Its guest may have run on this host.
    pub may_have_run: bool,
}

/// A VM with every copy of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct VmDetail {
    /// What is on record of it.
    #[serde(flatten)]
    pub vm: Vm,
    /// Its copies, the owner's first.
    pub copies: Vec<VmCopy>,
    /// The migration under way.
    pub migration: Option<Migration>,
    pub problems: Vec<Problem>,
    /// How to start it.
    pub specs: VmSpecs,
    /// What its memory holds, if an agent has looked at it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<VmMemory>,
    /// The job that evacuations wait for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub job: String,
    /// The group that is suspended when it moves.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub suspend_group: String,
    /// The stage of that group's suspension.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group_stage: String,
}

/// What a VM's memory holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct VmMemory {
    /// When it was looked at.
    pub taken_unix_ms: u64,
    /// Zero pages.
    pub zero_bytes: u64,
    /// Pages whose content the VM has elsewhere too.
    pub duplicate_bytes: u64,
    /// All other pages.
    pub distinct_bytes: u64,
    /// Those, compressed.
    pub compressed_bytes: u64,
    /// Part of the compressed bytes that other VMs of its rack have too.
    pub shared_ratio: f64,
    /// Distinct pages that the guest writes.
    pub written_bytes_per_minute: u64,
}

/// What the VMs of a rack have in common, compressed bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RackDetail {
    pub rack: String,
    pub hosts: u32,
    /// VMs that are there.
    pub vms: u32,
    /// Guest memory of all of them.
    pub vm_memory_bytes: u64,
    /// VMs whose contents are known: what follows is of these.
    pub vms_known: u32,
    /// What each of them has, added up.
    pub alone_bytes: u64,
    /// What they have together, with each content counted once.
    pub together_bytes: u64,
    /// The parts of `together_bytes` that other racks have already, the largest first.
    pub elsewhere: Vec<ServedPart>,
}

/// What a rack has of the contents of another one's VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServedPart {
    pub rack: String,
    /// Compressed.
    pub bytes: u64,
}

/// How to start a VM, in TOML.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct VmSpecs {
    /// What targets are given; none if no agent has reported one yet.
    pub registered_toml: Option<String>,
    /// What its owner's agent reports now; none if it does not list the VM, or does not know.
    pub reported_toml: Option<String>,
    /// The agent reports another one than the registered one.
    pub differ: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Host {
    pub name: String,
    pub rack: String,
    /// Its number in page frames.
    pub host_id: u32,
    /// Its page server.
    pub page_addr: String,
    /// Memory for guests.
    pub memory_bytes: u64,
    /// The memory for guests that is free.
    pub memory_free_bytes: u64,
    /// Its agent is connected.
    pub connected: bool,
    pub agent_version: String,
    /// VMs it owns.
    pub vms: u32,
    /// Migrations that leave it.
    pub outgoing: u32,
    /// Migrations that reach it.
    pub incoming: u32,
    /// The host takes no VMs.
    pub cordoned: bool,
    /// An operator has declared it dead.
    pub declared_dead: bool,
    /// Whether the inventory lists it; none without an inventory.
    pub listed: Option<Listed>,
    /// The inventory's rack, if it is another one.
    pub listed_rack: Option<String>,
    /// Its cards whose virtual functions VMs can have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cards: Vec<Card>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cordon: Option<Cordon>,
    /// Why it takes no VM of the site's manager.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_note: Option<String>,
    /// Space taken by the images that VMs have left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_image_bytes: Option<u64>,
    #[serde(skip)]
    pub installation_id: String,
}

/// Who has cordoned a host, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Cordon {
    /// The name in the caller's certificate, or an evacuation.
    pub by: Option<String>,
    pub reason: Option<String>,
    pub since_unix_ms: Option<u64>,
}

/// A physical function, with those of its virtual functions that are of one kind. Texts are empty
/// where the kernel gives none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Card {
    /// The kind, which names their network.
    pub kind: String,
    /// Its PCI address.
    pub address: String,
    /// Its network interface.
    pub interface: String,
    /// Vendor and device, as `lspci -n` shows them.
    pub model: String,
    pub driver: String,
    /// The version of its firmware.
    pub firmware: String,
    /// Its link is up.
    pub link_up: bool,
    /// Virtual functions of the kind.
    pub functions: u32,
    /// Those that a VM could get now.
    pub free: u32,
    pub iommu_groups: Vec<u32>,
}

/// A limit of a link: one of the two, or neither.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Limit {
    pub link: String,
    /// In each direction.
    pub bytes_per_second: Option<u64>,
    /// A share of the link's rate.
    pub percent: Option<u32>,
}

/// One direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Lane {
    /// Migrations that cross it.
    pub moves: u32,
    /// What their sources may send.
    pub allotted_bytes_per_second: u64,
    /// What they do send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_bytes_per_second: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Link {
    pub name: String,
    /// A rack or a spine.
    pub a: String,
    /// A rack or a spine.
    pub b: String,
    /// The inventory has it.
    pub in_inventory: bool,
    /// Its rate in each direction.
    pub bytes_per_second: u64,
    /// What a route over it costs.
    pub cost: u32,
    /// Its own, for all migrations together.
    pub limit: Option<Limit>,
    /// The lower of its own limit and those of the evacuations that use it.
    pub in_force: Option<LimitInForce>,
    /// The limits of evacuations that have not ended.
    pub evacuation_limits: Vec<EvacuationLimit>,
    /// From a to b.
    pub forth: Lane,
    /// From b to a.
    pub back: Lane,
}

/// What the migrations on a link may send now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LimitInForce {
    /// In each direction.
    pub bytes_per_second: u64,
    /// The limit is the sum of their limits; empty: it is the link's own.
    pub evacuations: Vec<String>,
}

/// What the migrations of one evacuation may send over a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EvacuationLimit {
    pub evacuation: String,
    /// In each direction.
    pub bytes_per_second: u64,
}

impl Link {
    /// The limit in force, in bytes per second. Earlier coordinators report only the link's own.
    pub fn allowed_now(&self) -> Option<u64> {
        self.in_force.as_ref().map(|limit| limit.bytes_per_second).or_else(|| self.allowed())
    }

    /// Its own limit in bytes per second.
    pub fn allowed(&self) -> Option<u64> {
        let limit = self.limit.as_ref()?;
        limit
            .percent
            .map(|percent| self.bytes_per_second / 100 * u64::from(percent))
            .or(limit.bytes_per_second)
    }
}

/// How much is in an inventory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Summary {
    pub racks: u32,
    pub hosts: u32,
    pub spines: u32,
    pub links: u32,
    pub policies: u32,
    /// VMs with labels.
    pub vms: u32,
}

/// A rack of the inventory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Rack {
    pub name: String,
    pub hosts: Vec<String>,
    /// Those of its hosts that have no agent.
    pub away: Vec<String>,
}

/// The inventory, and what differs from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Inventory {
    /// When it was imported.
    pub imported_unix_ms: Option<u64>,
    /// How much is in it.
    pub summary: Option<Summary>,
    pub racks: Vec<Rack>,
    pub links: Vec<Link>,
    /// Hosts that are not in it, or in another rack.
    pub strangers: Vec<Host>,
    pub text: String,
}

/// A coordinator of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Node {
    pub id: u64,
    /// The address of the coordinator.
    pub addr: String,
    /// The part that the coordinator plays.
    pub role: Received<NodeRole>,
    /// Its log up to here is the leader's; known to the leader alone.
    pub matched_index: Option<u64>,
    /// The coordinator does not answer the leader; only the leader knows.
    pub silent: bool,
}

/// The coordinators, as one of them sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Cluster {
    /// The coordinator that answers.
    pub node_id: u64,
    pub leader_id: Option<u64>,
    /// The address of the leader.
    pub leader_addr: String,
    pub term: u64,
    /// The last entry in the log of the coordinator that answers.
    pub last_log_index: u64,
    /// The last entry that the coordinator that answers has applied.
    pub applied_index: u64,
    /// The last entry in the snapshot of the coordinator that answers.
    pub snapshot_index: u64,
    /// The log begins after it.
    pub purged_index: u64,
    /// All coordinators.
    pub nodes: Vec<Node>,
}

/// A problem of the site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    pub code: Received<ProblemCode>,
    /// The host it is about.
    pub host: Option<String>,
    /// The VM it is about.
    pub vm: Option<String>,
    pub cause: String,
    /// The remedy.
    pub fix: String,
    /// `doctor --repair` removes it.
    pub repairable: bool,
}
