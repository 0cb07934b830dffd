//! VMs that are paused when they move, and stay so. QEMU calls every VM paused that it has loaded,
//! so both agents note it. libvirt does that itself for domains.

use std::fs;
use std::sync::Arc;

use rackferry_migrator::qmp::{QemuVersion, RunState};
use tokio::task::spawn_blocking;

use super::driver::{Driver, DriverError};
use super::machine::OBSERVE_LIMIT;
use super::{Standing, Vm, VmDir, VmError, write_durably};

/// In the folder of the VM; has the number of the migration.
const NOTE: &str = "paused";

/// Before 10.0 a QEMU that has arrived paused crashes at the end of its next migration: its disks
/// are inactive already. Nothing tells whether it has run since.
pub(super) fn may_crash(version: QemuVersion, pid: Option<u32>) -> bool {
    let command = pid.and_then(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok());
    let has_arrived =
        |command: Vec<u8>| command.split(|byte| *byte == 0).any(|one| one == b"-incoming");
    !version.at_least(10, 0) && command.is_none_or(has_arrived)
}

/// Whether the VM stays paused in the migration that it takes part in.
pub(super) fn is_noted(dir: &VmDir, standing: &Standing) -> bool {
    let noted = || fs::read_to_string(dir.path().join(NOTE)).ok();
    standing.mark.is_some_and(|mark| noted() == Some(mark.migration.to_string()))
}

/// Has a VM that its migration has stopped do what it did before.
pub(super) async fn go_on(
    driver: &dyn Driver,
    dir: &VmDir,
    standing: &Standing,
) -> Result<(), DriverError> {
    if is_noted(dir, standing) { driver.stay_paused().await } else { driver.resume().await }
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

    /// Notes that it stays paused in the migration that it takes part in.
    pub async fn note_paused(self: &Arc<Self>) -> Result<(), VmError> {
        let migration = self.status().standing.mark.map(|mark| mark.migration.to_string());
        let (vm, text) = (self.clone(), migration.unwrap_or_default());
        let write = move || write_durably(vm.dir().path(), NOTE, text.as_bytes());
        spawn_blocking(write).await.unwrap_or(Err(VmError::Ending))
    }

    /// See [`Vm::note_paused`].
    #[must_use]
    pub fn stays_paused(&self) -> bool {
        is_noted(self.dir(), &self.status().standing)
    }
}
