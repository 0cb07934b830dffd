//! Checks that a disk at the target is the one that the VM writes to. A name alone does not prove
//! it: storage may not be mounted, or a link may lead to a disk of this host.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rackferry_agent_core::locks::Lock;
use rackferry_proto::v1::{self, DiskUsage};

use super::users::permitted;
use crate::host::process::Process;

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
pub const SHARED: &str = "on shared storage";
/// Begins the place of a file that is only read, and that the settings call its host's own.
const OWN: &str = "own ";
/// Shared file systems that show the same inodes to all hosts, as `mountinfo` names them without a
/// version.
const WITH_INODES: [&str; 7] = ["nfs", "ceph", "gfs", "ocfs", "lustre", "gpfs", "fuse.glusterfs"];

const SECOND_NS: i64 = 1_000_000_000;

/// How a disk of this host compares with one of the source.
#[derive(Debug, PartialEq, Eq)]
pub enum Likeness {
    /// Both are one disk.
    Same,
    /// Two files that are only read: their contents may be equal.
    SameSize,
    /// The VM must not get it.
    Other,
}

/// Compares a disk of this host with the one `there`, where the VM is.
pub fn likeness(here: &v1::DiskPlace, there: &v1::DiskPlace) -> Likeness {
    // Most shared storage tells only its kind, so the size says more about an image that is only
    // read.
    let has_other_size = has_contents(there) && !here.device && here.bytes != there.bytes;
    if is_resized(here, there) {
        Likeness::Other
    } else if is_same(here, there)
        && is_proved(here, there)
        && !(has_other_size && is_shared(there))
    {
        Likeness::Same
    } else if has_contents(there) && !here.device && !has_other_size {
        Likeness::SameSize
    } else {
        Likeness::Other
    }
}

/// The extents of two block devices. Older agents tell none.
fn extents<'a>(
    here: &'a v1::DiskPlace,
    there: &'a v1::DiskPlace,
) -> Option<(&'a v1::DeviceExtent, &'a v1::DeviceExtent)> {
    here.extent.as_ref().zip(there.extent.as_ref())
}

/// Whether two block devices have different sizes.
pub fn is_resized(here: &v1::DiskPlace, there: &v1::DiskPlace) -> bool {
    extents(here, there).is_some_and(|(here, there)| here.sectors != there.sectors)
}

/// Why two disks that count as the same may be two, if they may. A copy of a LUN has the UUIDs of
/// the logical volumes on its original.
pub fn doubt(here: &v1::DiskPlace, there: &v1::DiskPlace) -> Option<&'static str> {
    let is_apart = |(here, there): (&v1::DeviceExtent, &v1::DeviceExtent)| {
        !here.wwids.is_empty()
            && !there.wwids.is_empty()
            && here.wwids.iter().all(|wwid| !there.wwids.contains(wwid))
    };
    if there.device && there.place.is_empty() {
        Some("that device has no name of its own")
    } else if extents(here, there).is_some_and(is_apart) {
        Some("it lies on disks with other WWIDs here, as a copy would")
    } else if has_contents(there) && is_shared(there) && there.times.is_none() {
        Some("the agent of the VM's host is older, and sends no times of it")
    } else {
        None
    }
}

/// Whether more than the kind of storage and the number of an inode says that two files which are
/// only read are one. Two file systems that were set up alike agree in both.
fn is_proved(here: &v1::DiskPlace, there: &v1::DiskPlace) -> bool {
    if !has_contents(there) || here.place == there.place && !is_shared(there) {
        return true;
    }
    if here.place.starts_with(OWN) || there.place.starts_with(OWN) {
        return false;
    }
    // Older agents send no times, and a restart has compared them already. A ctime in whole seconds
    // says little.
    there.times.is_none_or(|times| {
        here.times == there.times
            && (times.changed_ns % SECOND_NS != 0 || !here.file_system.is_empty())
    })
}

/// Whether a shared file that cannot be read on its host has at least the size and the time of one
/// here.
pub fn looks_alike(here: &v1::DiskPlace, there: &v1::DiskPlace) -> bool {
    let modified = |disk: &v1::DiskPlace| disk.times.map(|times| times.modified_ns);
    is_same(here, there) && here.bytes == there.bytes && modified(here) == modified(there)
}

/// Adds what tells a file that is only read from its look-alikes. `is_own`: it is below
/// `local_disks`, so no other host has it, whatever its file system is. Blocks.
pub fn qualify(disk: &mut v1::DiskPlace, path: &Path, is_own: bool) -> io::Result<()> {
    let about = permitted(|| fs::metadata(path))?;
    if is_own {
        disk.place = format!("{OWN}{}", name_on_this_host(&about)?);
        disk.file_system.clear();
    } else {
        disk.times = Some(times(&about));
    }
    Ok(())
}

