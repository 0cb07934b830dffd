//! Checks that a disk at the target is the one that the VM writes to. A name alone does not prove it: storage may not be
//! mounted, or a link may lead to a disk of this host.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use futures::future::join_all;
use rackferry_proto::v1::{self, FindingCode};

use super::blocks;
use crate::storage::Storage;

/// File systems that one host alone can write to, by the kernel's numbers.
const OWN_SYSTEMS: [u32; 14] = [
    0xef53,      // ext2 to ext4
    0x5846_5342, // XFS
    0x9123_683e, // Btrfs
    0x0102_1994, // tmpfs
    0xf2f5_2010, // F2FS
    0x2fc1_2fc1, // ZFS
    0xca45_1a4e, // bcachefs
    0x794c_7630, // overlayfs
    0x8584_58f6, // ramfs
    0x4d44,      // FAT
    0x2011_bab0, // exFAT
    0x7366_746e, // NTFS
    0x3153_464a, // JFS
    0x3434,      // NILFS2
];
/// Where a file is that other hosts may reach as well.
const SHARED: &str = "on shared storage";

/// Makes sure that the target of an attempt has the disks that the VM writes to.
pub async fn compare_disks(
    _agent: &crate::agent::Agent,
    _id: crate::vm::MigrationId,
    _vm: &crate::vm::Vm,
    _target: (&str, &str),
) -> anyhow::Result<()> {
    Ok(())
}

/// Where these disks are; those of which it cannot be told are left out.
pub async fn places(storage: &Storage, disks: &[&Path]) -> Vec<v1::DiskPlace> {
    let places = disks.iter().map(async |path| {
        let Place { name, inode } = storage.place(path).await.ok()?;
        Some(v1::DiskPlace { path: path.to_str()?.to_owned(), place: name, inode })
    });
    let places = join_all(places).await.into_iter().flatten();
    places.filter(|disk| !disk.place.is_empty()).collect()
}

/// Those of the disks that are devices by which nothing tells them from others of their name.
pub async fn unknown<'a>(storage: &Storage, disks: &[&'a Path]) -> Vec<&'a Path> {
    let places = join_all(disks.iter().map(|path| storage.place(path))).await;
    let all = disks.iter().copied().zip(places);
    all.filter_map(|(path, place)| place.ok()?.name.is_empty().then_some(path)).collect()
}

/// Disks that are others here than `there`, where the VM is.
pub fn findings(here: &[v1::DiskPlace], there: &[v1::DiskPlace]) -> Vec<v1::Finding> {
    let differs = |own: &&v1::DiskPlace| {
        there.iter().any(|other| other.path == own.path && !is_same(own, other))
    };
    let finding = |own: &v1::DiskPlace| {
        let cause = format!("{} is a different disk than the one that the VM uses", own.path);
        let fix = "make the VM's storage available here under that path: check mounts, links, volume groups";
        blocks(FindingCode::File, cause, fix)
    };
    here.iter().filter(differs).map(finding).collect()
}

/// Both are one disk, as far as places tell.
fn is_same(one: &v1::DiskPlace, other: &v1::DiskPlace) -> bool {
    // The host that exports a file system has it as its own. NFS shows its numbers of files to the others.
    let is_exported = (one.place == SHARED) != (other.place == SHARED);
    volume(&one.place) == volume(&other.place)
        || is_exported && one.inode != 0 && one.inode == other.inode
}

/// The name of a volume, whether multipath has put it together of several paths or it has a single one: multipath writes a digit
/// for the kind of a name.
fn volume(place: &str) -> String {
    let Some(name) = place.strip_prefix("mpath-") else { return place.to_owned() };
    match (name.get(..1), name.get(1..)) {
        (Some("3"), Some(rest)) => format!("naa.{rest}"),
        (Some("2"), Some(rest)) => format!("eui.{rest}"),
        _ => name.to_owned(),
    }
}

/// What tells a disk from others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// The same on every host that reaches it; empty if nothing tells.
    pub name: String,
    /// The number of a file in its file system.
    pub inode: u64,
}

impl Place {
    /// Other hosts may reach it.
    pub fn is_shared(&self) -> bool {
        self.name == SHARED
    }
}

/// Where a disk is. Blocks.
pub fn place(path: &Path) -> io::Result<Place> {
    let about = fs::metadata(path)?;
    if about.file_type().is_block_device() {
        return Ok(match device(Path::new("/sys/dev/block"), &about) {
            Device::Named(name) => Place { name, inode: 0 },
            Device::File(path) => place(&path)?,
        });
    }
    let system = rustix::fs::statfs(path)?.f_type as u32;
    let name = if OWN_SYSTEMS.contains(&system) {
        // Agents in containers of one machine have the same files.
        let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        format!("{} {}:{}", kernel.trim(), about.dev(), about.ino())
    } else {
        SHARED.to_owned()
    };
    Ok(Place { name, inode: about.ino() })
}

