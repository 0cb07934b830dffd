//! The parts of QEMU's answers that Rackferry reads.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::RunState;

/// The answer of a command that returns nothing.
#[derive(Deserialize)]
pub(super) struct Empty {}

#[derive(Debug, Deserialize)]
pub(super) struct StatusInfo {
    pub(super) status: RunState,
}

/// Not in QEMU 10.0 and earlier; those have `query-kvm`.
#[derive(Debug, Deserialize)]
pub(super) struct AcceleratorInfo {
    pub(super) enabled: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct KvmInfo {
    pub(super) enabled: bool,
}

/// Names as text: `compress` left QEMU in 9.1, others came later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Capability {
    pub(super) capability: String,
    pub(super) state: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Parameters {
    pub(super) mode: Option<String>,
    pub(super) tls_creds: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct MemorySize {
    pub(super) base_memory: u64,
    #[serde(default)]
    pub(super) plugged_memory: u64,
}

/// Capabilities of this QEMU and their state.
pub(super) type Capabilities = BTreeMap<String, bool>;
