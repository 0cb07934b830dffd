//! QMP commands and the parts of their answers that Rackferry reads.

use std::collections::BTreeMap;

use qapi::Empty;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{MigrationInfo, RunState};

macro_rules! command {
    ($type:ty, $name:literal, $ok:ty) => {
        impl qapi::Command for $type {
            type Ok = $ok;
            const NAME: &'static str = $name;
            const ALLOW_OOB: bool = false;
        }
    };
}
pub(super) use command;

/// A command with its arguments as JSON.
macro_rules! json_command {
    ($type:ident, $name:literal, $ok:ty) => {
        #[derive(serde::Serialize)]
        pub(super) struct $type(pub serde_json::Value);
        super::command::command!($type, $name, $ok);
    };
}
pub(super) use json_command;

/// A command without arguments.
macro_rules! plain_command {
    ($type:ident, $name:literal, $ok:ty) => {
        #[derive(serde::Serialize)]
        pub(super) struct $type {}
        super::command::command!($type, $name, $ok);
    };
}
pub(super) use plain_command;

plain_command!(QmpCapabilities, "qmp_capabilities", Empty);

plain_command!(QueryMigrate, "query-migrate", MigrationInfo);

plain_command!(QueryStatus, "query-status", StatusInfo);

#[derive(Debug, Deserialize)]
pub(super) struct StatusInfo {
    pub(super) status: RunState,
}

// Not in QEMU 10.0 and earlier; those have `query-kvm`.
plain_command!(QueryAccelerators, "query-accelerators", AcceleratorInfo);

#[derive(Debug, Deserialize)]
pub(super) struct AcceleratorInfo {
    pub(super) enabled: String,
}

plain_command!(QueryKvm, "query-kvm", KvmInfo);

#[derive(Debug, Deserialize)]
pub(super) struct KvmInfo {
    pub(super) enabled: bool,
}

plain_command!(QueryCapabilities, "query-migrate-capabilities", Vec<Capability>);

json_command!(SetCapabilities, "migrate-set-capabilities", Empty);

/// Names as text: `compress` left QEMU in 9.1, others came later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Capability {
    pub(super) capability: String,
    pub(super) state: bool,
}

plain_command!(QueryParameters, "query-migrate-parameters", Parameters);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Parameters {
    pub(super) mode: Option<String>,
    pub(super) tls_creds: Option<String>,
}

// All parameters, in QEMU's own words.
plain_command!(QueryAllParameters, "query-migrate-parameters", Map<String, Value>);

json_command!(SetAllParameters, "migrate-set-parameters", Empty);

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct SetParameters {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max_bandwidth: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) downtime_limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) avail_switchover_bandwidth: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) multifd_channels: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) multifd_compression: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) zero_page_detection: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) throttle_trigger_threshold: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cpu_throttle_initial: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cpu_throttle_increment: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max_cpu_throttle: Option<u8>,
}
command!(SetParameters, "migrate-set-parameters", Empty);

#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct MigrateIncoming {
    pub(super) uri: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exit_on_error: Option<bool>,
}
command!(MigrateIncoming, "migrate-incoming", Empty);

// Names the descriptor that comes with the command.
json_command!(GetFd, "getfd", Empty);

json_command!(QomGet, "qom-get", Value);

plain_command!(QueryMemorySize, "query-memory-size-summary", MemorySize);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct MemorySize {
    pub(super) base_memory: u64,
    #[serde(default)]
    pub(super) plugged_memory: u64,
}

/// Capabilities of this QEMU and their state.
pub(super) type Capabilities = BTreeMap<String, bool>;
