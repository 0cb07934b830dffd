//! QMP commands for checkpoints of a running VM.

use std::os::fd::{OwnedFd, RawFd};

use serde::Deserialize;
use serde_json::json;

use super::{Qmp, QmpError};

/// Marks our sets of descriptors.
const LENT: &str = "rackferry-replication";
/// libvirt numbers its own sets from 0, and does not know ours.
const FIRST_SET: i64 = 1 << 30;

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
struct FdSet {
    fdset_id: i64,
    fds: Vec<Fd>,
}

#[derive(Deserialize)]
struct Fd {
    opaque: Option<String>,
}

impl Qmp {
    pub async fn lend(&self, file: OwnedFd) -> Result<LentFile, QmpError> {
        let sets: Vec<FdSet> = self.query("query-fdsets").await?;
        let fdset_id = sets.iter().map(|set| set.fdset_id + 1).chain([FIRST_SET]).max();
        self.call_with("add-fd", json!({"fdset-id": fdset_id, "opaque": LENT}), Some(file)).await
    }

    pub async fn take_back(&self, file: LentFile) -> Result<(), QmpError> {
        self.execute("remove-fd", json!({"fdset-id": file.set})).await
    }

    /// Takes back what a killed agent has lent.
    pub async fn take_all_back(&self) -> Result<(), QmpError> {
        for set in self.query::<Vec<FdSet>>("query-fdsets").await? {
            if set.fds.iter().any(|fd| fd.opaque.as_deref() == Some(LENT)) {
                self.execute("remove-fd", json!({"fdset-id": set.fdset_id})).await?;
            }
        }
        Ok(())
    }

    /// Writes the state of all devices to a write-only file. **Crashes QEMU** if a device blocks
    /// migration.
    pub async fn save_devices(&self, to: LentFile) -> Result<(), QmpError> {
        self.save_devices_as(format!("/dev/fdset/{}", to.set)).await
    }

    /// The same to a pipe. QEMU would try to truncate one of a set, and fail.
    pub async fn save_devices_to_pipe(&self, to: LentFile) -> Result<(), QmpError> {
        self.save_devices_as(format!("/proc/self/fd/{}", to.fd)).await
    }

    /// Has a paused VM close its images as at the end of a migration. `cont` opens them again.
    pub async fn give_up_disks(&self, scratch: LentFile) -> Result<(), QmpError> {
        let filename = format!("/dev/fdset/{}", scratch.set);
        self.execute("xen-save-devices-state", json!({"filename": filename, "live": true})).await
    }

    async fn save_devices_as(&self, filename: String) -> Result<(), QmpError> {
        // `live` would make QEMU give up its disks.
        self.execute("xen-save-devices-state", json!({"filename": filename, "live": false})).await
    }

    /// Runs a command of the human monitor, for what QMP does not report.
    pub async fn human(&self, command: &str) -> Result<String, QmpError> {
        self.call::<String>("human-monitor-command", json!({"command-line": command})).await
    }
}
