//! What a VM's host would still serve after its move. These findings only warn: the coordinator lets
//! them block an evacuation (decision 201).

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use rackferry_proto::v1::{self, FindingCode};

use super::warns;
use crate::host::addresses::own_addresses;
use crate::host::process::Process;
use crate::host::storage::{Storage, disk_identity};

const NFS: &str = "nfs";

pub fn finding(cause: String) -> v1::Finding {
    let fix = "serve that from another host first; or move the VM with rackferry migrate, and keep \
               its present host running";
    warns(FindingCode::NeedsSource, cause, fix)
}

/// On a source: the images that it has mounted by NFS from one of its own addresses.
pub(super) async fn mounted(storage: &Storage, disks: &[v1::DiskPlace]) -> Vec<v1::Finding> {
    let mut findings = Vec::new();
    // An image that was deleted or replaced has no inode, and no target opens it.
    for disk in disks.iter().filter(|it| it.file_system == NFS && it.inode != 0 && !it.detached) {
        let path = &disk.path;
        let cause = match own_server(storage, Path::new(path)).await {
            Ok(None) => continue,
            Ok(Some(address)) => format!("its own host serves {path} by NFS, at {address}"),
            Err(why) => format!("it is not known whether its own host serves {path}: {why:#}"),
        };
        findings.push(finding(cause));
    }
    findings
}

async fn own_server(storage: &Storage, path: &Path) -> Result<Option<IpAddr>> {
    let (device, _) = storage.place(path).await?.file();
    let own = own_addresses()?;
    Ok(server(&Process::own().mounts()?, device).filter(|it| own.contains(it)))
}

/// The address from which a file system is mounted, by the lines of `mountinfo`.
pub fn server(mounts: &str, device: u64) -> Option<IpAddr> {
    let options = disk_identity::mount_of(mounts, device)?.split(' ').nth(2)?;
    options.split(',').find_map(|it| it.strip_prefix("addr=")?.parse().ok())
}

/// On a target: an image that it reaches by NFS, and that the source has on a disk of its own.
pub(super) fn exported(here: &v1::DiskPlace, there: &v1::DiskPlace) -> Option<v1::Finding> {
    let is_exported = here.file_system == NFS
        && !disk_identity::is_shared(there)
        && disk_identity::is_same(here, there);
    (is_exported && !there.detached)
        .then(|| finding(format!("the VM's host serves {} to this one by NFS", there.path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_of_a_mount_is_found() {
        let mounts = "30 1 0:51 / /a rw shared:1 - nfs4 s:/a rw,clientaddr=192.0.2.9,addr=192.0.2.1\n\
                      31 1 0:52 / /b rw - ext4 /dev/b rw";
        let of = |minor| server(mounts, rustix::fs::makedev(0, minor));
        assert_eq!([of(51), of(52), of(53)], [Some(IpAddr::from([192, 0, 2, 1])), None, None]);
    }

    #[test]
    fn an_image_that_its_source_exports_is_named() {
        let disk = |(place, system, inode): (&str, &str, u64)| v1::DiskPlace {
            place: place.to_owned(),
            file_system: system.to_owned(),
            inode,
            ..Default::default()
        };
        let (nfs, own) = ((disk_identity::SHARED, NFS, 7), ("boot-1 1:7", "", 7));
        for (case, here, there, is_named) in [
            ("the source exports it", nfs, own, true),
            ("a third host does", nfs, nfs, false),
            ("the target does", own, nfs, false),
            ("a copy on NFS", (disk_identity::SHARED, NFS, 8), own, false),
            ("two agents of one machine", own, own, false),
        ] {
            assert_eq!(exported(&disk(here), &disk(there)).is_some(), is_named, "{case}");
        }
    }
}
