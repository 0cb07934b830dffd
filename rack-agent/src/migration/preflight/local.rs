//! Preflight checks at the target for disks that are copied along with a VM.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use rackferry_proto::v1::{self, FindingCode};
use rackferry_text::causes;
use rackferry_text::unit::show_size;

use super::{Preflight, blocks, files, warns};
use crate::disks::arriving::Room;
use crate::disks::{in_the_way, not_own};
use crate::host::storage::{StorageError, disk_identity};
use crate::migration::hooks::Hooks;
use crate::spec::{Needs, VmSpec};
use crate::vm::VmManager;

/// Takes what may be copied here out of what must be here already: the source's list says which
/// disks are.
pub fn take_out<'a>(vms: &VmManager, spec: &VmSpec, needs: &mut Needs<'a>) -> Vec<&'a Path> {
    let (copied, shared) = needs.disks.iter().partition(|path| vms.may_copy(spec, path));
    let mut copied: Vec<&Path> = copied;
    let is_flash = |path: &Path| spec.flash().iter().any(|it| it.path == path);
    for &(path, is_written) in &needs.files {
        if is_written && is_flash(path) && vms.may_copy(spec, path) {
            copied.push(path);
        }
    }
    needs.disks = shared;
    needs.files.retain(|(path, _)| !copied.contains(path));
    needs.images.retain(|path| !copied.contains(path));
    copied
}

/// What speaks against copies of these disks at these paths.
pub async fn arrive(
    preflight: &Preflight,
    vm: &str,
    copies: &[(PathBuf, &v1::DiskPlace)],
) -> Vec<v1::Finding> {
    let looks =
        copies.iter().map(async |(path, disk)| match preflight.vms.is_own_disk(path).await {
            Ok(true) => Ok((place_for(preflight, vm, path, Some(disk)).await?, disk.bytes)),
            Ok(false) => {
                let fix =
                    "give all hosts the same local_disks and mounts, or choose another target";
                Err(blocks(FindingCode::File, not_own(path), fix))
            }
            Err(error) => Err(files::out_of_reach(path, &error)),
        });
    let mut findings = Vec::new();
    let mut needed = BTreeMap::new();
    for look in join_all(looks).await {
        match look {
            Ok((room, bytes)) => {
                let (_, sum) = needed.entry(room.device).or_insert((room, 0_u64));
                *sum = sum.saturating_add(bytes);
            }
            Err(finding) => findings.push(finding),
        }
    }
    findings.extend(needed.into_values().filter_map(|(room, bytes)| lack(&[room], bytes)));
    findings.dedup();
    findings
}

/// Like [`arrive`], but without the source's list: disks that would be this host's own are taken to
/// be copied, with so many `bytes` in all.
pub async fn presumed(preflight: &Preflight, spec: &VmSpec, bytes: u64) -> Vec<v1::Finding> {
    let copied = take_out(&preflight.vms, spec, &mut spec.needs());
    let looks = copied.iter().map(async |path| match preflight.vms.is_own_disk(path).await {
        Ok(true) => Some(place_for(preflight, spec.name(), path, None).await),
        Ok(false) => None,
        Err(error) => Some(Err(files::out_of_reach(path, &error))),
    });
    let mut findings = Vec::new();
    let mut rooms = Vec::new();
    for look in join_all(looks).await.into_iter().flatten() {
        match look {
            Ok(room) => rooms.push(room),
            Err(finding) => findings.push(finding),
        }
    }
    findings.extend(lack(&rooms, bytes).filter(|_| findings.is_empty()));
    findings.dedup();
    findings
}

/// The room for a copy, if its name is free. `original`: where the disk is on its source.
async fn place_for(
    preflight: &Preflight,
    vm: &str,
    path: &Path,
    original: Option<&v1::DiskPlace>,
) -> Result<Room, v1::Finding> {
    match preflight.vms.storage().place(path).await {
        // Another VM has just brought this base.
        Ok(_) if original.is_some_and(|it| it.sendable) => {}
        Ok(place) => {
            if !preflight.backends.libvirt.makes_way(&preflight.vms, vm, path).await {
                return Err(is_taken(path, &place.of(""), original));
            }
        }
        Err(StorageError::Failed(error)) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(files::out_of_reach(path, &error)),
    }
    let folder = path.parent().unwrap_or(path);
    let room = preflight.vms.room_for_disks(folder).await;
    room.map_err(|error| no_folder(&preflight.hooks, folder, &error))
}

/// The file may be the VM's only disk, or another domain's: no advice destroys it.
fn is_taken(path: &Path, here: &v1::DiskPlace, original: Option<&v1::DiskPlace>) -> v1::Finding {
    if original.map_or(disk_identity::is_shared(here), |there| disk_identity::is_same(here, there))
    {
        return is_shared(path);
    }
    let fix = "find out whose it is: a disk stays on the host that its domain has left. If it is such an old copy, and no domain \
               uses it, even as a base image, rename it. If it came as the base of this VM's clones, keep it, and give \
               the shut-off VM an overlay as its disk: qemu-img create -f qcow2 -F FORMAT -b FILE NEW";
    blocks(FindingCode::File, in_the_way(path), fix)
}

/// A disk that both hosts reach, and this one takes for its own.
pub fn is_shared(path: &Path) -> v1::Finding {
    let cause = format!(
        "{} is the disk that the VM uses, on shared storage, but local_disks calls it this host's own",
        path.display()
    );
    let fix = "keep the file, and take its folder out of local_disks in the settings of the agents";
    blocks(FindingCode::File, cause, fix)
}

/// The site's hook may make it when the domain comes.
fn no_folder(hooks: &Hooks, folder: &Path, error: &StorageError) -> v1::Finding {
    let cause = format!("a disk is copied to {}: {}", folder.display(), causes(error));
    let fix = match error {
        StorageError::Failed(why) if why.kind() == ErrorKind::ReadOnlyFilesystem => {
            "find out why it is read-only (dmesg), and mount it for writing"
        }
        _ => "create that folder as on the VM's host",
    };
    match hooks.program() {
        Some(_) => warns(FindingCode::File, cause, fix),
        None => blocks(FindingCode::File, cause, fix),
    }
}

/// Says so if disks do not fit into these file systems together.
fn lack(rooms: &[Room], bytes: u64) -> Option<v1::Finding> {
    let rooms: BTreeMap<_, _> = rooms.iter().map(|room| (room.device, room)).collect();
    let free: u64 = rooms.values().map(|room| room.free.saturating_sub(room.to_come)).sum();
    if rooms.is_empty() || bytes <= free {
        return None;
    }
    let cause = format!(
        "its disks are copied and take {}, and {} are free",
        show_size(bytes),
        show_size(free)
    );
    Some(blocks(FindingCode::File, cause, "free some space, or choose another target"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_have_the_room_that_nobody_else_will_need() {
        let room = |device, free, to_come| Room { device, free, to_come };
        let fits = |rooms: &[Room], bytes| lack(rooms, bytes).is_none();
        assert!(fits(&[room(1, 10, 4)], 6) && !fits(&[room(1, 10, 4)], 7));
        assert!(!fits(&[room(1, 10, 0), room(1, 10, 0)], 11), "one file system");
        assert!(fits(&[room(1, 10, 0), room(2, 10, 0)], 11));
        assert!(!fits(&[room(1, 10, 20)], 1));
        assert!(fits(&[], 1), "none is copied here");
    }
}
