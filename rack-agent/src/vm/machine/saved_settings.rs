//! The operator's migration settings of a QEMU: saved before a migration changes them, restored if
//! the VM stays. If an agent is killed in between, the next one restores them.

use std::fs;
use std::io::ErrorKind;

use crate::vm::driver::Driver;
use crate::vm::error::{Named, blocking};
use crate::vm::state_dir::{at, write_durably};
use crate::vm::{VmDir, VmError};

const FILE: &str = "migration-settings.json";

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
    let dir = dir.path().to_owned();
    blocking(move || {
        let text = serde_json::to_vec(&settings).map_err(|error| at(&dir)(error.into()))?;
        write_durably(&dir, FILE, &text)
    })
    .await
}

/// Gives a QEMU back what [`keep`] has written down, if there is something.
pub(in crate::vm) async fn give_back(
    driver: &dyn Driver,
    name: &str,
    dir: &VmDir,
) -> Result<(), VmError> {
    let path = dir.path().join(FILE);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(at(&path))?,
    };
    let settings = serde_json::from_slice(&text).map_err(|error| at(&path)(error.into()))?;
    driver.restore_settings(settings).await.of_vm(name)?;
    fs::remove_file(&path).map_err(at(&path))
}
