//! QMP commands for checkpoints of a running VM.

use std::os::fd::{OwnedFd, RawFd};

use qapi::qmp::{add_fd, human_monitor_command, query_fdsets, remove_fd, xen_save_devices_state};
use serde::Deserialize;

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
    /// Gives QEMU a descriptor in a set of its own.
    pub async fn lend(&self, file: OwnedFd) -> Result<LentFile, QmpError> {
        let sets: Vec<FdSet> = self.call(query_fdsets {}).await?;
        let fdset_id = sets.iter().map(|set| set.fdset_id + 1).chain([FIRST_SET]).max();
        self.call_with(add_fd { fdset_id, opaque: Some(LENT.into()) }.into(), Some(file)).await
    }

    pub async fn take_back(&self, file: LentFile) -> Result<(), QmpError> {
        self.execute(remove_fd { fdset_id: file.set, fd: None }).await
    }

    /// Takes back what a killed agent has lent.
    pub async fn take_all_back(&self) -> Result<(), QmpError> {
        for set in self.call::<Vec<FdSet>>(query_fdsets {}).await? {
            if set.fds.iter().any(|fd| fd.opaque.as_deref() == Some(LENT)) {
                self.execute(remove_fd { fdset_id: set.fdset_id, fd: None }).await?;
            }
        }
        Ok(())
    }

    /// Writes the state of all devices to a write-only file. **Crashes QEMU** if a device blocks
    /// migration.
    pub async fn save_devices(&self, to: LentFile) -> Result<(), QmpError> {
        self.save_devices_as(format!("/dev/fdset/{}", to.set)).await
    }

    /// Writes the state of all devices to a pipe. QEMU would try to truncate one of a set, and fail.
    pub async fn save_devices_to_pipe(&self, to: LentFile) -> Result<(), QmpError> {
        self.save_devices_as(format!("/proc/self/fd/{}", to.fd)).await
    }

    /// Has a paused VM close its images as at the end of a migration. `cont` opens them again.
    pub async fn give_up_disks(&self, scratch: LentFile) -> Result<(), QmpError> {
        let filename = format!("/dev/fdset/{}", scratch.set);
        self.execute(xen_save_devices_state { filename, live: Some(true) }).await
    }

    async fn save_devices_as(&self, filename: String) -> Result<(), QmpError> {
        // `live` would make QEMU give up its disks.
        self.execute(xen_save_devices_state { filename, live: Some(false) }).await
    }

    /// Runs a command of the human monitor, for what QMP does not report.
    pub async fn human(&self, command: &str) -> Result<String, QmpError> {
        self.call(human_monitor_command { command_line: command.into(), cpu_index: None }).await
    }
}
