//! Nova's records, and what they mean.

use rackferry_model::manager::{
    ManagedHost, ManagedHostState, ManagedMigration, ManagedMigrationState, ManagedVm,
    ManagedVmState,
};
use serde::Deserialize;

/// Marks the services that Rackferry may enable again.
pub(super) const CORDONED: &str = "cordoned by Rackferry";

/// Those of a cell that is down have only a host and the status `UNKNOWN`.
#[derive(Deserialize)]
pub(super) struct Service {
    #[serde(default)]
    pub id: String,
    pub host: String,
    status: String,
    state: Option<String>,
    disabled_reason: Option<String>,
}

impl Service {
    pub fn state(&self) -> ManagedHostState {
        match (self.status.as_str(), self.state.as_deref()) {
            ("disabled", _) if self.disabled_reason.as_deref() == Some(CORDONED) => {
                ManagedHostState::Cordoned
            }
            ("disabled", _) => ManagedHostState::Disabled,
            ("enabled", Some("up")) => ManagedHostState::Enabled,
            _ => ManagedHostState::Down,
        }
    }

    pub fn host(&self) -> ManagedHost {
        ManagedHost { name: self.host.as_str().into(), state: self.state(), arriving: Vec::new() }
    }
}

#[derive(Deserialize)]
pub(super) struct Server {
    pub id: String,
    status: String,
    #[serde(rename = "OS-EXT-SRV-ATTR:host")]
    host: Option<String>,
    #[serde(rename = "OS-EXT-STS:task_state")]
    task: Option<String>,
    #[serde(default)]
    flavor: Flavor,
}

#[derive(Default, Deserialize)]
struct Flavor {
    /// MiB.
    ram: Option<u32>,
}

impl Server {
    /// It runs somewhere, and Nova does not show where: its cell is down, or a policy hides that.
    pub fn is_hidden(&self) -> bool {
        self.host.is_none() && ["UNKNOWN", "ACTIVE", "MIGRATING"].contains(&self.status.as_str())
    }

    pub fn may_be_moving(&self) -> bool {
        ["MIGRATING", "RESIZE", "REBUILD"].contains(&self.status.as_str())
    }

    /// None if it is on no host.
    pub fn vm(self) -> Option<ManagedVm> {
        use ManagedVmState::{Blocked, Busy, Off, Paused, Running};
        let Self { id, status, host, task, flavor } = self;
        let host = host?;
        let run =
            |command: &str| format!("it is {status} in Nova; run: openstack server {command} {id}");
        let (state, advice) = match status.as_str() {
            "ERROR" => (
                Blocked,
                format!(
                    "it is in ERROR in Nova; if its QEMU is only on {host} (rackferry doctor), run: openstack server set --state active {id}"
                ),
            ),
            _ if task.is_some() => (Busy, String::new()),
            "ACTIVE" => (Running, String::new()),
            "PAUSED" => (Paused, String::new()),
            "BUILD" => (Busy, String::new()),
            "SHUTOFF" => (Off, run("migrate")),
            "SUSPENDED" => (Off, run("resume")),
            "SHELVED" => (Off, run("shelve --offload")),
            "SOFT_DELETED" => (Off, run("delete --force")),
            "VERIFY_RESIZE" => (Blocked, run("resize confirm")),
            "RESCUE" => (Blocked, run("unrescue")),
            _ => (Blocked, run("show")),
        };
        let memory_bytes = u64::from(flavor.ram.unwrap_or(0)) << 20;
        Some(ManagedVm {
            name: id.as_str().into(),
            uuid: id,
            host: host.as_str().into(),
            memory_bytes,
            state,
            advice,
        })
    }
}

#[derive(Deserialize)]
pub(super) struct Migration {
    pub id: u64,
    status: String,
    dest_node: Option<String>,
    dest_compute: Option<String>,
}

impl Migration {
    /// Of any kind of migration that has not ended.
    pub fn target(self) -> Option<String> {
        let ends = ["completed", "confirmed", "reverted", "done", "error", "failed", "cancelled"];
        self.dest_compute.filter(|_| !ends.contains(&self.status.as_str()))
    }
}

impl From<Migration> for ManagedMigration {
    fn from(Migration { id, status, dest_node, .. }: Migration) -> Self {
        let state = match status.as_str() {
            "accepted" | "queued" | "preparing" => ManagedMigrationState::Waiting,
            "completed" => ManagedMigrationState::Completed,
            // The conductor records the node when scheduler and checks have accepted it.
            "error" if dest_node.is_none() => ManagedMigrationState::Vetoed,
            "error" | "failed" | "cancelled" => ManagedMigrationState::Failed,
            _ => ManagedMigrationState::Running,
        };
        Self { id: id.to_string(), state, reason: String::new() }
    }
}
