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
    /// The time of the service's last heartbeat.
    pub updated_at: Option<String>,
}

impl Service {
    /// Its cell is down.
    pub fn is_hidden(&self) -> bool {
        self.status == "UNKNOWN"
    }

    pub fn is_up(&self) -> bool {
        self.state.as_deref() == Some("up")
    }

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
        ManagedHost {
            name: self.host.as_str().into(),
            state: self.state(),
            is_down: self.state.as_deref() == Some("down"),
            arriving: Vec::new(),
            leaving: Vec::new(),
        }
    }
}

#[derive(Clone, Default, Deserialize)]
pub(super) struct Server {
    pub id: String,
    status: String,
    #[serde(rename = "OS-EXT-SRV-ATTR:host")]
    pub host: Option<String>,
    #[serde(rename = "OS-EXT-STS:task_state")]
    task: Option<String>,
    /// What libvirt showed last.
    #[serde(rename = "OS-EXT-STS:power_state")]
    power: Option<u8>,
    #[serde(default)]
    flavor: Flavor,
    tenant_id: Option<String>,
}

#[derive(Clone, Default, Deserialize)]
struct Flavor {
    /// MiB.
    ram: Option<u32>,
}

/// The power states of `nova/compute/power_state.py`.
mod power {
    pub const RUNNING: u8 = 1;
    pub const PAUSED: u8 = 3;
    pub const SHUTDOWN: u8 = 4;
}

impl Server {
    pub fn unknown(id: &str) -> Self {
        Self { id: id.to_owned(), status: "UNKNOWN".into(), ..Self::default() }
    }

    pub fn is_deleted(&self) -> bool {
        self.status == "DELETED"
    }

    /// The server runs somewhere, and Nova does not show where: its cell is down, or a policy hides
    /// that.
    pub fn is_hidden(&self) -> bool {
        let runs = ["UNKNOWN", "ACTIVE", "PAUSED", "MIGRATING"].contains(&self.status.as_str());
        self.host.is_none() && runs
    }

    /// The source of a resize or cold migration keeps the old disks until that is confirmed.
    pub fn may_have_two_hosts(&self) -> bool {
        let moves = ["MIGRATING", "RESIZE", "VERIFY_RESIZE", "REVERT_RESIZE", "REBUILD"];
        moves.contains(&self.status.as_str())
    }

    /// None if it is on no host. Decides each status of `_STATE_MAP` in
    /// `nova/api/openstack/common.py`.
    pub fn vm(self) -> Option<ManagedVm> {
        use ManagedVmState::{Blocked, Busy, Off, Paused, Pinned, Running};
        let Self { id, status, host, task, power, flavor, tenant_id } = self;
        let host = host?;
        let run =
            |command: &str| format!("it is {status} in Nova; run: openstack server {command} {id}");
        let (state, advice) = match status.as_str() {
            "DELETED" | "SHELVED_OFFLOADED" => return None,
            "ERROR" => (Blocked, after_error(&id, &host)),
            // REBOOT, HARD_REBOOT, PASSWORD, REBUILD, MIGRATING, RESIZE and REVERT_RESIZE have one.
            _ if task.is_some() => (Busy, String::new()),
            "BUILD" => (Busy, String::new()),
            // Nova leaves the status as it is if it finds a domain paused, or does not find it.
            "ACTIVE" | "PAUSED" => match power {
                None | Some(power::RUNNING) if status == "ACTIVE" => (Running, String::new()),
                None | Some(power::RUNNING | power::PAUSED) => (Paused, String::new()),
                Some(power::SHUTDOWN) => (Off, format!("its guest has shut down; {}", run("show"))),
                Some(_) => {
                    (Blocked, format!("its guest does not run, but {}", run("reboot --hard")))
                }
            },
            "SHUTOFF" => (Off, run("migrate")),
            "SUSPENDED" => (Off, run("resume")),
            "SHELVED" => (Off, run("shelve --offload")),
            "SOFT_DELETED" => (Off, run("delete --force")),
            "VERIFY_RESIZE" => (Pinned, run("resize confirm")),
            "RESCUE" => (Pinned, run("unrescue")),
            _ => (Blocked, run("show")),
        };
        let memory_bytes = u64::from(flavor.ram.unwrap_or(0)) << 20;
        Some(ManagedVm {
            name: id.as_str().into(),
            uuid: id,
            project: tenant_id,
            host: host.as_str().into(),
            memory_bytes,
            state,
            advice,
        })
    }
}

