//! Persistent records, replaced by key.
//!
//! A record is written before anything that depends on it leaves the fleet. A replicated log
//! carries the same [`Change`]s.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rackferry_model::{
    AskedOptions, BatchId, BootId, Counters, Crossing, End, EvacuationId, EvacuationOptions,
    EventId, Generation, HostId, HostName, LinkLimit, LinkName, MigrationId, MoveOptions, VmName,
    control::{SessionFigures, SpecText},
};
use serde::{Deserialize, Serialize};

use super::{
    batch::BatchRecord,
    definition::DefinitionMove,
    delegation::Delegation,
    event::EventRecord,
    host::HostRecord,
    name::Moment,
    protection::ProtectionRecord,
    recent::RecentRecord,
    recovery::SavedDefinition,
    remains::{Remains, StayingVm},
    suspension::SuspensionRecord,
    time::{Calendar, Mark},
    topology::Topology,
};

/// One change of the durable state; changes of one batch are committed together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Writes a record in place of the one with the same key.
    Put(Record),
    /// Removes a record.
    Remove(Key),
}

/// A durable record. Serialised with its version so that old logs stay readable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    /// The numbers handed out so far.
    #[serde(rename = "numbers.v1")]
    Numbers(Numbers),
    #[serde(rename = "host.v1")]
    Host(HostRecord),
    /// A VM and its owner.
    #[serde(rename = "vm.v1")]
    Vm(VmRecord),
    #[serde(rename = "migration.v1")]
    Migration(Box<MigrationRecord>),
    #[serde(rename = "evacuation.v1")]
    Evacuation(Box<EvacuationRecord>),
    /// Moves that a balancer asked for.
    #[serde(rename = "batch.v1")]
    Batch(Box<BatchRecord>),
    /// The moves of a VM that keep balancers from it.
    #[serde(rename = "recent.v1")]
    Recent(Box<RecentRecord>),
    /// The inventory that was imported.
    #[serde(rename = "inventory.v1")]
    Inventory(Box<InventoryRecord>),
    /// What a link may carry.
    #[serde(rename = "limit.v1")]
    Limit(LimitRecord),
    /// What lets a host in.
    #[serde(rename = "token.v1")]
    Token(TokenRecord),
    /// What was done, or has happened.
    #[serde(rename = "event.v1")]
    Event(Box<EventRecord>),
    /// A certificate that is expelled.
    #[serde(rename = "expelled.v1")]
    Expelled(ExpelledRecord),
    /// A group that is suspended, or that a VM has not rejoined.
    #[serde(rename = "suspension.v1")]
    Suspension(Box<SuspensionRecord>),
    #[serde(rename = "protection.v1")]
    Protection(Box<ProtectionRecord>),
}

/// What a record is found by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Key {
    /// The one [`Record::Numbers`].
    Numbers,
    Host(HostName),
    Vm(VmName),
    Migration(MigrationId),
    Evacuation(EvacuationId),
    /// A batch of moves.
    Batch(BatchId),
    /// The recent moves of a VM.
    Recent(VmName),
    /// The one [`Record::Inventory`].
    Inventory,
    /// The limit of a link.
    Limit(LinkName),
    /// The token of a host.
    Token(HostName),
    Event(EventId),
    /// A name that is expelled, or one certificate of it, by its serial number.
    Expelled(String, Option<String>),
    /// The suspension of a group.
    Suspension(String),
    Protection(VmName),
}

impl Record {
    /// What this record is found by.
    pub fn key(&self) -> Key {
        match self {
            Self::Numbers(_) => Key::Numbers,
            Self::Host(host) => Key::Host(host.name.clone()),
            Self::Vm(vm) => Key::Vm(vm.name.clone()),
            Self::Migration(migration) => Key::Migration(migration.id),
            Self::Evacuation(evacuation) => Key::Evacuation(evacuation.id),
            Self::Batch(batch) => Key::Batch(batch.id),
            Self::Recent(recent) => Key::Recent(recent.vm.clone()),
            Self::Inventory(_) => Key::Inventory,
            Self::Limit(limit) => Key::Limit(limit.link.clone()),
            Self::Token(token) => Key::Token(token.host.clone()),
            Self::Event(event) => Key::Event(event.id),
            Self::Expelled(one) => Key::Expelled(one.name.clone(), one.serial.clone()),
            Self::Protection(one) => Key::Protection(one.vm.clone()),
            Self::Suspension(one) => Key::Suspension(one.group.clone()),
        }
    }
}

