//! QMP commands for checkpoints of a running VM.

use std::os::fd::{OwnedFd, RawFd};

use qapi::qmp::{add_fd, human_monitor_command, query_fdsets, remove_fd, xen_save_devices_state};

use super::{Qmp, QmpError};

/// Marks our sets of descriptors.
const LENT: &str = "rackferry-replication";
/// libvirt numbers its own sets from 0, and does not know ours.
const FIRST_SET: i64 = 1 << 30;

/// A descriptor that QEMU has until [`Qmp::take_back`].
#[derive(Clone, Copy, Debug)]
pub struct LentFile {
    set: i64,
    /// Its number in QEMU's process.
    pub fd: RawFd,
}

impl Qmp {
    pub async fn lend(&self, file: OwnedFd) -> Result<LentFile, QmpError> {
        let sets = self.execute(query_fdsets {}).await?;
        let fdset_id = sets.iter().map(|set| set.fdset_id + 1).chain([FIRST_SET]).max();
        let added =
            self.execute_with(add_fd { fdset_id, opaque: Some(LENT.into()) }, Some(file)).await?;
        Ok(LentFile { set: added.fdset_id, fd: added.fd as RawFd })
    }

    pub async fn take_back(&self, file: LentFile) -> Result<(), QmpError> {
        self.execute(remove_fd { fdset_id: file.set, fd: None }).await.map(drop)
    }

    /// Takes back what a killed agent has lent.
    pub async fn take_all_back(&self) -> Result<(), QmpError> {
        for set in self.execute(query_fdsets {}).await? {
            if set.fds.iter().any(|fd| fd.opaque.as_deref() == Some(LENT)) {
                self.execute(remove_fd { fdset_id: set.fdset_id, fd: None }).await?;
            }
        }
        Ok(())
    }

    /// Writes the state of all devices to a write-only file. **Crashes QEMU** if a device blocks
    /// migration.
    pub async fn save_devices(&self, to: LentFile) -> Result<(), QmpError> {
        // `live` would make QEMU give up its disks.
        let filename = format!("/dev/fdset/{}", to.set);
        let live = Some(false);
        self.execute(xen_save_devices_state { filename, live }).await.map(drop)
    }

    /// Runs a command of the human monitor, for what QMP does not report.
    pub async fn human(&self, command: &str) -> Result<String, QmpError> {
        self.execute(human_monitor_command { command_line: command.into(), cpu_index: None }).await
    }
}
