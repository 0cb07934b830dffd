//! What coordinators and agents tell each other about preparations: the content of VMs is sent to
//! their planned targets before an evacuation.
//!
//! Nothing depends on prepared content: if it is outdated or lost, a migration only sends more.
//! Orders and reports are therefore whole lists, and each replaces the one before.

use crate::control::Member;
use crate::word::words;
use crate::{Crossing, DedupDomain, HostName, MigrationId, VmName};

words! {
    /// What a prepared VM is, and so where its agent finds its content.
    #[serde(rename_all = "snake_case")]
    PreparedKind {
        /// An agent's own VM or a domain of libvirt that runs: its memory, local disks and bases.
        Live = "live",
        /// A domain that is shut off: its local disks and bases.
        ShutOff = "shut_off",
        /// A manager's VM, whose QEMU is found by its UUID.
        Managed = "managed",
    }

    /// How far the preparation of a VM is.
    #[serde(rename_all = "snake_case")]
    PreparedState {
        /// Nothing whole is at the target yet, and a round waits for its turn.
        Waiting = "waiting",
        /// A round is under way.
        Sending = "sending",
        /// The target holds what the last round has sent.
        Ready = "ready",
        /// The VM cannot be prepared now, and is tried again later.
        Failed = "failed",
    }
}

/// A VM that is prepared, as both of its hosts know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedVm {
    pub name: VmName,
    pub kind: PreparedKind,
    /// In lower case. An agent's own VM has none.
    pub uuid: Option<String>,
    /// None: the VM shares content with no other. What was held under another domain is dropped.
    pub domain: Option<DedupDomain>,
}

/// All parts that an agent has in preparations. It stops every round, and drops all content, that
/// the lists do not name. Only an agent that has sent a [`PreparationReport`] on its stream gets
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preparations {
    pub holds: Vec<HoldOrder>,
    pub sends: Vec<SendOrder>,
}

/// A target keeps what has been sent ahead of a VM. The order stays while the VM migrates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldOrder {
    pub vm: PreparedVm,
    /// Only this host may send.
    pub source: HostName,
    /// Guest memory.
    pub memory_bytes: u64,
    /// The content is dropped so long after this order, even if no coordinator is reached.
    pub lasts_ms: Option<u64>,
    /// The session of the round that the target is to accept; none between rounds.
    pub session: Option<MigrationId>,
}

/// A source keeps what it has learnt about a VM in earlier rounds, and may run one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendOrder {
    pub vm: PreparedVm,
    /// None between rounds. A round that is no longer named stops at once.
    pub round: Option<Round>,
}

/// One pass over a VM's memory and disks, which sends what its target lacks. It is ordered once
/// the target has said that it accepts the session, and runs only once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// Its number in page frames and index entries. No migration and no other round has it.
    pub session: MigrationId,
    /// What claims are kept for.
    pub crossing: Crossing,
    pub target: Member,
    /// Bytes per second; none: no limit. It may change while the round runs.
    pub rate: Option<u64>,
}

/// An agent's parts in preparations. It is sent after each welcome, even if it is empty, then on
/// every change, and each second while a round runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PreparationReport {
    pub held: Vec<HeldReport>,
    pub rounds: Vec<RoundReport>,
}

/// What a target holds of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldReport {
    pub vm: VmName,
    /// The session of its [`HoldOrder`], as soon as the source may connect or `refusal` says why it
    /// may not.
    pub session: Option<MigrationId>,
    /// Why the target does not accept that session, or has given the content up; else empty.
    pub refusal: String,
    /// The time since the last whole round began; none if its content is not here (any more).
    pub age_ms: Option<u64>,
    pub figures: HeldFigures,
}

/// How much a target holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HeldFigures {
    /// Guest memory other than zeros that need not cross again unless it changes.
    pub memory_bytes: u64,
    /// The data of local disks and bases that need not cross again unless it changes.
    pub disk_bytes: u64,
    /// What that takes of the target's memory.
    pub taken_memory_bytes: u64,
    /// What that takes of the target's storage.
    pub taken_storage_bytes: u64,
}

/// The latest round of a VM at its source. It is reported for as long as a [`SendOrder`] names the
/// VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoundReport {
    pub vm: VmName,
    pub session: MigrationId,
    /// None while it runs; else whether it is whole, or why not.
    pub end: Option<Result<(), String>>,
    pub figures: RoundFigures,
}

/// How much a round has done, of memory and disks together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RoundFigures {
    /// What the round has to read; 0 if that is not known yet.
    pub total_bytes: u64,
    /// What it has read.
    pub read_bytes: u64,
    /// What the target's rack lacked, before compression.
    pub changed_bytes: u64,
    /// Memory that was left out because the guest rewrites it all the time.
    pub skipped_bytes: u64,
    /// What went over the link.
    pub wire_bytes: u64,
}
