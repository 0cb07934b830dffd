//! Whether a lock keeps a second host from booting a VM onto disks that are in use (decision 218).

/// What QEMU's lock on one written disk does against a QEMU on another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    /// Each host has its own copy of the disk, so the two QEMUs do not meet there.
    Unshared,
    /// The second QEMU fails to start.
    Works,
    /// Both QEMUs write to the disk.
    Missing,
}

/// Options with which a shared file system keeps locks to one host.
const LOCAL_LOCKS: [&str; 6] =
    ["nolock", "local_lock=all", "local_lock=posix", "localflocks", "localflock", "noflock"];

impl Lock {
    /// The lock on a file of a cluster file system or NFS. `mount` has its kind, source and options,
    /// as in `mountinfo`.
    #[must_use]
    pub fn on_mount(mount: &str) -> Self {
        // Some servers of NFS 3 hide other hosts' locks from QEMU (decision 102), and the default
        // cluster stack of OCFS2 does not pass them on.
        let hides_locks = matches!(mount.split(' ').next(), Some("nfs" | "ocfs2"));
        let mut options = mount.rsplit([' ', ',']);
        if hides_locks || options.any(|it| LOCAL_LOCKS.contains(&it)) {
            Self::Missing
        } else {
            Self::Works
        }
    }
}

/// Whether two guests could write to one of a VM's disks. One lock that works is enough, because a
/// QEMU takes all of them before its guest runs.
#[must_use]
pub fn admit_second_writer(locks: &[Lock]) -> bool {
    locks.contains(&Lock::Missing) && !locks.contains(&Lock::Works)
}

#[cfg(test)]
mod tests {
    use super::Lock::{Missing, Unshared, Works};
    use super::*;

    #[test]
    fn a_second_writer_needs_a_shared_disk_and_no_lock_on_any_other() {
        for (locks, is_admitted) in [
            (&[][..], false),
            (&[Unshared], false),
            (&[Works], false),
            (&[Missing, Works], false),
            (&[Missing], true),
            (&[Unshared, Missing], true),
        ] {
            assert_eq!(admit_second_writer(locks), is_admitted, "{locks:?}");
        }
    }

    #[test]
    fn a_mount_shows_whether_its_locks_reach_other_hosts() {
        for (mount, lock) in [
            ("nfs4 s:/a rw,vers=4.2,local_lock=none", Works),
            ("nfs4 s:/a rw,vers=4.2,local_lock=flock", Works),
            ("nfs4 s:/a rw,vers=4.2,local_lock=all", Missing),
            ("nfs s:/a rw,vers=3,local_lock=none", Missing),
            ("ocfs2 /dev/dm-1 rw,heartbeat=local", Missing),
            ("gfs2 /dev/dm-1 rw", Works),
            ("gfs2 /dev/dm-1 rw,localflocks", Missing),
        ] {
            assert_eq!(Lock::on_mount(mount), lock, "{mount}");
        }
    }
}
