//! The block devices of a protected domain (decision 98). Its offer marks their exports, which
//! libvirt does not make, so older agents refuse them.

use anyhow::{Context, Result, ensure};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::Drive;
use rackferry_migrator::replication::Unfit;
use rackferry_proto::v1::DiskPlace;

use super::copied::{Located, Survey};
use super::protection::export;
use crate::protection::devices;
use crate::spec::DiskFormat;
use crate::vm::{SharedDevice, VmManager};

/// A primary's devices, with the names of their exports.
pub(super) struct Devices(Vec<(Option<String>, SharedDevice)>);

impl Devices {
    pub(super) async fn of(vms: &VmManager, survey: &Survey) -> Result<Self> {
        let written =
            Vec::from_iter(survey.disks.iter().filter(|it| !it.drive.readonly && !it.is_detached));
        let disks = written.iter().map(|it| (it.path.clone(), format(&it.drive))).collect();
        let devices = devices::among(vms, disks).await?;
        let mut named = Vec::new();
        for disk in written {
            let Some(device) = devices.iter().find(|it| it.path == disk.path) else { continue };
            if device.is_qcow2() && disk.drive.bases.is_some() {
                check_bases(vms, disk).await?;
            }
            named.push((export_of(&disk.drive), device.clone()));
        }
        Ok(Self(named))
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

fn format(drive: &Drive) -> Option<DiskFormat> {
    match &*drive.format {
        _ if drive.shareable || drive.encrypted || drive.is_slice || drive.is_direct => None,
        "raw" => Some(DiskFormat::Raw),
        "qcow2" => Some(DiskFormat::Qcow2),
        _ => None,
    }
}

/// A rollback finds the bases by the image's header, and the domain by its XML.
async fn check_bases(vms: &VmManager, disk: &Located) -> Result<()> {
    let storage = vms.storage();
    let named = storage.chain(&disk.path).await?.images;
    let mut are_same = named.len() == disk.drive.bases.as_ref().map_or(0, Vec::len);
    for (named, (_, used)) in named.iter().zip(&disk.bases) {
        are_same &= storage.place(named).await? == storage.place(used).await?;
    }
    ensure!(
        are_same,
        Unfit::new(
            format!("the header of {} names other bases than the domain", disk.path.display()),
            "shut it down: qemu-img rebase -u"
        )
    );
    Ok(())
}

fn export_of(drive: &Drive) -> Option<String> {
    export(drive.alias.as_deref()?)
}
