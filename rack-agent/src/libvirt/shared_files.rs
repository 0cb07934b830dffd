//! The files of a protected domain that are on shared storage (decision 97).

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rackferry_libvirt::disks::drives;
use rackferry_libvirt::identity::nvram;
use rackferry_migrator::replication::Unfit;
use rackferry_proto::v1;

use super::copied::Located;
use super::{CopiedDisk, Handover, Libvirt, note_user, variables};
use crate::host::storage::{blank, disk_identity};
use crate::vm::{DiskKind, VmManager};

/// Refuses a disk whose image no copy may replace.
pub fn check(disk: &Located) -> Result<()> {
    let path = disk.path.display();
    ensure!(
        !disk.drive.shareable,
        "{path} is <shareable/>, and a failover would make two disks of it"
    );
    ensure!(
        matches!(&*disk.drive.format, "raw" | "qcow2") && !disk.drive.is_slice,
        Unfit::new(
            format!("{path} is not in libvirt.local_disks, and no whole raw or qcow2 image"),
            "convert it: qemu-img convert"
        )
    );
    Ok(())
}

/// Those of a primary's disks and UEFI variables that may be shared. In its offer they follow
/// the exports. Older agents refuse them as unknown exports.
pub async fn list(vms: &VmManager, handover: &Handover) -> Result<Vec<v1::DiskPlace>> {
    let mut paths = Vec::from_iter(handover.copied.iter().map(|disk| disk.path.clone()));
    paths.extend(nvram(&handover.offer.xml));
    let mut listed = Vec::new();
    for path in paths {
        let (kind, mut place) = vms.disk_kind(&path).await?;
        let is_disk = handover.copied.iter().any(|disk| disk.path == path);
        if kind == DiskKind::SharedFile || is_disk && !vms.is_own_disk(&path).await? {
            place.set_usage(v1::DiskUsage::Written);
            listed.push(place);
        }
    }
    Ok(listed)
}

/// Creates a backup's copies of the listed files, and names them in `handover`. Paths come from the
/// XML. Not cancel safe.
pub async fn create_copies(
    vms: &VmManager,
    libvirt: &Libvirt,
    name: &str,
    handover: &mut Handover,
    listed: &[v1::DiskPlace],
) -> Result<()> {
    let xml = &handover.offer.xml;
    let find = |path: &Path| listed.iter().find(|it| Path::new(&it.path) == path);
    libvirt.check_offer(vms, name, &handover.offer)?;
    note_user(xml);
    let drives = drives(xml)?;
    for disk in &mut handover.copied {
        let Some(there) = find(&disk.path) else { continue };
        if !disk_identity::is_shared(there) && !vms.sees_local(there).await {
            continue;
        }
        let drive = drives.iter().find(|drive| drive.name == disk.name && !drive.readonly);
        let drive = drive.with_context(|| format!("the domain has no disk {}", disk.name))?;
        disk.path = allowed(vms, drive.source.path(&libvirt.connect().await?).await?).await?;
        let like = CopiedDisk { format: drive.format.clone(), ..disk.clone() };
        let fill =
            move |image: &File, copy: &File| format(&like, image, copy).map_err(io::Error::other);
        let file = vms.create_shared_copy(name, (&disk.path, there), false, fill).await?;
        disk.shared_copy = Some(file.copy_path());
    }
    if let Some(mut path) = nvram(xml)
        && let Some(there) = find(&path)
    {
        if variables::file(xml).is_none() {
            path = allowed(vms, path).await?;
        }
        let fill = |mut image: &File, mut copy: &File| io::copy(&mut image, &mut copy).map(drop);
        vms.create_shared_copy(name, (&path, there), true, fill).await?;
    }
    Ok(())
}

async fn allowed(vms: &VmManager, path: PathBuf) -> Result<PathBuf> {
    match vms.breach_of_disk(&path).await? {
        Some(breach) => bail!("{breach}: {}", breach.fix()),
        None => Ok(path),
    }
}

fn format(disk: &CopiedDisk, image: &File, copy: &File) -> Result<()> {
    match (&*disk.format, &disk.luks) {
        ("raw", None) => Ok(blank::write_raw(copy, disk.bytes)?),
        ("raw", Some(header)) => header.write_raw(copy, disk.bytes),
        (_, header) => {
            blank::write_qcow2_like(image, copy, header.is_some())?;
            header.iter().try_for_each(|header| header.write_qcow2(copy))
        }
    }
}
