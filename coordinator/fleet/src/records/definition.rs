//! The move of a domain that is shut off, as the log has it.

use rackferry_model::{Counters, EvacuationId, HostName, MigrationId, VmName};
use serde::{Deserialize, Serialize};

use super::name::Moment;

/// Copies of disks are numbered from here, far above all migrations.
const FIRST_COPY: u64 = 1_000_000_000_000;
const COPIES_PER_EVACUATION: u64 = 1_000_000;

/// The move of a domain that is shut off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionMove {
    /// The name that its VM would have.
    pub vm: VmName,
    /// Which domain it is.
    pub uuid: String,
    /// The host that it leaves.
    pub source: HostName,
    /// The host that gets it; none until that is chosen.
    pub target: Option<HostName>,
    /// How far it is.
    pub stage: DefinitionStage,
    /// When that stage began, or its copy of disks was last seen to run.
    pub since: Moment,
    /// Local disks go along.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_disks: bool,
    /// What their finished copies have sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<Counters>,
}

/// How far a definition is. Each stage is durable before its steps are ordered. `autostart` is what
/// the domain had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DefinitionStage {
    /// Nothing was changed.
    Waiting,
    /// The source turns autostart off, and the target defines the domain without it.
    Copying {
        /// The domain starts with its host.
        autostart: bool,
    },
    /// The target has all of it. The source removes its definition, then the target gets autostart.
    Committed {
        /// The domain starts with its host.
        autostart: bool,
        /// The digests of what the target has: the source removes nothing else.
        digests: Digests,
    },
    /// The source gets autostart back.
    Undoing {
        /// The domain starts with its host.
        autostart: bool,
        /// The digests of what the target may have.
        digests: Digests,
        /// What has failed.
        why: String,
    },
    /// The target removes its definition, unless the domain was used there.
    Clearing {
        /// As before.
        digests: Digests,
        /// As before.
        why: String,
    },
    /// The domain is on its target alone.
    Moved,
    /// The domain has not moved.
    Stays {
        /// For people.
        why: String,
    },
}

/// What tells whether a domain has changed; empty where that is not known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// The digest of the domain's XML, which each libvirt writes in its own way.
    pub xml: String,
    /// The digest of the domain's UEFI variables and its TPM.
    pub firmware: String,
}

impl DefinitionMove {
    /// Names the copy of disks for the move that has this number in its evacuation.
    pub(crate) const fn copy_id(evacuation: EvacuationId, number: usize) -> MigrationId {
        MigrationId(FIRST_COPY + evacuation.0 * COPIES_PER_EVACUATION + number as u64)
    }

    /// The host that its disks are being sent to.
    pub(crate) fn copies_to(&self) -> Option<&HostName> {
        let is_copying = matches!(self.stage, DefinitionStage::Copying { .. });
        self.target.as_ref().filter(|_| self.has_disks && is_copying)
    }

    /// Its target may get the definition yet.
    pub const fn is_on_its_way(&self) -> bool {
        use DefinitionStage::{Committed, Copying, Undoing};
        matches!(self.stage, Copying { .. } | Committed { .. } | Undoing { .. })
    }

    /// No step is left.
    pub const fn is_over(&self) -> bool {
        matches!(self.stage, DefinitionStage::Moved | DefinitionStage::Stays { .. })
    }
}
