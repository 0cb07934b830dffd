//! The move of a domain that is shut off, as the log has it.

use serde::{Deserialize, Serialize};

use crate::{HostName, Moment, VmName};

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
    /// When that stage began.
    pub since: Moment,
}

/// How far a definition is. Each stage is durable before its steps are ordered. `autostart` is what the domain had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DefinitionStage {
    /// Nothing was changed.
    Waiting,
    /// The source turns autostart off, and the target defines the domain without it.
    Copying {
        /// It starts with its host.
        autostart: bool,
    },
    /// The target has all of it. The source removes its definition, then the target gets autostart.
    Committed {
        /// It starts with its host.
        autostart: bool,
        /// Of what the target has: the source removes nothing else.
        digest: String,
    },
    /// The source gets autostart back, then the target removes its definition.
    Undoing {
        /// It starts with its host.
        autostart: bool,
        /// What has failed.
        why: String,
    },
    /// It is on its target alone.
    Moved,
    /// It has not moved.
    Stays {
        /// For people.
        why: String,
    },
}

impl DefinitionMove {
    /// No step is left.
    pub const fn is_over(&self) -> bool {
        matches!(self.stage, DefinitionStage::Moved | DefinitionStage::Stays { .. })
    }
}
