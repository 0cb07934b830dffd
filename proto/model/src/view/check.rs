//! Preflight checks as clients see them.

use serde::{Deserialize, Serialize};

use super::{Evacuation, Migration, Received};
use crate::{FindingCode, Severity};

/// Something that keeps a VM from moving, or that its user should know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Finding {
    /// How serious it is.
    pub severity: Received<Severity>,
    pub code: Received<FindingCode>,
    /// The cause, with names and numbers.
    pub cause: String,
    /// The remedy.
    pub fix: String,
}

/// What was found at a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TargetCheck {
    /// The target.
    pub host: String,
    /// What was found there.
    pub findings: Vec<Finding>,
}

/// What was found about a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmCheck {
    pub vm: String,
    /// The host that owns the VM.
    pub host: String,
    /// Nothing blocks it there, and a target takes it.
    pub can_move: bool,
    /// What was found at its owner.
    pub findings: Vec<Finding>,
    /// What was found at the targets.
    pub targets: Vec<TargetCheck>,
}

/// A planned migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedMove {
    pub vm: String,
    pub source_host: String,
    pub target_host: String,
    /// Guest memory.
    pub memory_bytes: u64,
}

impl From<&Migration> for PlannedMove {
    fn from(one: &Migration) -> Self {
        Self {
            vm: one.vm.clone(),
            source_host: one.source_host.clone(),
            target_host: one.target_host.clone(),
            memory_bytes: one.memory_bytes,
        }
    }
}

/// The answer to a request for an evacuation.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Plan {
    /// Without an id, unless it has started.
    pub evacuation: Evacuation,
    /// VMs that cannot move.
    pub blocked: Vec<VmCheck>,
    /// VMs that can move, with warnings.
    pub warned: Vec<VmCheck>,
    /// Targets that an earlier evacuation has cordoned, and that accept VMs again.
    pub uncordoned_hosts: Vec<String>,
    /// Terms of the selector that name what no VM has.
    pub warnings: Vec<String>,
}
