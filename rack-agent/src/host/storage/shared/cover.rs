//! libvirt and its QEMUs open and label an image by its name. A bind mount leads them to another
//! file, on this host only. `daemon` is the process of libvirt, which may have mounts of its own.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{AtFlags, Gid, OFlags, Uid, chownat};

use super::{COPY, Folder, IMAGE, OF_PRIMARY, SharedFile};
use crate::host::files::unless_missing;
use crate::host::own_path;

const POLL: Duration = Duration::from_millis(50);

impl SharedFile {
    pub fn cover_with_copy(&self, daemon: u32) -> io::Result<()> {
        self.cover(&self.numbered(COPY), daemon)
    }

    /// libvirt takes an image from QEMU's user when a replaced primary ends, and must not take the
    /// backup's. This waits for the swap, which would drop an earlier mount.
    pub fn cover_with_stale(&self, daemon: u32, until: Instant) -> io::Result<()> {
        self.uncover(Some(daemon))?;
        while self.in_folder(|folder| folder.inode(IMAGE))?.is_none_or(|it| it == self.inode) {
            if Instant::now() > until {
                return Ok(());
            }
            thread::sleep(POLL);
        }
        self.cover(OF_PRIMARY, daemon)
    }

    fn cover(&self, suffix: &str, daemon: u32) -> io::Result<()> {
        let bind = |folder: &Folder| {
            let files = [folder.open(suffix, OFlags::PATH)?, folder.open(IMAGE, OFlags::PATH)?];
            let [from, to] = files.each_ref().map(|file| own_path(file.as_raw_fd()));
            Ok(mount(Some(&from), &to, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
        };
        with_mounts_of(daemon, || self.in_folder(bind))
    }

    /// Open files stay as they are. May be repeated.
    pub fn uncover(&self, daemon: Option<u32>) -> io::Result<()> {
        let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
        let unmount = |folder: &Folder| match umount2(&folder.path(IMAGE), flags) {
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
            Err(error) => Err(io::Error::from(error)),
        };
        if let Some(daemon) = daemon {
            // It may have ended.
            unless_missing(with_mounts_of(daemon, || self.in_folder(unmount)))?;
        }
        unless_missing(self.in_folder(unmount)).map(drop)
    }

    /// For a replaced primary that has ended uncovered. True if libvirt had given the backup's file
    /// to root.
    pub fn restore_owner(&self) -> io::Result<bool> {
        self.in_folder(|folder| {
            let Some(file) = unless_missing(folder.open(IMAGE, OFlags::PATH))? else {
                return Ok(false);
            };
            let about = file.metadata()?;
            let is_taken = about.uid() == 0 && self.uid != 0;
            let is_successor =
                about.ino() != self.inode && folder.inode(OF_PRIMARY)? == Some(self.inode);
            if is_taken && is_successor {
                let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
                chownat(&file, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
            }
            Ok(is_taken && is_successor)
        })
    }
}

fn with_mounts_of(pid: u32, work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    // These calls change one thread, which ends afterwards.
    let enter = || {
        unshare(CloneFlags::CLONE_FS)?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        work()
    };
    thread::scope(|scope| {
        let worker =
            thread::Builder::new().name("storage".to_owned()).spawn_scoped(scope, enter)?;
        worker.join().unwrap_or_else(|_| Err(io::Error::other("its thread ended")))
    })
}
