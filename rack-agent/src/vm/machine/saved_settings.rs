//! The operator's migration settings of a QEMU: saved before a migration changes them, restored if
//! the VM stays. If an agent is killed in between, the next one restores them.

use std::sync::Arc;
use std::time::Duration;

use rackferry_text::causes;
use serde_json::Value;
use tokio::time::sleep;
use tracing::warn;

use crate::host::note::{Note, kinds};
use crate::vm::driver::Driver;
use crate::vm::error::Named;
use crate::vm::{Vm, VmDir, VmError};

const SETTINGS: Note<Value> = Note::json(&kinds::MIGRATION_SETTINGS);
/// Exists while the guest's disk writes may be limited. Asking QEMU would taint a domain.
const LIMITED: Note<()> = Note::mark(&kinds::WRITES_LIMITED);
const RETRY: Duration = Duration::from_secs(5);

/// Writes down how a QEMU migrates. What is written down already stays: a move before this one has
/// not given it back.
pub(in crate::vm) async fn keep(
    driver: &dyn Driver,
    name: &str,
    dir: &VmDir,
) -> Result<(), VmError> {
    if SETTINGS.at(dir).exists() {
        return Ok(());
    }
    let settings = driver.settings().await.of_vm(name)?;
    Ok(SETTINGS.at(dir).save(&settings).await?)
}

pub(in crate::vm) async fn limit_writes(
    driver: &dyn Driver,
    name: &str,
    dir: &VmDir,
    bytes_per_second: u64,
) -> Result<(), VmError> {
    LIMITED.at(dir).save(&()).await?;
    driver.monitor().limit_writes(bytes_per_second).await.of_vm(name)
}

async fn lift_limit(driver: &dyn Driver, name: &str, dir: &VmDir) -> Result<(), VmError> {
    let limited = LIMITED.at(dir);
    if limited.exists() {
        driver.monitor().limit_writes(0).await.of_vm(name)?;
        limited.remove()?;
    }
    Ok(())
}

impl VmDir {
    /// Whether its guest's disk writes may be limited.
    pub(crate) fn limits_writes(&self) -> bool {
        LIMITED.at(self).exists()
    }
}

impl Vm {
    /// Lifts a limit that has outlived its migration: libvirt may have been away at the rollback.
    pub(in crate::vm) fn lift_write_limit_later(self: &Arc<Self>) {
        let vm = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(vm) = vm.upgrade() {
                if vm.is_dead() || vm.status().standing.mark.is_some() {
                    return;
                }
                let Err(error) = lift_limit(&*vm.driver, vm.name(), vm.dir()).await else { return };
                warn!(vm = vm.name(), error = %causes(&error), "its disk writes are still limited");
                drop(vm);
                sleep(RETRY).await;
            }
        });
    }
}

/// Gives a QEMU back what [`keep`] has written down, if there is something.
pub(in crate::vm) async fn give_back(
    driver: &dyn Driver,
    name: &str,
    dir: &VmDir,
) -> Result<(), VmError> {
    lift_limit(driver, name, dir).await?;
    let note = SETTINGS.at(dir);
    let Some(settings) = note.read()? else { return Ok(()) };
    driver.restore_settings(settings).await.of_vm(name)?;
    note.remove()?;
    Ok(())
}