/// The last number handed out of each kind, none of which is ever used twice, and the site's time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    pub host: HostId,
    pub migration: MigrationId,
    pub evacuation: EvacuationId,
    /// The last number of a batch of moves.
    #[serde(default)]
    pub batch: BatchId,
    pub crossing: Crossing,
    /// Of generations: one counter for all VMs, so that a VM known again after it was forgotten
    /// gets a higher one.
    pub generation: Generation,
    /// The last epoch of rack views.
    pub epoch: u64,
    /// The last number of a suspension of a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspension: Option<u64>,
    /// Of the cluster of coordinators: it rises when one begins anew from a log that may miss
    /// something. Agents refuse coordinators of a lower one.
    #[serde(default)]
    pub incarnation: u64,
    /// How far the site's time was; none in logs of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Mark>,
    /// How wall clocks read it.
    #[serde(default, skip_serializing_if = "Calendar::is_empty")]
    pub calendar: Calendar,
}

/// Far more than a cluster hands out between a backup and its end.
const JUMP: u64 = 1_000_000_000;
/// Far more hosts than a cluster adds between a backup and its end.
const HOSTS_JUMP: u32 = 1_000_000;

impl Numbers {
    /// Jumps over every number that may have been handed out by a cluster whose end is not known.
    pub fn jump(&mut self, incarnation: u64) {
        self.host.0 = self.host.0.saturating_add(HOSTS_JUMP);
        let all = [
            &mut self.migration.0,
            &mut self.evacuation.0,
            &mut self.batch.0,
            &mut self.crossing.0,
            &mut self.generation.0,
            &mut self.epoch,
        ];
        for number in all {
            *number = number.saturating_add(JUMP);
        }
        self.suspension = self.suspension.map(|number| number.saturating_add(JUMP));
        self.incarnation = incarnation;
    }

    /// The next number of a kind.
    pub(crate) fn next<T: Numbered>(&mut self) -> T {
        let last = T::last(self);
        *last = last.successor();
        *last
    }
}

/// A number [`Numbers`] hands out.
pub(crate) trait Numbered: Copy {
    fn last(numbers: &mut Numbers) -> &mut Self;
    fn successor(self) -> Self;
}

macro_rules! numbered {
    ($($kind:ty, $field:ident;)*) => {$(
        impl Numbered for $kind {
            fn last(numbers: &mut Numbers) -> &mut Self {
                &mut numbers.$field
            }
            fn successor(self) -> Self {
                Self(self.0 + 1)
            }
        }
    )*};
}

numbered! {
    HostId, host;
    MigrationId, migration;
    EvacuationId, evacuation;
    BatchId, batch;
    Crossing, crossing;
    Generation, generation;
}

/// A VM and its ownership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRecord {
    pub name: VmName,
    /// Guest memory.
    pub memory_bytes: u64,
    /// The host that owns it.
    pub owner: HostName,
    /// The generation it owns it with.
    pub generation: Generation,
    /// Whether another host is about to own it, or has just come to.
    pub standing: OwnerState,
    /// How to start it, as registered; none in records of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<SpecText>,
    /// The migration that it was in when it was taken from its host's list, if this log does not
    /// know that one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found_in: Option<MigrationId>,
    /// Another host that was allowed to start it, and has not listed it yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starting_on: Option<HostName>,
    /// The UUID of a domain, as its owner reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<Arc<SavedDefinition>>,
}

impl VmRecord {
    /// A VM at rest, without spec or UUID.
    pub fn new(name: VmName, memory_bytes: u64, owner: HostName, generation: Generation) -> Self {
        Self {
            name,
            memory_bytes,
            owner,
            generation,
            standing: OwnerState::Stable,
            spec: None,
            found_in: None,
            starting_on: None,
            uuid: None,
            saved: None,
        }
    }

    /// Another host could boot it, if that has its disks.
    pub(crate) fn is_restartable(&self) -> bool {
        self.saved
            .as_ref()
            .is_some_and(|saved| !saved.packed.is_empty() && saved.obstacle.is_empty())
    }

    /// Whether it is a domain of libvirt.
    pub fn is_domain(&self) -> bool {
        self.uuid.is_some() || self.spec.as_ref().is_some_and(SpecText::is_domain)
    }
}

/// How sure ownership is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerState {
    /// Only the owner may run it, and no other host ever can with what it was told so far.
    Stable,
    /// The owner runs it; a copy for the target of this migration may exist and must not run.
    Moving(MigrationId),
    /// The owner is the target of this migration. It may run once the source is attested stopped.
    Committed {
        migration: MigrationId,
        /// The source attested that it cannot run the VM any more.
        source_stopped: bool,
    },
}

