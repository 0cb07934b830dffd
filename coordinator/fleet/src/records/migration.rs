//! The record of one attempt to move a VM.

use rackferry_model::{
    BatchId, BootId, Counters, Crossing, End, EvacuationId, Generation, HostName, MigrationId,
    MoveOptions, VmName, control::SessionFigures,
};
use serde::{Deserialize, Serialize};

use super::{
    delegation::{Delegation, Unsaved},
    name::Moment,
};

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

    /// The migration is over, and its VM is known not to have run on its target.
    pub(crate) const fn has_stayed(&self) -> bool {
        self.result.died_on_source
            || matches!(self.stage, Stage::Ended { end: End::RolledBack | End::Cancelled, .. })
    }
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
    /// The source was told to start. Whether ownership has passed is the VM's
    /// [`OwnerState`](super::OwnerState).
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
    /// Set if a manager has moved the VM to another rack, and nothing was saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved: Option<Unsaved>,
    /// The VM has died or ended on its source, and has never run on its target.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub died_on_source: bool,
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
