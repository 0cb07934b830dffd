//! Reasons for refused requests.

mod difference;

use rackferry_model::{
    BatchId, EvacuationId, HostName, LinkName, MigrationId, PreparationId, VmName,
};
use thiserror::Error;

use crate::{
    placement::{DoesNotFit, KeptApart, NoDevice, Unplaceable},
    records::{Remains, StayingVm, shorten},
};

pub use difference::Difference;

/// Why a request is refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// No host has this name.
    #[error("unknown host {0} (this argument takes a host, not a rack); see rackferry host list")]
    UnknownHost(HostName),
    /// Neither a rack nor a host has this name.
    #[error("no rack or host has the name {0}; rackferry host list shows all")]
    UnknownPlace(String),
    /// The inventory has the place, and none of its hosts was ever there.
    #[error(
        "{0} is in the inventory, but no agent of its hosts ({1}) has connected for it yet; rackferry doctor says which hosts \
         report another rack"
    )]
    NeverConnected(String, usize),
    /// No VM has this name.
    #[error("no VM has the name {0}; rackferry vm list shows all")]
    UnknownVm(VmName),
    /// No evacuation has this id.
    #[error("there is no evacuation {0}")]
    UnknownEvacuation(EvacuationId),
    /// No migration has this id.
    #[error("there is no migration {0}")]
    UnknownMigration(MigrationId),
    /// No batch of moves has this id.
    #[error("there is no batch of moves {0}")]
    UnknownBatch(BatchId),
    /// No preparation has ever had this id.
    #[error("there is no preparation {0}; rackferry status shows all")]
    UnknownPreparation(PreparationId),
    /// What a balancer decided by is not as it was.
    #[error("the site has changed: {}; read it again", shorten(.0))]
    BasisChanged(Vec<String>),
    /// Records of batches would keep a coordinator from reading the log.
    #[error(
        "a coordinator does not answer, or has an earlier version; the first batch of moves, group, protected VM or preparation needs all of them, up to \
         date: rackferry cluster status"
    )]
    OlderCoordinator,
    /// The inventory has no such link.
    #[error("the inventory has no link {0}; rackferry limit show lists them")]
    UnknownLink(LinkName),
    /// Hosts that would have to take VMs are cordoned.
    #[error("these hosts are cordoned: {}; rackferry uncordon lets them accept VMs", join(.0))]
    Cordoned(Vec<HostName>),
    #[error(
        "no host of another rack accepts VMs; see rackferry host list, then uncordon hosts or name targets with --to"
    )]
    NoTargets,
    /// Hosts count themselves to racks that the inventory does not have them in.
    #[error(
        "these hosts report another rack than the inventory has: {}; correct the inventory or `rack` in the agent's \
         settings, or name the hosts themselves as targets", join(.0)
    )]
    Misplaced(Vec<HostName>),
    /// The evacuation has ended and cannot be paused.
    #[error("{0} has ended")]
    Ended(EvacuationId),
    /// Everything asked for is where it should go.
    #[error("the source is also the target: {0}")]
    SameHost(String),
    /// Everything that should take VMs is being emptied.
    #[error("{0} is being emptied by {1}")]
    BeingEmptied(String, EvacuationId),
    /// The VM takes part in another move.
    #[error(
        "VM {vm} takes part in {migration}; wait for its end, or resume its evacuation if that is paused: rackferry migration show --watch {migration}"
    )]
    VmBusy {
        vm: VmName,
        /// The other move.
        migration: MigrationId,
    },
    /// VMs that cannot move, each with its reason.
    #[error("cannot move: {}", list(.0))]
    NotMovable(Vec<(VmName, String)>),
    /// Every VM is left out, each for its reason.
    #[error("no VM would move: {}", shorten(.0))]
    NoneMovable(Vec<StayingVm>),
    /// No VM is there that could move, and something else may be.
    #[error("there are no VMs to move, but the sources may not be empty: {0}")]
    NotEmpty(Remains),
    /// VMs to exclude are not there.
    #[error("--exclude names VMs that are not on the sources: {}", shorten(.0))]
    NotOnSources(Vec<VmName>),
    /// A host that is needed has no connected agent.
    #[error("the agent of {0} is not connected")]
    Disconnected(HostName),
    /// A connected agent has not answered a roll call.
    #[error(
        "the agent of {0} is connected, but has not listed its VMs in time: read its log, and try again"
    )]
    Unheard(HostName),
    /// A host that is to be declared dead has a connected agent.
    #[error("{0} is not dead: its agent is connected")]
    Connected(HostName),
    /// An operator vouches for a host whose agent is connected.
    #[error(
        "the agent of {0} is connected; vouch only for hosts that are off, or whose agent is down"
    )]
    NotSilent(HostName),
    /// An agent's installation is not the one that speaks for its host.
    #[error(
        "another installation of the agent is registered for {0}: is this host a clone, or was its state directory \
         replaced? If the registered one is dead for good: rackferry host declare-dead {0}"
    )]
    Installation(HostName),
    /// An agent speaks for a host that was declared dead.
    #[error("{0} was declared dead: only a new installation of its agent may connect")]
    DeclaredDead(HostName),
    /// The host cannot be forgotten, and why.
    #[error("{0} cannot be forgotten: {1}")]
    HostInUse(HostName, String),
    /// The VM may run at its owner, or elsewhere.
    #[error(
        "VM {0} may still run: {1} does not report it as dead; end it there first: rackferry-agent vm destroy {0}"
    )]
    VmMayRun(VmName, HostName),
    /// The agent of a VM's owner does not report the spec that was to be accepted.
    #[error("{1} no longer reports that spec of VM {0}; compare again: rackferry vm spec {0}")]
    SpecDiffers(VmName, HostName),
    /// With the rest of a sentence about the VM.
    #[error("VM {0} {1}")]
    Protection(VmName, String),
    /// A failover would take a risk for the VM's disks, which the rest of the sentence explains.
    /// `--force` accepts it.
    #[error("VM {0} {2}")]
    RiskyFailover(VmName, Risk, String),
    /// With what keeps the VM from getting a backup.
    #[error("VM {0} cannot be protected: {1}")]
    Unprotectable(VmName, String),
    #[error("VM {0} belongs to a manager: {1}")]
    OfManager(VmName, &'static str),
    #[error(
        "{0} may still run its VMs; power it off and add --force, or set recovery.fence in \
         coordinator.toml"
    )]
    NotFenced(HostName),
    /// What was planned is not as it was.
    #[error("the site has changed since the plan: {}; make a new plan", shorten(.0))]
    PlanChanged(Vec<Difference>),
    /// The evacuation has not ended, so its VMs cannot be brought back.
    #[error("{0} has not ended; wait for it, or cancel it")]
    Running(EvacuationId),
    /// No VM can be brought back, each for its reason.
    #[error("no VM can be moved back: {}", shorten(.0))]
    NoneRestorable(Vec<StayingVm>),
    /// The targets have not the memory.
    #[error(transparent)]
    DoesNotFit(DoesNotFit),
    /// VMs that are to be kept apart would have to share a host.
    #[error(transparent)]
    KeptApart(KeptApart),
    /// The targets have no free device that a VM needs.
    #[error(transparent)]
    NoDevice(NoDevice),
    /// There is nothing to move.
    #[error("there are no VMs to move")]
    NothingToMove,
    /// The token was used, has expired, was replaced, or never was.
    #[error(
        "the token is not valid: it was used, has expired, was replaced by a newer one, belongs to another host, or admits only new hosts"
    )]
    Token,
    /// The name is expelled from the site.
    #[error(
        "{0} is expelled from the site; rackferry certificate list shows by whom, rackferry certificate readmit ends it"
    )]
    Expelled(String),
    /// The certificate is not expelled.
    #[error("{0} is not expelled; see rackferry certificate list")]
    NotExpelled(String),
    /// More certificates are expelled than every program can keep.
    #[error("{0} certificates are expelled, which is the limit: replace the CA (docs/security.md)")]
    TooManyExpelled(usize),
    /// More tokens wait to be used than are kept.
    #[error("{0} unused tokens exist, which is the limit; wait until some have expired")]
    TooManyTokens(usize),
    /// The request id was used for something else.
    #[error("request id {0} was already used for another request")]
    RequestReused(String),
}

/// What a forced failover may do to the disks of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Risk {
    /// The disks may be much newer than the backup, and would lose those writes.
    NewerDisks,
    /// The primary may still write to the block devices, unless its host is powered off first.
    SecondWriter,
}

impl From<Unplaceable> for Refusal {
    fn from(unplaceable: Unplaceable) -> Self {
        match unplaceable {
            Unplaceable::DoesNotFit(why) => Self::DoesNotFit(why),
            Unplaceable::KeptApart(why) => Self::KeptApart(why),
            Unplaceable::NoDevice(why) => Self::NoDevice(why),
            Unplaceable::Ruled(vm, why) => Self::NotMovable(vec![(vm, why)]),
        }
    }
}

fn join(hosts: &[HostName]) -> String {
    let names: Vec<&str> = hosts.iter().map(HostName::as_str).collect();
    names.join(", ")
}

fn list(vms: &[(VmName, String)]) -> String {
    let each: Vec<_> = vms.iter().map(|(vm, why)| format!("{vm} ({why})")).collect();
    each.join(", ")
}