/// The mtime and the ctime of a file.
pub fn times(about: &Metadata) -> v1::FileTimes {
    let time = |seconds: i64, rest| seconds.saturating_mul(SECOND_NS).saturating_add(rest);
    v1::FileTimes {
        modified_ns: time(about.mtime(), about.mtime_nsec()),
        changed_ns: time(about.ctime(), about.ctime_nsec()),
    }
}

/// Agents in containers of one machine have the same files.
fn name_on_this_host(about: &Metadata) -> io::Result<String> {
    let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(format!("{} {}:{}", kernel.trim(), about.dev(), about.ino()))
}

/// The VM does not write to it.
pub fn is_read(disk: &v1::DiskPlace) -> bool {
    matches!(disk.usage(), DiskUsage::Read | DiskUsage::BaseOfCopy)
}

/// A file with the same contents does as well.
pub fn has_contents(disk: &v1::DiskPlace) -> bool {
    is_read(disk) && !disk.device
}

/// Other hosts may reach it.
pub fn is_shared(disk: &v1::DiskPlace) -> bool {
    disk.place == SHARED
}

/// Both are one disk, as far as places tell.
pub fn is_same(one: &v1::DiskPlace, other: &v1::DiskPlace) -> bool {
    if !one.file_system.is_empty() && one.file_system == other.file_system {
        return one.inode == other.inode;
    }
    // The host that exports a file system has it as its own. NFS shows its numbers of files to the
    // others.
    let is_exported = (one.place == SHARED) != (other.place == SHARED);
    volume(&one.place) == volume(&other.place)
        || is_exported && one.inode != 0 && one.inode == other.inode
}

/// The name of a volume, whether multipath has put it together of several paths or it has a single
/// one: multipath writes a digit for the kind of a name.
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
    /// The disk has this name on every host that reaches it; empty if nothing tells.
    pub name: String,
    /// The number of a file in its file system.
    pub inode: u64,
    /// It is a block device.
    pub is_device: bool,
    /// The number of that file system, or of the block device, on this host.
    device: u64,
    /// The kind of that file system, if it is one of [`WITH_INODES`].
    system: &'static str,
    /// The size of a file.
    bytes: u64,
    /// What tells a block device from a copy of it.
    extent: Option<v1::DeviceExtent>,
}

impl Place {
    /// Other hosts may reach it.
    pub fn is_shared(&self) -> bool {
        self.name == SHARED
    }

    /// What tells a file from all others of this host.
    pub fn file(&self) -> (u64, u64) {
        (self.device, self.inode)
    }

    /// As other hosts are told of it.
    pub fn of(self, path: &str) -> v1::DiskPlace {
        v1::DiskPlace {
            path: path.to_owned(),
            place: self.name,
            inode: self.inode,
            file_system: self.system.to_owned(),
            bytes: self.bytes,
            device: self.is_device,
            extent: self.extent,
            ..Default::default()
        }
    }
}

/// Where a disk is. Blocks.
pub fn place(path: &Path) -> io::Result<Place> {
    let about = permitted(|| fs::metadata(path))?;
    if about.file_type().is_block_device() {
        let folder = device_folder(Path::new("/sys/dev/block"), &about);
        let place = match device(&folder) {
            Device::Named(name) => Place { name, device: about.rdev(), ..Place::default() },
            Device::File(path) => place(&path)?,
        };
        let wwids = Vec::from_iter(disks_below(&folder));
        let sectors = attribute(&folder, "size").and_then(|sectors| sectors.parse().ok());
        let extent = sectors.map(|sectors| v1::DeviceExtent { sectors, wwids });
        return Ok(Place { is_device: true, extent, ..place });
    }
    let device = about.dev();
    let inode = about.ino();
    let bytes = about.len();
    let kind = permitted(|| Ok(rustix::fs::statfs(path)?))?.f_type;
    let (name, system) = if OWN_SYSTEMS.contains(&(kind as u32)) {
        (name_on_this_host(&about)?, "")
    } else {
        let mounts = Process::own().mounts()?;
        (SHARED.to_owned(), system(&mounts, device).unwrap_or_default())
    };
    Ok(Place { name, inode, is_device: false, device, system, bytes, extent: None })
}

