//! QMP commands for checkpoints of a running VM.

use std::os::fd::{OwnedFd, RawFd};

use qapi::Empty;
use serde::Deserialize;
use serde_json::json;

use super::command::{json_command, plain_command};
use super::{Qmp, QmpError};

/// Marks our sets of descriptors.
const LENT: &str = "rackferry-replication";
/// libvirt numbers its own sets from 0, and does not know ours.
const FIRST_SET: i64 = 1 << 30;

plain_command!(QueryFdsets, "query-fdsets", Vec<FdSet>);
json_command!(AddFd, "add-fd", LentFile);
json_command!(RemoveFd, "remove-fd", Empty);
json_command!(XenSaveDevicesState, "xen-save-devices-state", Empty);
json_command!(HumanMonitorCommand, "human-monitor-command", String);

/// A descriptor that QEMU has until [`Qmp::take_back`].
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct LentFile {
    #[serde(rename = "fdset-id")]
    set: i64,
    /// Its number in QEMU's process.
    pub fd: RawFd,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct FdSet {
    fdset_id: i64,
    fds: Vec<Fd>,
}

#[derive(Deserialize)]
struct Fd {
    opaque: Option<String>,
}

impl Qmp {
    pub async fn lend(&self, file: OwnedFd) -> Result<LentFile, QmpError> {
        let sets = self.execute(QueryFdsets {}).await?;
        let fdset_id = sets.iter().map(|set| set.fdset_id + 1).chain([FIRST_SET]).max();
        self.execute_with(AddFd(json!({"fdset-id": fdset_id, "opaque": LENT})), Some(file)).await
    }

    pub async fn take_back(&self, file: LentFile) -> Result<(), QmpError> {
        self.execute(RemoveFd(json!({"fdset-id": file.set}))).await.map(drop)
    }

    /// Takes back what a killed agent has lent.
    pub async fn take_all_back(&self) -> Result<(), QmpError> {
        for set in self.execute(QueryFdsets {}).await? {
            if set.fds.iter().any(|fd| fd.opaque.as_deref() == Some(LENT)) {
                self.execute(RemoveFd(json!({"fdset-id": set.fdset_id}))).await?;
            }
        }
        Ok(())
    }

    /// Writes the state of all devices to a write-only file. **Crashes QEMU** if a device blocks
    /// migration.
    pub async fn save_devices(&self, to: LentFile) -> Result<(), QmpError> {
        // `live` would make QEMU give up its disks.
        let filename = format!("/dev/fdset/{}", to.set);
        let save = XenSaveDevicesState(json!({"filename": filename, "live": false}));
        self.execute(save).await.map(drop)
    }

    /// Runs a command of the human monitor, for what QMP does not report.
    pub async fn human(&self, command: &str) -> Result<String, QmpError> {
        self.execute(HumanMonitorCommand(json!({"command-line": command}))).await
    }
}
