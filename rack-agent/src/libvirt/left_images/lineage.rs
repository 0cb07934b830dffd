//! What libvirt adds to the proof that a domain's disk continues a left image.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use async_trait::async_trait;
use rackferry_libvirt::disks::drives;
use rackferry_libvirt::wire::Domain;

use crate::disks::left::OFFERED;
use crate::disks::unfinished;
use crate::host::storage::Storage;
use crate::libvirt::{CopiedDisk, FILES_WITHIN, Libvirt, xml};
use crate::vm::left_images::lineage::{Drive, Drives, Guest};
use crate::vm::{MigrationId, Vm, VmManager};

impl Libvirt {
    /// Gives the disks of an offer their ancestors. libvirt must have locked the domain.
    pub(in crate::libvirt) async fn pass_lineage(
        &self,
        vms: &VmManager,
        vm: &Vm,
        migration: MigrationId,
        copied: &mut [CopiedDisk],
    ) {
        let Some(guest) = self.guest(vms, vm) else { return };
        let mut offered = match OFFERED.at(vm.dir()).read() {
            Ok(offered) => offered.unwrap_or_default(),
            Err(why) => return guest.report(&why.into()),
        };
        offered.retain(|it| it.migration == migration);
        for disk in copied {
            disk.ancestors = guest.pass(&disk.name, &offered).await;
        }
    }

    pub(in crate::libvirt) async fn note_lineage(
        &self,
        vms: &VmManager,
        vm: &Vm,
        copied: &[CopiedDisk],
    ) {
        let disks = copied.iter().map(|it| (it.name.clone(), it.ancestors.clone())).collect();
        if let Some(guest) = self.guest(vms, vm) {
            guest.note(disks).await;
        }
    }

    /// None unless the VM is a domain.
    pub(crate) fn guest<'a>(&'a self, vms: &'a VmManager, vm: &Vm) -> Option<Guest<'a>> {
        let domain = self.driver(vm)?.domain().clone();
        Guest::new(vms, vm, LiveXml { libvirt: self, storage: vms.storage(), domain })
    }
}

struct LiveXml<'a> {
    libvirt: &'a Libvirt,
    storage: &'a Storage,
    domain: Domain,
}

#[async_trait]
impl Drives for LiveXml<'_> {
    async fn find(&self, disk: &str) -> Result<Option<Drive>> {
        let client = self.libvirt.connect().await?;
        let all = drives(&xml::live(&client, &self.domain).await?)?;
        let Some(drive) = all.into_iter().find(|it| it.name == disk) else { return Ok(None) };
        let index = drive.index.context("libvirt does not number its images")?;
        let path = drive.source.path(&client).await?;
        // In this order, so that a copy is found while it gets its name.
        let look = |path: &Path| fs::metadata(unfinished(path)).or_else(|_| fs::metadata(path));
        let about = self.storage.ask_within(FILES_WITHIN, &path, look).await;
        let about = about.with_context(|| path.display().to_string())?;
        Ok(Some(Drive { index, path, about }))
    }
}