/// What QEMU's lock on a disk does against other hosts. Blocks.
pub fn lock(path: &Path) -> io::Result<Lock> {
    let place = place(path)?;
    if place.is_device || place.is_shared() && place.system.is_empty() {
        Ok(Lock::Missing)
    } else if place.is_shared() {
        let mounts = Process::own().mounts()?;
        Ok(mount_of(&mounts, place.device).map_or(Lock::Missing, Lock::on_mount))
    } else {
        Ok(Lock::Unshared)
    }
}

/// The kind, the source and the options of a file system, from the lines of `mountinfo`.
pub fn mount_of(mounts: &str, device: u64) -> Option<&str> {
    let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some(&number))?;
    Some(mount.split_once(" - ")?.1)
}

/// Which of [`WITH_INODES`] a file system is.
fn system(mounts: &str, device: u64) -> Option<&'static str> {
    let kind = mount_of(mounts, device)?.split(' ').next()?;
    WITH_INODES.into_iter().find(|known| *known == kind.trim_end_matches(char::is_numeric))
}

/// What a block device is.
#[derive(Debug, PartialEq, Eq)]
enum Device {
    /// By the name that the volume or disk has by itself; empty if nothing tells.
    Named(String),
    File(PathBuf),
}

/// Where the kernel describes a block device.
fn device_folder(devices: &Path, about: &Metadata) -> PathBuf {
    let (major, minor) = (rustix::fs::major(about.rdev()), rustix::fs::minor(about.rdev()));
    devices.join(format!("{major}:{minor}"))
}

fn attribute(device: &Path, name: &str) -> Option<String> {
    let text = fs::read_to_string(device.join(name)).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// The WWIDs of the disks that a mapped device lies on. A partition has that of its disk.
fn disks_below(device: &Path) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for lower in fs::read_dir(device.join("slaves")).into_iter().flatten().flatten() {
        let names = ["wwid", "device/wwid", "../wwid", "../device/wwid"];
        all.extend(names.iter().find_map(|name| attribute(&lower.path(), name)));
        all.extend(disks_below(&lower.path()));
    }
    all
}

