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
        for disk in Vec::from_iter(self.own()) {
            images.disks.push(disk.path.clone());
            for (_, base) in &disk.bases {
                if !images.bases.contains(base) && vms.is_own_disk(base).await? {
                    images.bases.push(base.clone());
                }
            }
        }
        Ok(images)
    }
}
