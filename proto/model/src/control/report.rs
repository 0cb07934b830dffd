//! Reports of an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{GuestReport, Progress, SessionEnd, SpecText};
use crate::carrier::CarrierReport;
use crate::preparation::PreparationReport;
use crate::protection::ReplicaReport;
use crate::view::Card;
use crate::{
    BootId, Generation, HostName, Installation, MigrationId, PostCopyPart, ProblemCode, RackName,
    RunState, VmName,
};

/// An agent introduces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub host: HostName,
    /// The rack of its host.
    pub rack: RackName,
    /// Where its pages are served.
    pub page_addr: String,
    /// The host's whole memory.
    pub memory_bytes: u64,
    /// Its version, for people.
    pub agent_version: String,
    /// It keeps dedup domains apart.
    pub dedup_domains: bool,
    /// Tells this start of the agent from all others.
    pub boot: BootId,
    /// Its installation; none if it is from before these were told apart.
    pub installation: Option<Installation>,
    /// Every VM on the host.
    pub vms: Vec<VmReport>,
}

/// Devices of hosts by kind: how many.
pub type Devices = BTreeMap<String, u32>;

/// A VM as an agent sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmReport {
    pub name: VmName,
    /// Guest memory.
    pub memory_bytes: u64,
    /// What its QEMU does.
    pub run_state: RunState,
    /// The migration it takes part in, or took part in last.
    pub migration: Option<MigrationId>,
    pub qemu_version: String,
    pub machine_type: String,
    /// How to start it elsewhere; empty if the agent does not know.
    pub spec_toml: SpecText,
    /// What its disks take that its host does not share: they go along when it moves. Agents before
    /// this was known say 0.
    pub copied_disk_bytes: u64,
    /// Its guest may have run on this host, so that other copies may be older. Agents before this
    /// was known say false.
    pub may_have_run: bool,
    /// The operator of its host has ended it. It is dead, and listed until the host is told to
    /// forget it.
    pub destroyed: bool,
    /// The VM is dead because its guest powered itself off.
    pub powered_off: bool,
    /// Properties that its CPU has where it is, sorted; empty: not known. A target that lacks one
    /// must not take it.
    pub cpu_properties: Arc<[String]>,
    /// Devices of its host that it needs.
    pub devices: Devices,
    /// How many of them migrate with it.
    pub migrating_devices: u32,
    /// The UUID of a domain of libvirt. Earlier agents report none.
    pub uuid: Option<String>,
    /// The VM is paused, and can move so.
    pub moves_paused: bool,
    pub post_copy: Option<PostCopyPart>,
}

impl VmReport {
    /// It has arrived by post-copy, and is not complete yet.
    pub fn lacks_pages(&self) -> bool {
        self.post_copy.is_some_and(PostCopyPart::lacks_pages)
    }

    /// Its target may still need its pages.
    pub fn lends_pages(&self) -> bool {
        self.post_copy == Some(PostCopyPart::Lends)
    }

    /// Whether it is a domain of libvirt: its host can start it by its definition, without an
    /// order.
    pub fn is_domain(&self) -> bool {
        self.uuid.is_some() || self.spec_toml.is_domain()
    }
}

/// What an agent says after it introduced itself.
#[derive(Clone, Debug, PartialEq)]
pub enum Said {
    /// Everything on the host.
    Report {
        /// Memory it may hand out.
        memory_free_bytes: u64,
        /// Every VM.
        vms: Vec<VmReport>,
    },
    /// QEMUs on the host that no agent has started.
    Strangers(Strangers),
    /// Devices of the host that no VM has.
    Devices(Devices),
    /// The cards whose virtual functions VMs can have.
    Cards(Vec<Card>),
    /// A guest of a group answers.
    Guest(VmName, GuestReport),
    /// The source has nothing to do before its VM's group is suspended. Repeated each second.
    AwaitsGroup(MigrationId),
    /// All its primaries and backups. Repeated each second.
    Replicas(Vec<ReplicaReport>),
    /// Repeated; twice a second while it carries anything.
    Carrier(CarrierReport),
    /// All its parts in preparations.
    Prepared(PreparationReport),
    /// The target waits for the source.
    TargetReady(MigrationId),
    /// The source goes on.
    Progress(MigrationId, Progress),
    /// May ownership pass?
    CommitRequest(MigrationId, Generation),
    /// The source cannot run the VM any more.
    SourceStopped(MigrationId),
    /// The target runs the VM.
    TargetRunning(MigrationId),
    /// A session is over, or did not begin.
    Ended(MigrationId, SessionEnd),
    /// Nothing of this migration is left at the target.
    TargetDiscarded(MigrationId),
    /// The source wants to stop the VM.
    SwitchoverRequest(MigrationId),
}

/// QEMUs of others that are named, and domains that are shut off: each may be a copy of a VM.
pub const STRANGERS_NAMED: usize = 512;

/// QEMUs that run beside an agent's VMs, and that no agent has started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Strangers {
    /// How many there are.
    pub count: u32,
    /// The names of the first ones.
    pub names: Vec<String>,
    /// Who runs them, such as Proxmox VE, by name; of those whose manager is known.
    pub managers: BTreeMap<String, String>,
    /// Domains of libvirt that are shut off there, the first ones.
    pub off: Vec<String>,
    /// UUIDs of those that run, by name, as far as they are known.
    pub uuids: BTreeMap<String, String>,
    /// UUIDs of those that are shut off.
    pub off_uuids: BTreeMap<String, String>,
    /// Those that run in containers: neither an agent nor the host's libvirt has started them.
    pub contained: BTreeSet<String>,
    /// The agent sends and accepts definitions of domains that are shut off.
    pub moves_definitions: bool,
    /// libvirt has not listed its domains since the agent started.
    pub domains_unknown: bool,
    pub left_images: LeftImages,
    /// What the agent finds amiss on its host, the most urgent first.
    pub problems: Vec<HostProblem>,
}

/// Something that only a host's own agent can see, and that `doctor` reports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostProblem {
    pub code: ProblemCode,
    /// The VM that the problem is about.
    pub vm: Option<VmName>,
    /// What is so.
    pub cause: String,
    /// What to do. It must be safe to follow literally.
    pub fix: String,
}

/// The local images that VMs have left on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftImages {
    /// What the renamed ones take.
    pub bytes: u64,
    /// Why some cannot be renamed or deleted.
    pub problems: Vec<String>,
    /// The ids of left images, on any host, whose copies its domains have used ever since.
    pub continued: BTreeSet<u64>,
}
