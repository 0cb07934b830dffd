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
        if let Some(volume) = self.own().find(|disk| disk.is_device) {
            bail!(Obstacle {
                cause: format!("its volume {} is copied only while it runs", volume.path.display()),
                remedy: "start it, and the volume is copied along: virsh start --paused",
            });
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

/// A definition seldom names them, or only the first ones: libvirt finds the others in headers.
async fn add_bases(storage: &Storage, disk: &mut Located) -> Result<()> {
    let last = match (disk.drive.bases.as_deref(), disk.bases.last()) {
        (None, _) => &disk.path,
        (Some([.., base]), Some((_, path))) if base.source.is_some() && base.format == "qcow2" => {
            path
        }
        _ => return Ok(()),
    };
    let chain = storage.chain(last).await?;
    if let Some((base, why)) = chain.broken {
        bail!("its base {}: {why}", base.display());
    }
    disk.bases.extend(chain.images.into_iter().map(|path| (Source::Path(path.clone()), path)));
    // So that they are not listed a second time.
    disk.drive.bases.get_or_insert_default();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rackferry_libvirt::disks::drives;

    use super::*;

    #[tokio::test]
    async fn a_chain_goes_on_where_its_definition_ends() {
        let temp = tempfile::tempdir().unwrap();
        let [path, middle, base] = ["top", "middle", "base"].map(|name| temp.path().join(name));
        fs::write(&middle, b"QFI\xfb\0\0\0\x02\0\0\0\0\0\0\0\x14\0\0\0\x04base").unwrap();
        fs::write(&base, "").unwrap();
        let xml = format!(
            "<domain><devices><disk type='file' device='disk'><source file={path:?}/>\
             <backingStore type='file'><format type='qcow2'/><source file={middle:?}/></backingStore>\
             <target dev='vda'/></disk></devices></domain>"
        );
        let drive = drives(&xml).unwrap().remove(0);
        let bases = vec![(Source::Path(middle.clone()), middle.clone())];
        let mut disk =
            Located { drive, path, bases, is_detached: false, is_own: true, is_device: false };
        add_bases(&Storage::default(), &mut disk).await.unwrap();
        assert_eq!(Vec::from_iter(disk.bases.into_iter().map(|(_, path)| path)), [middle, base]);
    }
}
