//! The images of a domain: its source's list, and whether its QEMU could open them on a target.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Result;
use rackferry_libvirt::disks::Startup;
use rackferry_proto::v1::{self, DiskUsage, FindingCode};

use crate::host::storage::{STORAGE_LIMIT, StorageError, disk_identity};
use crate::libvirt::copied::users::refuse_writer;
use crate::libvirt::copied::{Located, Survey};
use crate::libvirt::{self, CopiedDisk, Libvirt};
use crate::metrics::Fallback;
use crate::migration::preflight::disks::judge::locate;
use crate::migration::preflight::disks::{self, Chain, Image};
use crate::migration::preflight::{blocks, files};
use crate::vm::{Vm, VmManager};

/// All images of a domain that runs, and where they are.
pub async fn list(vms: &VmManager, vm: &Vm, survey: &Survey) -> Result<Vec<v1::DiskPlace>> {
    let disks = disks::list(vms, vm, chains(survey)).await?;
    disks::refuse_nameless(&disks)?;
    Ok(disks)
}

/// As [`list`], and says which files this host would send, and which bases the domain can do without.
/// A target must have those on shared storage, so that a missing mount never turns into a copy.
pub async fn list_marked(vms: &VmManager, vm: &Vm, survey: &Survey) -> Result<Vec<v1::DiskPlace>> {
    let mut disks = list(vms, vm, survey).await?;
    libvirt::files::mark_bases(vms, &mut disks).await?;
    let is_base = |disk: &v1::DiskPlace| disk.usage() == DiskUsage::BaseOfCopy && !disk.device;
    if disks.iter().any(is_base) && survey.may_drop_bases().await? {
        for disk in &mut disks {
            // A base that was deleted or replaced has no inode.
            disk.dispensable = is_base(disk) && (disk.sendable || disk.inode == 0);
        }
    }
    Ok(disks)
}

/// Lists the images for a check, with warnings about the disks that are copied.
pub async fn check(
    vms: &VmManager,
    libvirt: &Libvirt,
    vm: &Vm,
    survey: &Survey,
) -> Result<(Vec<v1::Finding>, Vec<v1::DiskPlace>)> {
    let mut copied = survey.copied(vms, libvirt, vm).await?;
    if let Err(why) = survey.add_new_bitmaps(&vm.monitor(), &mut copied).await {
        Fallback::BitmapsUnknown.report(vm.name(), format!("{why:#}"));
    }
    let mut disks = list_marked(vms, vm, survey).await?;
    let mut findings = Vec::new();
    for (Located { drive, .. }, copy) in survey.own().zip(&copied) {
        let takes = drive.copy_takes(copy.bytes, copy.used);
        findings.push(is_copied(copy, takes));
        findings.extend(disks::copied::stays_behind(&copy.path, &copy.left_behind));
        for disk in disks.iter_mut().filter(|disk| Path::new(&disk.path) == copy.path) {
            disk.bytes = takes;
        }
    }
    Box::pin(refuse_writer(vms, survey)).await?;
    Ok((findings, disks))
}

pub fn chains(survey: &Survey) -> Vec<Chain> {
    // QEMU has read these at its start.
    let boot =
        |path: &PathBuf| vec![Image { is_open: false, ..Image::at(path.clone(), DiskUsage::Read) }];
    survey.disks.iter().map(chain).chain(survey.boot.iter().map(boot)).collect()
}

/// Names what goes along, and how much that is.
fn is_copied(disk: &CopiedDisk, takes: u64) -> v1::Finding {
    let mut finding = disks::copied::is_copied(&disk.path, disk.used, disk.bytes);
    if takes > disk.used {
        finding.cause += "; the copy takes all of that, as only qcow2 stays thin: holes are filled";
    }
    finding
}

fn chain(disk: &Located) -> Chain {
    let Located { drive, path, bases, is_detached, is_own, .. } = disk.clone();
    let (usage, below) = match (is_own, drive.readonly) {
        (true, _) => (DiskUsage::Copied, DiskUsage::BaseOfCopy),
        (false, true) => (DiskUsage::Read, DiskUsage::Read),
        (false, false) => (DiskUsage::Written, DiskUsage::Read),
    };
    let is_qcow2 = drive.format == "qcow2";
    let is_chained = is_qcow2 && drive.bases.is_none();
    let is_open = !is_detached && !drive.is_direct;
    let is_optional = drive.startup != Startup::Mandatory;
    let top = Image {
        source: drive.source,
        path,
        usage,
        is_detached,
        is_chained,
        is_qcow2,
        is_open,
        is_optional,
    };
    let bases = bases.into_iter().map(|(source, path)| Image { source, ..top.part(path, below) });
    [top.clone()].into_iter().chain(bases).collect()
}

/// Says so if the QEMU of the domain that `xml` describes could not open a disk that is here.
pub async fn barred(vms: &VmManager, disk: &v1::DiskPlace, xml: &str) -> Option<v1::Finding> {
    if xml.is_empty() || disk.detached {
        return None;
    }
    let path = locate(vms, disk).await.ok()?;
    let xml = xml.to_owned();
    let is_written = !disk_identity::is_read(disk);
    let open = move |path: &Path| libvirt::may_open(&xml, path, is_written);
    match vms.storage().ask_within(STORAGE_LIMIT, &path, open).await.err()? {
        StorageError::Failed(error) if error.kind() == ErrorKind::NotFound => None,
        StorageError::Failed(error) => {
            let fix =
                "give QEMU's user access to it and its folders, with the same uid on all hosts";
            Some(blocks(FindingCode::File, format!("{}: {error}", path.display()), fix))
        }
        silent => Some(files::out_of_reach(&path, &silent)),
    }
}
