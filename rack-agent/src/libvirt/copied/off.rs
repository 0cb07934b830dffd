//! The local disks of a shut-off domain, which are copied as files.

use std::path::Path;

use anyhow::{Context, Result, bail};
use rackferry_libvirt::disks::Source;
use rackferry_libvirt::domain::Obstacle;

use super::{Located, Survey, users};
use crate::host::storage::{Storage, StorageError, image};
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::vm::VmManager;

impl Survey {
    /// Makes sure that the host's own disks can go along, and finds their bases.
    pub async fn examine_files(&mut self, vms: &VmManager, libvirt: &Libvirt) -> Result<()> {
        if let Some(obstacle) = self.obstacle() {
            bail!(obstacle);
        }
        if let Some(obstacle) = users::other(vms.storage(), libvirt, self, &vms.all()).await? {
            bail!(obstacle);
        }
        for disk in self.disks.iter_mut().filter(|it| it.is_own && it.drive.format != "raw") {
            refuse_parts(vms.storage(), disk).await?;
            add_bases(vms.storage(), disk)
                .await
                .with_context(|| disk.path.display().to_string())?;
        }
        Ok(())
    }
}

/// A copy of the file alone would leave contents behind.
async fn refuse_parts(storage: &Storage, disk: &Located) -> Result<()> {
    let look = |path: &Path| image::sole_base(&image::open(path)?, path);
    let why = match storage.ask_within(FILES_WITHIN, &disk.path, look).await {
        Ok(_) if disk.drive.format == "qcow2" => return Ok(()),
        Ok(_) => "it is neither raw nor qcow2".to_owned(),
        Err(StorageError::Failed(why)) => why.to_string(),
        Err(silent) => bail!("{}: {silent}", disk.path.display()),
    };
    bail!(Obstacle {
        cause: format!("its disk {} cannot be copied as a file: {why}", disk.path.display()),
        remedy: "make one image of it (qemu-img convert), or move it to shared storage",
    })
}

/// A definition seldom names them.
async fn add_bases(storage: &Storage, disk: &mut Located) -> Result<()> {
    if disk.drive.bases.is_some() {
        return Ok(());
    }
    let chain = storage.chain(&disk.path).await?;
    if let Some((base, why)) = chain.broken {
        bail!("its base {}: {why}", base.display());
    }
    disk.bases = chain.images.into_iter().map(|path| (Source::Path(path.clone()), path)).collect();
    // So that they are not listed a second time.
    disk.drive.bases = Some(Vec::new());
    Ok(())
}
