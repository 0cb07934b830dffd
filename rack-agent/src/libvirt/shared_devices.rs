//! The block devices of a protected domain (decision 98). Its offer marks their exports, which
//! libvirt does not make, so older agents refuse them.

use anyhow::{Context, Result};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::Drive;
use rackferry_proto::v1::DiskPlace;

use super::copied::Survey;
use super::protection::export;
use crate::host::storage::Storage;
use crate::protection::devices;
use crate::vm::SharedDevice;

/// A primary's devices, with the names of their exports.
pub(super) struct Devices(Vec<(Option<String>, SharedDevice)>);

impl Devices {
    pub(super) async fn of(storage: &Storage, survey: &Survey) -> Result<Self> {
        let (mut names, mut disks) = (Vec::new(), Vec::new());
        for disk in survey.disks.iter().filter(|it| !it.drive.readonly && !it.is_detached) {
            let drive = &disk.drive;
            let is_special =
                drive.shareable || drive.encrypted || drive.is_slice || drive.is_direct;
            names.push(export_of(drive));
            disks.push((disk.path.clone(), drive.format == "raw" && !is_special));
        }
        let devices = devices::among(storage, disks).await?;
        Ok(Self(names.into_iter().zip(devices).collect()))
    }

    /// The entry of the offer for a writable disk of any kind.
    pub(super) fn offer(&self, export: Option<String>) -> DiskPlace {
        let found = self.0.iter().find(|(name, _)| name.is_some() && *name == export);
        DiskPlace {
            path: export.unwrap_or_default(),
            place: found.map(|(_, device)| device.volume.clone()).unwrap_or_default(),
            device: found.is_some(),
            ..DiskPlace::default()
        }
    }

    pub(super) fn into_list(self) -> Vec<SharedDevice> {
        self.0.into_iter().map(|(_, device)| device).collect()
    }
}

/// A backup's devices, by the numbers of their disks. Paths come from its own XML.
pub(super) async fn of_backup(
    client: &Client,
    drives: &[Drive],
    exports: &[DiskPlace],
) -> Result<Vec<(u16, SharedDevice)>> {
    let mut devices = Vec::new();
    for (disk, there) in (0..).zip(exports) {
        if there.device {
            let drive = drives
                .iter()
                .find(|it| !it.readonly && export_of(it).as_ref() == Some(&there.path));
            let drive = drive.with_context(|| format!("the domain has no disk {}", there.path))?;
            devices.push((disk, SharedDevice::at(&drive.source.path(client).await?, there)));
        }
    }
    Ok(devices)
}

fn export_of(drive: &Drive) -> Option<String> {
    export(drive.alias.as_deref()?)
}
