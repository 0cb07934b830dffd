//! The images of a domain whose blocks a preparation sends ahead.

use std::path::PathBuf;

use anyhow::Result;
use rackferry_libvirt::wire::call;
use uuid::Uuid;

use super::Survey;
use crate::libvirt::Domains;
use crate::vm::{Vm, VmManager};

/// The images on this host's own storage that go along with a domain.
#[derive(Debug, Default)]
pub struct LocalImages {
    pub disks: Vec<PathBuf>,
    /// These only go if the target lacks them, as do media and kernels, which are listed here too.
    pub bases: Vec<PathBuf>,
}

impl Domains {
    /// None if the VM is no domain.
    pub(crate) async fn images_of_running(
        &self,
        vms: &VmManager,
        vm: &Vm,
    ) -> Result<Option<LocalImages>> {
        let Some(libvirt) = self.0.as_ref().filter(|libvirt| libvirt.driver(vm).is_some()) else {
            return Ok(None);
        };
        Survey::of(vms, libvirt, vm).await?.local_images(vms).await.map(Some)
    }

    /// The images of a domain that is shut off.
    pub(crate) async fn images_of_definition(
        &self,
        vms: &VmManager,
        uuid: &str,
    ) -> Result<LocalImages> {
        let libvirt = self.libvirt()?;
        let client = libvirt.connect().await?;
        let domain = client.call(call::lookup_by_uuid(Uuid::parse_str(uuid)?.into_bytes())).await?;
        let xml = client.call(call::definition(&domain)).await?;
        let mut survey = Survey::of_definition(vms, libvirt, &domain, &xml).await?;
        survey.examine_files(vms, libvirt).await?;
        survey.local_images(vms).await
    }
}

impl Survey {
    async fn local_images(&self, vms: &VmManager) -> Result<LocalImages> {
        let mut images = LocalImages::default();
        let mut read = self.boot.clone();
        for disk in self.disks.iter().filter(|disk| disk.is_own || disk.drive.readonly) {
            read.extend(disk.bases.iter().map(|(_, base)| base.clone()));
            let list = if disk.is_own { &mut images.disks } else { &mut read };
            list.push(disk.path.clone());
        }
        for file in read {
            let is_due = !images.bases.contains(&file) && vms.is_own_disk(&file).await?;
            // An optional medium may be gone.
            if is_due && vms.storage().find(&file).await?.is_some() {
                images.bases.push(file);
            }
        }
        Ok(images)
    }
}
