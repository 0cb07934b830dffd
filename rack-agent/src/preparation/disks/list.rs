//! Finds the images that would cross with a VM. Nothing here asks its QEMU, or begins a job.

use std::io;
use std::path::PathBuf;

use anyhow::{Context, Result};
use rackferry_model::preparation::{PreparedKind, PreparedVm};

use super::{Crosses, Disks};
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
            return self.ask("/proc".as_ref(), || of_managed(&uuid.unwrap_or_default())).await;
        }
        let all = |paths: Vec<PathBuf>, crosses| {
            paths.into_iter().map(move |path| Image { link: path.clone(), path, crosses })
        };
        let (domains, own, name) = (self.domains.clone(), vms.clone(), vm.name.clone());
        let (local, crosses) = if vm.kind == PreparedKind::ShutOff {
            let uuid = uuid.context("it has no UUID")?;
            let list = async move { domains.images_of_definition(&own, &uuid).await };
            (Some(self.outside(list).await?), Crosses::AsFile)
        } else {
            let list =
                async move { domains.images_of_running(&own, &*own.get(name.as_str())?).await };
            (self.outside(list).await?, Crosses::Mirrored)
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

/// The local images of a manager's VM. Their bases are the manager's to provide. Blocks.
fn of_managed(uuid: &str) -> io::Result<Vec<Image>> {
    let qemu = ForeignQemu::by_uuid()?.remove(uuid);
    let files =
        qemu.ok_or_else(|| io::Error::other("its QEMU does not run here"))?.local_images()?;
    let crosses = Crosses::Mirrored;
    Ok(files.into_iter().map(|file| Image { path: file.name, link: file.link, crosses }).collect())
}