fn device(folder: &Path) -> Device {
    let read = |name: &str| attribute(folder, name);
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
        v1::DiskPlace { place: place.to_owned(), ..Default::default() }
    }

    /// 1 if the disk here is not that one.
    fn refused(here: &v1::DiskPlace, there: &v1::DiskPlace) -> usize {
        usize::from(likeness(here, there) != Likeness::Same)
    }

    #[test]
    fn a_disk_must_be_the_same_one() {
        let found = |here, there| refused(&disk(here), &disk(there));
        assert_eq!(found(SHARED, SHARED), 0);
        assert_eq!(found("LVM-1", "LVM-1"), 0);
        assert_eq!(found("LVM-2", "LVM-1"), 1);
        assert_eq!(found("boot-2 1:7", SHARED), 1, "its storage is not mounted here");
        assert_eq!(found("", "LVM-1"), 1, "a device without a name");
    }

    #[test]
    fn another_export_under_the_same_path_has_other_disks() {
        let on = |system: &str, inode| v1::DiskPlace {
            file_system: system.to_owned(),
            inode,
            ..disk(SHARED)
        };
        assert_eq!(refused(&on("nfs", 7), &on("nfs", 7)), 0);
        assert_eq!(refused(&on("nfs", 8), &on("nfs", 7)), 1);
        assert_eq!(refused(&on("", 8), &on("", 7)), 0, "each host numbers the files itself");
        let mounts =
            "30 1 0:51 / /a rw shared:1 - nfs4 s:/a rw\n31 1 0:52 / /b rw - fuse.sshfs s: rw";
        let of = |minor| system(mounts, rustix::fs::makedev(0, minor));
        assert_eq!([of(51), of(52), of(53)], [Some("nfs"), None, None]);
    }

    #[test]
    fn only_an_image_that_is_read_may_be_a_copy() {
        let here = v1::DiskPlace { bytes: 9, ..disk("boot-2 1:7") };
        let with = |usage: DiskUsage, bytes| {
            likeness(&here, &v1::DiskPlace { usage: usage.into(), bytes, ..disk("boot-1 1:7") })
        };
        assert_eq!(with(DiskUsage::Read, 9), Likeness::SameSize);
        assert_eq!(with(DiskUsage::BaseOfCopy, 9), Likeness::SameSize);
        assert_eq!(with(DiskUsage::Read, 8), Likeness::Other);
        assert_eq!(with(DiskUsage::Written, 9), Likeness::Other);
    }

    #[test]
    fn only_its_storage_spares_a_base_the_comparison_of_its_contents() {
        use Likeness::{Same, SameSize};
        let base = |(place, system, changed_ns): (&str, &str, Option<i64>)| v1::DiskPlace {
            file_system: system.to_owned(),
            times: changed_ns.map(|changed_ns| v1::FileTimes { modified_ns: 0, changed_ns }),
            usage: DiskUsage::BaseOfCopy.into(),
            inode: 7,
            ..disk(place)
        };
        let (nfs, fuse) = ((SHARED, "nfs", Some(53)), (SHARED, "", Some(53)));
        let (own, coarse) = (("own boot-1 1:7", "", None), (SHARED, "", Some(SECOND_NS)));
        for (case, here, there, expected) in [
            ("one NFS", nfs, nfs, Same),
            ("one FUSE", fuse, fuse, Same),
            ("the server of that NFS", ("boot-2 1:7", "", Some(53)), nfs, Same),
            ("an older agent", nfs, (SHARED, "nfs", None), Same),
            ("one machine", own, own, Same),
            ("an NFS in each rack", (SHARED, "nfs", Some(64)), nfs, SameSize),
            ("times in whole seconds", coarse, coarse, SameSize),
            ("each has its own", ("own boot-2 1:7", "", None), own, SameSize),
            ("the source's own", nfs, own, SameSize),
            ("the target's own", own, (SHARED, "", None), SameSize),
        ] {
            assert_eq!(likeness(&base(here), &base(there)), expected, "{case}");
        }
    }

    /// Small sites have a host that exports its own disks to the others.
    #[test]
    fn the_server_of_shared_storage_has_the_same_disk() {
        let at = |place, inode| v1::DiskPlace { inode, ..disk(place) };
        let found = |here, there| refused(&here, &there);
        assert_eq!(found(at(SHARED, 7), at("boot-1 1:7", 7)), 0);
        assert_eq!(found(at("boot-1 1:7", 7), at(SHARED, 7)), 0);
        assert_eq!(found(at("boot-1 1:8", 8), at(SHARED, 7)), 1, "its storage is not mounted here");
        assert_eq!(found(at("boot-1 1:7", 7), at("boot-2 1:7", 7)), 1, "each has its own");
    }

    /// One host reaches it by several paths, the other by one.
    #[test]
    fn a_volume_is_the_same_with_and_without_multipath() {
        let found = |here, there| refused(&disk(here), &disk(there));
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
        let found = device_folder(folder.path(), &fs::metadata(&drbd).unwrap());
        assert_eq!(device(&found), Device::Named(String::new()));
        fs::write(drbd.join("wwid"), "naa.6001\n").unwrap();
        assert_eq!(device(&found), Device::Named("naa.6001".to_owned()));
    }

    #[test]
    fn a_volume_is_compared_by_its_size_and_the_disks_below_it() {
        let sys = tempfile::tempdir().unwrap();
        let at = |name: &str| sys.path().join(name);
        for folder in ["lv/slaves", "sda/sda2", "sda/device"] {
            fs::create_dir_all(at(folder)).unwrap();
        }
        std::os::unix::fs::symlink(at("sda/sda2"), at("lv/slaves/sda2")).unwrap();
        fs::write(at("sda/device/wwid"), "naa.1\n").unwrap();
        assert_eq!(Vec::from_iter(disks_below(&at("lv"))), ["naa.1"]);

        let volume = |extent: Option<(u64, &str)>| v1::DiskPlace {
            device: true,
            extent: extent.map(|(sectors, wwids)| v1::DeviceExtent {
                sectors,
                wwids: wwids.split_whitespace().map(str::to_owned).collect(),
            }),
            ..disk("LVM-1")
        };
        for (case, here, expected) in [
            ("the same LUN", Some((8, "naa.1")), (Likeness::Same, false)),
            ("a copy of the LUN", Some((8, "naa.2")), (Likeness::Same, true)),
            ("disks without WWIDs", Some((8, "")), (Likeness::Same, false)),
            ("another size", Some((9, "naa.1")), (Likeness::Other, false)),
            ("an older agent", None, (Likeness::Same, false)),
        ] {
            let (here, there) = (volume(here), volume(Some((8, "naa.1"))));
            assert_eq!(
                (likeness(&here, &there), doubt(&here, &there).is_some()),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn a_file_is_known_by_where_it_leads() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::write(at("a"), "").unwrap();
        fs::write(at("b"), "").unwrap();
        std::os::unix::fs::symlink(at("a"), at("link")).unwrap();
        let (a, b, link) = (place(&at("a")), place(&at("b")), place(&at("link")));
        assert_eq!(a.as_ref().unwrap(), link.as_ref().unwrap());
        assert!(a.unwrap() != b.unwrap() || link.unwrap().name == SHARED);
    }
}
