//! The operator's migration settings of a QEMU: saved before a migration changes them, restored if
//! the VM stays. If an agent is killed in between, the next one restores them.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use rackferry_text::causes;
use tokio::time::sleep;
use tracing::warn;

use crate::host::files::read_json;
use crate::vm::driver::Driver;
use crate::vm::error::Named;
use crate::vm::state_dir::{at, remove_if_there};
use crate::vm::{Vm, VmDir, VmError};

const FILE: &str = "migration-settings.json";
/// Exists while the guest's disk writes may be limited. Asking QEMU would taint a domain.
const LIMITED: &str = "writes-limited";
const RETRY: Duration = Duration::from_secs(5);

/// Writes down how a QEMU migrates. What is written down already stays: a move before this one has
/// not given it back.
pub(in crate::vm) async fn keep(
    driver: &dyn Driver,
    name: &str,
    dir: &VmDir,
) -> Result<(), VmError> {
    if dir.path().join(FILE).exists() {
        return Ok(());
    }
    let settings = driver.settings().await.of_vm(name)?;
    dir.save(FILE, settings.to_string().into()).await
}

pub(in crate::vm) async fn limit_writes(
    driver: &dyn Driver,
    name: &str,
    dir: &VmDir,
    bytes_per_second: u64,
) -> Result<(), VmError> {
    dir.save(LIMITED, Vec::new()).await?;
    driver.monitor().limit_writes(bytes_per_second).await.of_vm(name)
}

async fn lift_limit(driver: &dyn Driver, name: &str, dir: &VmDir) -> Result<(), VmError> {
    let limited = dir.path().join(LIMITED);
    if limited.exists() {
        driver.monitor().limit_writes(0).await.of_vm(name)?;
        remove_if_there(&limited).map_err(at(&limited))?;
    }
    Ok(())
}

impl VmDir {
    /// Whether its guest's disk writes may be limited.
    pub(crate) fn limits_writes(&self) -> bool {
        self.path().join(LIMITED).exists()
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
    let path = dir.path().join(FILE);
    let Some(settings) = read_json(&path).map_err(at(&path))? else { return Ok(()) };
    driver.restore_settings(settings).await.of_vm(name)?;
    fs::remove_file(&path).map_err(at(&path))
}