/// One attempt to move a VM.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MigrationRecord {
    /// Its number, also the session's in page frames.
    pub id: MigrationId,
    pub vm: VmName,
    /// Guest memory.
    pub memory_bytes: u64,
    pub source: HostName,
    pub target: HostName,
    /// The evacuation it belongs to, if any.
    pub evacuation: Option<EvacuationId>,
    /// The batch it belongs to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<BatchId>,
    /// The job that must be idle before it begins, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// The client's id of the request, if it has asked for this very move: a single one, or one of
    /// an evacuation that is not to wait for its job.
    pub request: Option<String>,
    /// The UUID of its VM, if a manager makes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub managed: Option<String>,
    /// 1 for the first attempt.
    pub attempt: u32,
    /// The migration must not begin before.
    #[serde(default)]
    pub not_before: Option<Moment>,
    /// What claims are kept for.
    pub crossing: Crossing,
    pub options: MoveOptions,
    /// The generation the target owns the VM with, if it commits; 0 while queued.
    pub generation: Generation,
    /// The generation with which the source has got the VM back, if the commit was undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_back: Option<Generation>,
    /// How far it is.
    pub stage: Stage,
    /// Asked to stop by a client.
    pub cancelled: bool,
    /// Its VM may be stopped for as long as it takes, a client said.
    #[serde(default)]
    pub forced: bool,
    /// When it was asked for.
    pub created: Moment,
    /// When the target was told to prepare.
    pub started: Option<Moment>,
    /// Its figures, filled in when it ends.
    pub result: MigrationResult,
}

/// How far a migration is, as far as the log must know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// No agent was told anything.
    Queued,
    /// The target was told to prepare.
    Preparing {
        /// The agent process that was told.
        target_boot: BootId,
    },
    /// The source was told to start. Whether ownership has passed is the VM's [`OwnerState`].
    Started {
        /// The agent process at the source that was told.
        source_boot: BootId,
        /// The one at the target.
        target_boot: BootId,
    },
    /// A manager makes it: there is no commit.
    Managed(Delegation),
    /// The VM runs at the target, the source was not yet heard of.
    Settling,
    /// The migration is over.
    Ended {
        end: End,
        /// Why, for people; empty when moved.
        reason: String,
        /// When.
        at: Moment,
    },
}

/// Figures of a migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationResult {
    /// What was transferred.
    pub counters: Counters,
    /// What the session of its source has counted.
    #[serde(flatten)]
    pub figures: SessionFigures,
    /// Digest of the whole guest memory at the source (verify mode).
    pub source_digest: String,
    /// Digest of the whole guest memory at the target (verify mode).
    pub target_digest: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pages: Option<Pages>,
    /// Set if the reason of its end has a manager's advice, which is outdated once the VM is well.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason_without_advice: Option<String>,
}

/// What is known of the memory of a VM that has run on its target, if post-copy was allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Pages {
    /// Some may be missing.
    Unknown,
    /// The target has reported that some are missing.
    Missing,
    Complete,
}

/// Racks or hosts being emptied.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EvacuationRecord {
    pub id: EvacuationId,
    /// The client's id of the request.
    pub request: String,
    /// Racks or hosts, as asked.
    pub sources: Vec<String>,
    /// Racks or hosts, as asked.
    pub targets: Vec<String>,
    /// The hosts the sources were resolved to.
    pub source_hosts: Vec<HostName>,
    /// The hosts the targets were resolved to.
    pub target_hosts: Vec<HostName>,
    /// How to move, as asked.
    pub options: AskedOptions,
    /// What else its user has chosen.
    #[serde(flatten)]
    pub evacuation_options: EvacuationOptions,
    /// When it should have ended.
    #[serde(default)]
    pub deadline: Option<Moment>,
    /// A client asked to stop.
    pub cancelled: bool,
    /// No move of it starts for now.
    #[serde(default)]
    pub paused: bool,
    /// The VMs that its manager has harmed, also those that were mended since.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub harmed: BTreeSet<VmName>,
    /// Since when it waits to be resumed because of those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Moment>,
    /// When it was asked for.
    pub created: Moment,
    /// When its last migration ended.
    pub ended: Option<Moment>,
    /// Every VM's attempts, the latest last.
    pub vms: BTreeMap<VmName, Vec<MigrationId>>,
    /// How far it is with the jobs of its VMs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub jobs: BTreeMap<String, JobStage>,
    /// Domains of its sources that are shut off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub definitions: Vec<DefinitionMove>,
    /// The evacuation whose VMs it brings back.
    #[serde(default)]
    pub restores: Option<EvacuationId>,
    /// VMs of the sources that it does not move.
    #[serde(default)]
    pub left_out: Vec<StayingVm>,
    /// What was on its sources when it ended.
    #[serde(default)]
    pub remains: Remains,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned: Option<PlannedFigures>,
}

