//! VMs that are paused when they move, and stay so. QEMU calls every VM paused that it has loaded,
//! so both agents note it. libvirt does that itself for domains that were paused from the start.

use std::sync::Arc;

use crate::vm::driver::Driver;
use crate::vm::state_dir::note;
use crate::vm::{DriverError, LocalRole, Side, Vm, VmDir, VmError};

/// Has a VM that its migration has stopped do what it did before.
pub(in crate::vm) async fn go_on(
    driver: &dyn Driver,
    dir: &VmDir,
    standing: &LocalRole,
) -> Result<(), DriverError> {
    // A source's own migration leaves it in other states; a target's has it paused.
    let leaves = standing.mark.is_some_and(|mark| mark.side == Side::Source);
    if leaves && driver.is_paused_by_others().await? {
        return Ok(());
    }
    if note::is_paused(dir, standing) { driver.stay_paused().await } else { driver.resume().await }
}

impl Vm {
    /// Whether it is paused, and can move so.
    pub async fn moves_paused(&self) -> bool {
        self.driver.moves_paused(self).await
    }

    /// Notes that it stays paused in the migration that it takes part in.
    pub async fn note_paused(self: &Arc<Self>) -> Result<(), VmError> {
        let migration = self.status().standing.mark.map(|mark| mark.migration.to_string());
        Ok(note::PAUSED.at(&self.dir).save(&migration.unwrap_or_default()).await?)
    }

    /// See [`Vm::note_paused`].
    #[must_use]
    pub fn stays_paused(&self) -> bool {
        note::is_paused(self.dir(), &self.status().standing)
    }
}
