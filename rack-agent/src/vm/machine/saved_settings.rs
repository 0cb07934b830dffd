//! The operator's migration settings of a QEMU: saved before a migration changes them, restored if
//! the VM stays. If an agent is killed in between, the next one restores them.

use std::fs;

use crate::host::files::read_json;
use crate::vm::driver::Driver;
use crate::vm::error::Named;
use crate::vm::state_dir::{at, remove_if_there};
use crate::vm::{VmDir, VmError};

const FILE: &str = "migration-settings.json";
/// Exists while the guest's disk writes may be limited. Asking QEMU would taint a domain.
const LIMITED: &str = "writes-limited";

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

/// Gives a QEMU back what [`keep`] has written down, if there is something.
pub(in crate::vm) async fn give_back(
    driver: &dyn Driver,
    name: &str,
    dir: &VmDir,
) -> Result<(), VmError> {
    let limited = dir.path().join(LIMITED);
    if limited.exists() {
        driver.monitor().limit_writes(0).await.of_vm(name)?;
        remove_if_there(&limited).map_err(at(&limited))?;
    }
    let path = dir.path().join(FILE);
    let Some(settings) = read_json(&path).map_err(at(&path))? else { return Ok(()) };
    driver.restore_settings(settings).await.of_vm(name)?;
    fs::remove_file(&path).map_err(at(&path))
}
