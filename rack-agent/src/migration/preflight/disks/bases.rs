//! The base images that a target lacks and its source sends (decision 91). Checks and copies decide
//! by the same function.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rackferry_proto::v1::{self, DiskUsage, FindingCode};
use rackferry_text::unit::show_size;

use super::judge::locate;
use crate::migration::preflight::warns;
use crate::vm::VmManager;

/// Where a copy of this base would be made. Without one, the comparison of disks reports whatever
/// has failed here.
pub async fn lacked(vms: &VmManager, base: &v1::DiskPlace) -> Option<PathBuf> {
    if !base.sendable {
        return None;
    }
    let copy = v1::DiskPlace { usage: DiskUsage::Copied.into(), ..base.clone() };
    let path = locate(vms, &copy).await.ok()?;
    let is_lacked = vms.breach_of_disk(&path).await.ok()?.is_none()
        && vms.is_own_disk(&path).await.ok()?
        && vms.storage().key(&path).await.ok()?.is_none();
    is_lacked.then_some(path)
}

/// Takes such bases out of a list. Their `bytes` become what their copies take.
pub async fn take_lacked(
    vms: &VmManager,
    disks: &mut Vec<v1::DiskPlace>,
) -> BTreeMap<PathBuf, v1::DiskPlace> {
    let mut bases = BTreeMap::new();
    for disk in std::mem::take(disks) {
        match lacked(vms, &disk).await {
            Some(path) => drop(bases.insert(path, v1::DiskPlace { bytes: disk.takes, ..disk })),
            None => disks.push(disk),
        }
    }
    bases
}

pub fn is_brought(base: &v1::DiskPlace) -> v1::Finding {
    let cause = format!("its base image {} is copied here: {}", base.path, show_size(base.takes));
    warns(FindingCode::File, cause, "allow for the time, or choose a target that has it")
}
