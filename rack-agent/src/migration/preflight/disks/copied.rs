//! The local disks of a VM that is no domain, as its checks and its offer see them.

use std::path::Path;

use anyhow::{Context, Result};
use rackferry_proto::v1::{self, DiskUsage, FindingCode};
use rackferry_text::unit::show_size;
use serde::Deserialize;

use super::{Image, of_spec};
use crate::disks::moving::NewImage;
use crate::host::storage::access::{self, Access};
use crate::host::storage::layout::Layout;
use crate::host::storage::shared::ensure_room_for_suffix;
use crate::host::storage::version::ImageMark;
use crate::host::storage::{STORAGE_LIMIT, image};
use crate::migration::preflight::{listed, warns};
use crate::vm::{Vm, VmManager};

/// A disk that goes along.
pub struct LocalDisk {
    /// QEMU's name for it.
    pub node: String,
    pub mark: ImageMark,
    pub copy: NewImage,
    left_behind: Vec<String>,
}

pub async fn survey(vms: &VmManager, vm: &Vm) -> Result<Vec<LocalDisk>> {
    let own = vms.own_disks(vm.spec()).await?;
    if own.is_empty() {
        return Ok(Vec::new());
    }
    let images = vm.monitor().images().await?;
    let mut disks = Vec::new();
    for disk in own {
        let shown = disk.path.display();
        let image = images.iter().find(|it| vm.spec().disk_of_node(&it.node) == Some(disk));
        let image = image.with_context(|| format!("its guest no longer writes to {shown}"))?;
        let mut lost = image.left_behind.clone();
        let look = move |path: &Path| {
            ensure_room_for_suffix(path)?;
            let file = image::open(path)?;
            let access = Access::of(&file, Some(access::agent()), &mut lost);
            let access = access.inspect_err(|why| lost.push(format!("its owner ({why:#})"))).ok();
            Ok((file.metadata()?, access, lost))
        };
        let looked = vms.storage().ask_within(STORAGE_LIMIT, &disk.path, look).await;
        let (about, access, left_behind) = looked.with_context(|| shown.to_string())?;
        let mut layout = Option::<Layout>::deserialize(&image.options)?.unwrap_or_default();
        layout.cluster_size = image.cluster_size.unwrap_or(layout.cluster_size);
        let copy = NewImage {
            path: disk.path.clone(),
            format: disk.format(),
            bytes: image.bytes,
            used: image.used,
            layout,
            access,
            ancestors: Vec::new(),
        };
        disks.push(LocalDisk {
            node: image.node.clone(),
            mark: ImageMark::of(&about),
            copy,
            left_behind,
        });
    }
    Ok(disks)
}

/// All images of the VM. A copy has the contents of its bases, so targets need none of those.
pub async fn list(vms: &VmManager, vm: &Vm) -> Result<Vec<v1::DiskPlace>> {
    let mut chains = of_spec(vm.spec());
    for disk in vms.own_disks(vm.spec()).await? {
        chains.retain(|chain| chain[0].path != disk.path);
        chains.push(vec![Image::at(disk.path.clone(), DiskUsage::Copied)]);
    }
    super::list(vms, vm, chains).await
}

/// Lists the images for a check, with warnings about the copies.
pub async fn check(vms: &VmManager, vm: &Vm) -> Result<(Vec<v1::Finding>, Vec<v1::DiskPlace>)> {
    let mut places = list(vms, vm).await?;
    let mut findings = Vec::new();
    for LocalDisk { copy, left_behind, .. } in survey(vms, vm).await? {
        findings.push(is_copied(&copy.path, copy.used, copy.bytes));
        findings.extend(stays_behind(&copy.path, &left_behind));
        for place in places.iter_mut().filter(|place| Path::new(&place.path) == copy.path) {
            place.bytes = copy.used;
        }
    }
    Ok((findings, places))
}

/// Names a disk that goes along, and how much that is.
pub fn is_copied(path: &Path, used: u64, bytes: u64) -> v1::Finding {
    let [used, bytes] = [used, bytes].map(show_size);
    let cause = format!("its disk {} is copied to the target: {used} of {bytes}", path.display());
    warns(FindingCode::File, cause, "allow for the time, or leave the VM out: --exclude")
}

pub fn stays_behind(path: &Path, left_behind: &[String]) -> Option<v1::Finding> {
    let path = path.display();
    let what = listed(left_behind);
    let cause = format!("the copy of {path} will lack what the guest does not see: {what}");
    let fix = "keep the old image if you need them, or move the disk to shared storage";
    (!left_behind.is_empty()).then(|| warns(FindingCode::File, cause, fix))
}