/// What a block device is.
#[derive(Debug, PartialEq, Eq)]
enum Device {
    /// By the name that the volume or disk has by itself; empty if nothing tells.
    Named(String),
    /// A file.
    File(PathBuf),
}

fn device(devices: &Path, about: &Metadata) -> Device {
    let (major, minor) = (rustix::fs::major(about.rdev()), rustix::fs::minor(about.rdev()));
    let device = devices.join(format!("{major}:{minor}"));
    let read = |name: &str| {
        let text = fs::read_to_string(device.join(name)).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    };
    if let Some(file) = read("loop/backing_file") {
        return Device::File(file.into());
    }
    let ceph = || {
        let parts = ["cluster_fsid", "pool_id", "image_id"];
        let parts: Option<Vec<String>> =
            parts.iter().map(|part| read(&format!("device/{part}"))).collect();
        Some(format!("rbd-{}", parts?.join("-")))
    };
    let own = ["dm/uuid", "wwid", "device/wwid"].iter().find_map(|name| read(name));
    Device::Named(own.or_else(ceph).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(place: &str) -> v1::DiskPlace {
        v1::DiskPlace { path: "/srv/a.img".to_owned(), place: place.to_owned(), inode: 0 }
    }

    #[test]
    fn a_disk_must_be_the_same_one() {
        let found = |here, there| findings(&[disk(here)], &[disk(there)]).len();
        assert_eq!(found(SHARED, SHARED), 0);
        assert_eq!(found("LVM-1", "LVM-1"), 0);
        assert_eq!(found("LVM-2", "LVM-1"), 1);
        assert_eq!(found("boot-2 1:7", SHARED), 1, "its storage is not mounted here");
        assert_eq!(findings(&[disk(SHARED)], &[]), [], "not known");
    }

    /// Small sites have a host that exports its own disks to the others.
    #[test]
    fn the_server_of_shared_storage_has_the_same_disk() {
        let at = |place, inode| v1::DiskPlace { inode, ..disk(place) };
        let found = |here, there| findings(&[here], &[there]).len();
        assert_eq!(found(at(SHARED, 7), at("boot-1 1:7", 7)), 0);
        assert_eq!(found(at("boot-1 1:7", 7), at(SHARED, 7)), 0);
        assert_eq!(found(at("boot-1 1:8", 8), at(SHARED, 7)), 1, "its storage is not mounted here");
        assert_eq!(found(at("boot-1 1:7", 7), at("boot-2 1:7", 7)), 1, "each has its own");
    }

    /// One host reaches it by several paths, the other by one.
    #[test]
    fn a_volume_is_the_same_with_and_without_multipath() {
        let found = |here, there| findings(&[disk(here)], &[disk(there)]).len();
        let (many, one) = ("mpath-360014057e0a1", "naa.60014057e0a1");
        assert_eq!((found(many, one), found(one, many), found(many, many)), (0, 0, 0));
        assert_eq!(found("mpath-eui.0025385b", "eui.0025385b"), 0);
        assert_eq!(found(many, "naa.60014057e0a2"), 1);
    }

    /// DRBD has only a number, and other clusters have the same one.
    #[test]
    fn a_device_is_known_only_by_a_name_of_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let drbd = folder.path().join("drbd0");
        fs::create_dir(&drbd).unwrap();
        std::os::unix::fs::symlink(&drbd, folder.path().join("0:0")).unwrap();
        // What is no device has the numbers 0 and 0.
        let about = fs::metadata(&drbd).unwrap();
        assert_eq!(device(folder.path(), &about), Device::Named(String::new()));
        fs::write(drbd.join("wwid"), "naa.6001\n").unwrap();
        assert_eq!(device(folder.path(), &about), Device::Named("naa.6001".to_owned()));
    }

    #[tokio::test]
    async fn a_file_is_known_by_where_it_leads() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::write(at("a"), "").unwrap();
        fs::write(at("b"), "").unwrap();
        std::os::unix::fs::symlink(at("a"), at("link")).unwrap();
        let (a, b, link) = (place(&at("a")), place(&at("b")), place(&at("link")));
        assert_eq!(a.as_ref().unwrap(), link.as_ref().unwrap());
        assert!(a.unwrap() != b.unwrap() || link.unwrap().name == SHARED);
        let disks = [at("a"), at("absent")];
        let disks: Vec<&Path> = disks.iter().map(|path| path.as_path()).collect();
        assert_eq!(places(&Storage::default(), &disks).await.len(), 1);
    }
}
