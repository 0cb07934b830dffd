//! Orders of a coordinator.

use std::sync::Arc;

use super::GuestOrder;
use crate::carrier::{CarrierPeer, Carry};
use crate::preparation::Preparations;
use crate::protection::Duty;
use crate::{
    Crossing, DedupDomains, Generation, HostId, HostName, MigrationId, MoveOptions, VmName,
};

/// What an agent is told. Each order may come more than once, and late.
#[derive(Clone, Debug, PartialEq)]
pub enum Order {
    /// The agent is accepted: its host has this number, and moves may begin.
    Welcome(HostId),
    /// A VM died where it belongs: it takes part in the migration no more.
    KeepDead(MigrationId, Generation),
    /// Remove what is left of a VM that is dead and takes part in no migration.
    ForgetVm(VmName),
    /// The live agents of its rack.
    RackView {
        /// Rises with every change.
        epoch: u64,
        /// Those agents.
        members: Arc<[Member]>,
        /// Crossings that are not over; claims for all others are void.
        open: Arc<[Crossing]>,
        /// Folders on shared storage that the rack reaches without the core.
        storage: Arc<[String]>,
    },
    /// Prepare to receive a VM.
    PrepareTarget(PrepareTarget),
    /// Move a VM away.
    StartSource(StartSource),
    /// What a source may send from now on, bytes per second; none: as fast as it can.
    SetRate(MigrationId, Option<u64>),
    /// Stop the VM soon, for as long as it takes.
    ForceSwitchover(MigrationId),
    /// The answer to a commit request.
    CommitDecision {
        migration: MigrationId,
        /// As asked.
        generation: Generation,
        /// Why not, or granted.
        refusal: Option<String>,
    },
    /// Stop moving; the VM stays.
    Cancel(MigrationId, String),
    /// Run the VM.
    ResumeTarget(MigrationId, Generation),
    /// Remove the incoming copy.
    DiscardTarget(MigrationId, String),
    /// The VM may stop now.
    SwitchoverGrant(MigrationId),
    /// Remove the copy that moved out, or run it again.
    ReleaseSource {
        /// The migration it moved out with.
        migration: MigrationId,
        /// The generation that decides.
        generation: Generation,
        /// Run it again.
        resume: bool,
    },
    /// The target of a post-copy needs no more pages.
    EndLoan(MigrationId),
    /// The pages that a target lacks will never come: kill its QEMU, unless it has them all.
    AbandonTarget(MigrationId, Generation),
    /// Pass this on to a guest of a group.
    Guest(GuestOrder),
    /// The VM's group is suspended: its devices may be detached, and it may move.
    GroupSuspended(MigrationId),
    /// All its duties for protected VMs. Replaces the list before.
    Duties(Vec<Duty>),
    /// All carriers of the site. Replaces the list before.
    Carriers(Arc<[CarrierPeer]>),
    Carry(Carry),
    /// The dedup domains of all its VMs. Replaces the table before.
    DedupDomains(Arc<DedupDomains>),
    /// All its parts in preparations. Replaces the lists before.
    Preparations(Preparations),
}

/// How a VM arrives.
#[derive(Clone, Debug, PartialEq)]
pub struct PrepareTarget {
    pub migration: MigrationId,
    pub vm: VmName,
    /// The generation it will own with.
    pub generation: Generation,
    /// The host that it comes from; none: an earlier coordinator does not say.
    pub source: Option<HostName>,
    /// How to start it.
    pub spec_toml: String,
    /// Properties that its CPU has at its source.
    pub cpu_properties: Vec<String>,
    /// Guest memory.
    pub memory_bytes: u64,
    pub options: MoveOptions,
}

/// How a VM leaves.
#[derive(Clone, Debug, PartialEq)]
pub struct StartSource {
    pub migration: MigrationId,
    pub vm: VmName,
    /// The generation the target will own with.
    pub generation: Generation,
    /// What claims are kept for.
    pub crossing: Crossing,
    pub target: Member,
    pub options: MoveOptions,
    /// What it may send, bytes per second; none: as fast as it can.
    pub rate: Option<u64>,
    /// The VM belongs to a group, and waits for [`Order::GroupSuspended`].
    pub hold: Option<Hold>,
}

/// What a source does until its VM's group is suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// Send the guest's memory in advance.
    pub seed: bool,
}

/// A live agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its host's number.
    pub id: HostId,
    /// Its host, as its certificate names it.
    pub host: HostName,
    /// Where its pages are served, `ip:port`.
    pub page_addr: String,
    /// VMs are on their way to it: it may fetch contents from the others.
    pub receives: bool,
}
