//! VMs that are paused when they move, and stay so. QEMU calls every VM paused that it has loaded,
//! so both agents note it. libvirt does that itself for domains.

use std::sync::Arc;

use rackferry_migrator::qmp::RunState;
use tokio::task::spawn_blocking;

use super::OBSERVE_LIMIT;
use crate::vm::driver::{Driver, may_crash};
use crate::vm::state_dir::note;
use crate::vm::{DriverError, LocalRole, Vm, VmDir, VmError, write_durably};

/// Has a VM that its migration has stopped do what it did before.
pub(in crate::vm) async fn go_on(
    driver: &dyn Driver,
    dir: &VmDir,
    standing: &LocalRole,
) -> Result<(), DriverError> {
    if note::is_paused(dir, standing) { driver.stay_paused().await } else { driver.resume().await }
}

impl Vm {
    /// Whether it is paused, and can move so: by its operator, not by a fault. A paused guest
    /// releases no device.
    pub async fn moves_paused(&self) -> bool {
        let Some(qmp) = self.qmp() else {
            let Some(driver) = self.domain() else { return false };
            return driver.moves_paused().await;
        };
        let pid = self.process().map(|process| process.id().pid);
        self.spec().devices().is_empty()
            && matches!(qmp.within(OBSERVE_LIMIT).run_state().await, Ok(RunState::Paused))
            && !may_crash(qmp.version(), pid)
    }

    /// Whether an error of one of its disks has paused it, such as a full file system.
    pub async fn has_disk_error(&self) -> bool {
        match (self.qmp(), self.domain()) {
            (Some(qmp), _) => {
                matches!(qmp.within(OBSERVE_LIMIT).run_state().await, Ok(RunState::IoError))
            }
            (None, Some(driver)) => driver.has_disk_error().await,
            (None, None) => false,
        }
    }

    /// Notes that it stays paused in the migration that it takes part in.
    pub async fn note_paused(self: &Arc<Self>) -> Result<(), VmError> {
        let migration = self.status().standing.mark.map(|mark| mark.migration.to_string());
        let (vm, text) = (self.clone(), migration.unwrap_or_default());
        let write = move || write_durably(vm.dir().path(), note::PAUSED, text.as_bytes());
        spawn_blocking(write).await.unwrap_or(Err(VmError::Ending))
    }

    /// See [`Vm::note_paused`].
    #[must_use]
    pub fn stays_paused(&self) -> bool {
        note::is_paused(self.dir(), &self.status().standing)
    }
}
