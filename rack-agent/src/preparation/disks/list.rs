//! Finds the images that would cross with a VM. Nothing here asks its QEMU, or begins a job.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rackferry_model::preparation::{PreparedKind, PreparedVm};

use super::{Crosses, Disks, STORED_WITHIN};
use crate::host::storage::disk_identity::place;
use crate::host::storage::open_files::{self, FileKey};
use crate::vm::foreign::ForeignQemu;

pub(super) struct Image {
    pub path: PathBuf,
    /// Leads to the file also if its QEMU runs in a container.
    pub link: PathBuf,
    pub crosses: Crosses,
}

impl Disks {
    /// Bases come first.
    pub(super) async fn images_of(&self, vm: &PreparedVm) -> Result<Vec<Image>> {
        let vms = &self.context.vms;
        let uuid = vm.uuid.clone();
        if vm.kind == PreparedKind::Managed {
            let find = move |_: &Path| of_managed(&uuid.unwrap_or_default());
            return Ok(self.storage.ask_within(STORED_WITHIN, "/proc".as_ref(), find).await?);
        }
        let all = |paths: Vec<PathBuf>, crosses| {
            paths.into_iter().map(move |path| Image { link: path.clone(), path, crosses })
        };
        let (local, crosses) = if vm.kind == PreparedKind::ShutOff {
            let uuid = uuid.context("it has no UUID")?;
            (Some(self.domains.images_of_definition(vms, &uuid).await?), Crosses::AsFile)
        } else {
            let running = vms.get(vm.name.as_str())?;
            (self.domains.images_of_running(vms, &running).await?, Crosses::Mirrored)
        };
        if let Some(local) = local {
            let bases = all(local.bases, Crosses::IfLacked);
            return Ok(bases.chain(all(local.disks, crosses)).collect());
        }
        // The copies of a VM that is no domain also get the contents of its bases.
        let copied = vms.copied_disks().remove(vm.name.as_str()).unwrap_or_default();
        let paths = copied.bases.into_iter().chain(copied.disks).map(|(path, _)| path);
        Ok(all(paths.collect(), crosses).collect())
    }
}

/// The images on this host's own storage that a manager's QEMU writes. Their bases are the
/// manager's to provide. QEMU locks images, but no file that holds a guest's memory. Blocks.
fn of_managed(uuid: &str) -> io::Result<Vec<Image>> {
    let qemus = ForeignQemu::all().map_err(io::Error::other)?;
    let qemu = qemus.iter().find(|qemu| !uuid.is_empty() && qemu.uuid == uuid);
    let qemu = qemu.ok_or_else(|| io::Error::other("its QEMU does not run here"))?;
    let mut images: Vec<Image> = Vec::new();
    for file in open_files::of_process(qemu.pid())? {
        let is_image =
            file.is_written && file.is_locked && matches!(file.key, FileKey::File { .. });
        let is_new = images.iter().all(|known| known.path != file.name);
        if is_image && is_new && !place(&file.link)?.is_shared() {
            images.push(Image { path: file.name, link: file.link, crosses: Crosses::Mirrored });
        }
    }
    Ok(images)
}