/// After a failure behind the copy Nova records the target as the host, whatever became of the
/// guest and its ports (`_post_live_migration_update_host` in `nova/compute/manager.py`).
fn after_error(id: &str, host: &str) -> String {
    format!(
        "it is in ERROR in Nova. If it has just arrived on {host}, its ports may still be bound to \
         its old host: activate their bindings in Neutron first, which a reset does not do. Then, \
         if its QEMU is only on {host} (rackferry doctor), run: openstack server set --state active \
         {id}; if it has none: openstack server reboot --hard {id}"
    )
}

/// Whether Nova would refuse every live migration of a server, as for SEV, a vTPM, accelerators or
/// shares (the decorators of `live_migrate` in `nova/compute/api.py`).
pub(super) fn is_lasting_refusal(status: u16, message: &str) -> bool {
    match status {
        400 => true,
        403 | 409 => message.contains("not supported") || message.contains("accelerators"),
        _ => false,
    }
}

/// The statuses of a migration that has not ended, in the order in which it takes them.
pub(super) const OPEN: [&str; 10] = [
    "accepted",
    "queued",
    "preparing",
    "pre-migrating",
    "running",
    "migrating",
    "post-migrating",
    "finished",
    "confirming",
    "reverting",
];

#[derive(Deserialize)]
pub(super) struct Migration {
    /// Unique only in its cell.
    pub id: u64,
    pub uuid: Option<String>,
    #[serde(default)]
    pub instance_uuid: String,
    status: String,
    source_compute: Option<String>,
    dest_node: Option<String>,
    dest_compute: Option<String>,
}

impl Migration {
    /// Decides each status of every kind of migration.
    fn state(&self) -> ManagedMigrationState {
        use ManagedMigrationState::{Completed, Failed, Running, Vetoed, Waiting};
        match self.status.as_str() {
            "accepted" | "queued" | "preparing" | "pre-migrating" => Waiting,
            "completed" | "confirmed" | "done" => Completed,
            // The conductor records the node when scheduler and checks have accepted it. If they
            // have failed instead of refusing, it also puts the server into ERROR.
            "error" if self.dest_node.is_none() => Vetoed,
            "error" | "failed" | "cancelled" | "reverted" => Failed,
            // running, migrating, post-migrating, finished, confirming, reverting
            _ => Running,
        }
    }

    pub fn is_open(&self) -> bool {
        matches!(self.state(), ManagedMigrationState::Waiting | ManagedMigrationState::Running)
    }

    pub fn ends(&self) -> impl Iterator<Item = &String> {
        self.source_compute.iter().chain(&self.dest_compute)
    }

    /// Until it has ended, its server needs the hosts at both ends.
    pub fn occupy(&self, server: &Server, hosts: &mut [ManagedHost]) {
        if !self.is_open() {
            return;
        }
        for host in hosts {
            let name = Some(host.name.as_str());
            if name == self.dest_compute.as_deref() {
                host.arriving.push(server.id.as_str().into());
            } else if name == self.source_compute.as_deref() && name != server.host.as_deref() {
                host.leaving.push(server.id.as_str().into());
            }
        }
    }
}