/// The forecast with which an evacuation started: expected, low and high. Integers, as JSON cannot
/// hold every float.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedFigures {
    pub core_bytes: [u64; 3],
    pub duration_ms: [u64; 3],
    pub longest_stop_ms: [u64; 3],
}

/// The inventory as it was imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryRecord {
    pub text: String,
    /// What the fleet decides by.
    pub topology: Topology,
    /// When it was imported.
    pub imported: Moment,
}

/// What moves may put on a link, in each direction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitRecord {
    pub link: LinkName,
    /// How much.
    pub limit: LinkLimit,
}

/// What lets a host in, once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    pub host: HostName,
    /// A digest of the token's secret.
    pub digest: String,
    /// When it is no longer good.
    pub expires: Moment,
}

/// A name, of whichever role, whose certificates are good no more; or one certificate of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpelledRecord {
    /// The name that the certificates state.
    pub name: String,
    /// The serial number, hexadecimal; none: every certificate of the name.
    pub serial: Option<String>,
    /// The certificate that asked for it; empty without TLS.
    pub by: String,
    /// When.
    pub at: Moment,
}

impl OwnerState {
    /// The migration it stands in.
    pub const fn migration(self) -> Option<MigrationId> {
        match self {
            Self::Stable => None,
            Self::Moving(migration) | Self::Committed { migration, .. } => Some(migration),
        }
    }
}

impl EvacuationRecord {
    /// Its deadline passed before it ended.
    pub(crate) fn is_overdue(&self, now: Moment) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= self.ended.unwrap_or(now))
    }

    /// The evacuation has a definition to move, or to put back.
    pub fn moves_definitions(&self) -> bool {
        self.definitions.iter().any(|one| !one.is_over())
    }

    /// The options of the request. Older logs hold the deadline only as a moment.
    pub(crate) fn asked(&self) -> EvacuationOptions {
        let mut options = self.evacuation_options.clone();
        if options.deadline_ms == 0 {
            let after = |at: Moment| at.since(self.created) / 1_000_000;
            options.deadline_ms = self.deadline.map_or(0, after);
        }
        options
    }

    /// The evacuation has a job drained, or waits for that, and has not had it resumed.
    pub fn holds_jobs(&self) -> bool {
        self.jobs.values().any(|&stage| stage != JobStage::Resumed)
    }

    pub(crate) fn holds(&self, job: &str) -> bool {
        self.jobs.get(job).is_some_and(|&stage| stage != JobStage::Resumed)
    }
}

impl MigrationRecord {
    /// The evacuation whose other targets it may go to. A client that names a host means that one.
    pub(crate) fn placed_by(&self) -> Option<EvacuationId> {
        self.evacuation.filter(|_| self.request.is_none())
    }

    /// The migration is not over.
    pub const fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Ended { .. })
    }

    /// An agent or a manager was told of it, and ownership is not yet stable.
    pub const fn is_ordered(&self) -> bool {
        matches!(self.stage, Stage::Preparing { .. } | Stage::Started { .. } | Stage::Managed(_))
    }

    /// The VM runs on its target, and may still need pages of its source.
    pub const fn awaits_pages(&self) -> bool {
        matches!(self.stage, Stage::Settling)
            && matches!(self.result.pages, Some(Pages::Unknown | Pages::Missing))
    }

    /// It counts against the limits of hosts and links.
    pub(crate) const fn may_send(&self) -> bool {
        self.is_ordered() || self.awaits_pages()
    }

    /// Its target has reported that the VM runs there.
    pub(crate) const fn has_moved(&self) -> bool {
        matches!(self.stage, Stage::Settling | Stage::Ended { end: End::Moved, .. })
    }

    /// Its VM has died or ended in it, at either end.
    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self.stage, Stage::Ended { end: End::Lost | End::Ended, .. })
    }
}

/// How far an evacuation is with a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStage {
    /// The job takes no new work; its VMs wait until it is idle.
    Draining,
    /// The job is idle: its VMs move.
    Idle,
    /// The evacuation needs the job no more, and the job works again.
    Resumed,
}
