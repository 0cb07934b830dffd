//! The bases and other read-only files that a target lacks and its source sends (decision 91), and
//! the bases that a domain does without. Checks and copies decide by the same functions.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rackferry_libvirt::disks::Source;
use rackferry_proto::v1::{self, Delay, DiskUsage, FindingCode};
use rackferry_text::unit::show_size;

use super::judge::{Verdict, locate};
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

/// The paths of listed files that need not be here before their VM comes, unless another finding
/// says so.
pub fn coming(disks: &[v1::DiskPlace]) -> impl Iterator<Item = Source> {
    let comes = |it: &&v1::DiskPlace| it.sendable || it.device && it.usage() == DiskUsage::Copied;
    disks.iter().filter(comes).map(|it| Source::Path(it.path.clone().into()))
}

pub fn is_brought(file: &v1::DiskPlace) -> v1::Finding {
    let kind = if file.usage() == DiskUsage::BaseOfCopy { "base image" } else { "read-only file" };
    let cause = format!("its {kind} {} is copied here: {}", file.path, show_size(file.takes));
    warns(FindingCode::File, cause, "allow for the time, or choose a target that has it")
}

/// Whether this host lacks the contents of a base, so that it gets whole copies of the disks. Storage
/// that does not answer says nothing about that.
pub fn is_done_without(base: &v1::DiskPlace, verdict: &Verdict) -> bool {
    let (Verdict::Missing(finding) | Verdict::Refused(finding)) = verdict else { return false };
    base.dispensable && finding.delay() == Delay::Unspecified
}

pub fn is_copied_whole(base: &v1::DiskPlace) -> v1::Finding {
    let cause = format!(
        "this host has no {} with the contents that the VM reads, so its disks are copied whole, without bases",
        base.path
    );
    let fix = "allow for the time and the space, or choose a target that has that base image";
    warns(FindingCode::File, cause, fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dispensable_base_that_is_known_to_differ_is_done_without() {
        let does = |dispensable, verdict| {
            is_done_without(&v1::DiskPlace { dispensable, ..Default::default() }, &verdict)
        };
        let other = || Verdict::Refused(v1::Finding::default());
        let hung = v1::Finding { delay: Delay::Storage.into(), ..Default::default() };
        assert!(does(true, other()) && !does(false, other()));
        assert!(!does(true, Verdict::Missing(hung)));
        assert!(!does(true, Verdict::Same) && !does(true, Verdict::Open(PathBuf::new())));
    }
}