impl From<Migration> for ManagedMigration {
    fn from(migration: Migration) -> Self {
        Self { id: migration.id.to_string(), state: migration.state(), reason: String::new() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn server(status: &str, task: Option<&str>, power: u8) -> Server {
        let server = json!({
            "id": "u", "status": status, "OS-EXT-SRV-ATTR:host": "b",
            "OS-EXT-STS:task_state": task, "OS-EXT-STS:power_state": power,
        });
        from_value(server).unwrap()
    }

    fn migration(status: &str, dest_node: Option<&str>) -> Migration {
        let migration = json!({
            "id": 1, "status": status, "source_compute": "a", "dest_compute": "b", "dest_node": dest_node,
        });
        from_value(migration).unwrap()
    }

    #[test]
    fn each_status_of_a_server_is_decided() {
        use ManagedVmState::{Blocked, Busy, Off, Paused, Pinned, Running};
        let table = [
            ("ACTIVE", None, 1, Some(Running)),
            ("ACTIVE", None, 3, Some(Paused)),
            ("ACTIVE", None, 4, Some(Off)),
            ("ACTIVE", None, 0, Some(Blocked)),
            ("ACTIVE", None, 6, Some(Blocked)),
            ("ACTIVE", None, 7, Some(Blocked)),
            ("ACTIVE", Some("image_uploading"), 1, Some(Busy)),
            ("ACTIVE", Some("deleting"), 1, Some(Busy)),
            ("PAUSED", None, 3, Some(Paused)),
            ("PAUSED", None, 1, Some(Paused)),
            ("PAUSED", None, 0, Some(Blocked)),
            ("BUILD", None, 0, Some(Busy)),
            ("REBOOT", Some("rebooting"), 1, Some(Busy)),
            ("HARD_REBOOT", Some("rebooting_hard"), 1, Some(Busy)),
            ("PASSWORD", Some("updating_password"), 1, Some(Busy)),
            ("REBUILD", Some("rebuilding"), 4, Some(Busy)),
            ("MIGRATING", Some("migrating"), 3, Some(Busy)),
            ("RESIZE", Some("resize_finish"), 4, Some(Busy)),
            ("REVERT_RESIZE", Some("resize_reverting"), 1, Some(Busy)),
            ("VERIFY_RESIZE", None, 1, Some(Pinned)),
            ("RESCUE", None, 1, Some(Pinned)),
            ("SHUTOFF", None, 4, Some(Off)),
            ("SHUTOFF", Some("powering-on"), 4, Some(Busy)),
            ("SUSPENDED", None, 4, Some(Off)),
            ("SHELVED", None, 4, Some(Off)),
            ("SOFT_DELETED", None, 4, Some(Off)),
            ("SHELVED_OFFLOADED", None, 4, None),
            ("DELETED", None, 0, None),
            ("ERROR", None, 1, Some(Blocked)),
            ("ERROR", Some("migrating"), 1, Some(Blocked)),
            ("UNKNOWN", None, 1, Some(Blocked)),
            ("OF_A_LATER_NOVA", None, 1, Some(Blocked)),
        ];
        for (status, task, power, state) in table {
            let vm = server(status, task, power).vm();
            assert_eq!(vm.as_ref().map(|vm| vm.state), state, "{status} {task:?} {power}");
            let has_advice = vm.is_some_and(|vm| vm.advice.contains("openstack server"));
            assert_eq!(has_advice, matches!(state, Some(Off | Pinned | Blocked)), "{status}");
        }
    }

    #[test]
    fn each_status_of_a_migration_is_decided() {
        use ManagedMigrationState::{Completed, Failed, Running, Vetoed, Waiting};
        let table = [
            ("accepted queued preparing pre-migrating", Waiting),
            ("running migrating post-migrating finished confirming reverting", Running),
            ("completed confirmed done", Completed),
            ("error failed cancelled reverted", Failed),
        ];
        let server = server("VERIFY_RESIZE", None, 1);
        assert!(server.may_have_two_hosts());
        for (statuses, state) in table {
            for status in statuses.split(' ') {
                let migration = migration(status, Some("b"));
                assert_eq!(migration.state(), state, "{status}");
                let service = |host| json!({ "host": host, "status": "enabled" });
                let mut hosts =
                    ["a", "b"].map(|host| from_value::<Service>(service(host)).unwrap().host());
                migration.occupy(&server, &mut hosts);
                let open = usize::from(matches!(state, Waiting | Running));
                assert_eq!(
                    [hosts[0].leaving.len(), hosts[1].arriving.len()],
                    [open; 2],
                    "{status}"
                );
            }
        }
        assert_eq!(migration("error", None).state(), Vetoed);
    }

    #[test]
    fn the_advice_after_an_error_names_the_ports_and_is_not_cut() {
        let advice = after_error(&"u".repeat(36), &"h".repeat(100));
        assert!(advice.contains("ports") && advice.len() <= crate::TEXT_CHARS, "{advice}");
    }
}
