//! libvirt and its QEMUs open and label an image by its name. A bind mount leads them to another
//! file, on this host only. `daemon` is the process of libvirt, which may have mounts of its own.
//!
//! **Invariant:** a mount ends with the QEMU that it was made for, also without the agent. Else the
//! next QEMU would get an outdated file. So each mount has a guard, a process that removes it.
//! In case the guard is killed too, a second mount on top keeps other QEMUs from writing the copy.

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{AtFlags, Gid, Mode, OFlags, StatVfsMountFlags, Uid, chownat, open, statvfs};
use tokio::process::Command;

use super::{COPY, Folder, IMAGE, OF_PRIMARY, SharedFile};
use crate::host::files::unless_missing;
use crate::host::process::Process;
use crate::host::{own_path, scope};

const POLL: Duration = Duration::from_millis(50);
const UNMOUNT: MntFlags = MntFlags::MNT_DETACH.union(MntFlags::UMOUNT_NOFOLLOW);
/// The cover, and the read-only mount on top of it.
const LAYERS: usize = 2;
/// A script, so that it also outlives a signal to all processes of the agent's program.
const GUARD: &str = include_str!("keep_mount.sh");

/// A mount that has no guard yet. The descriptor is of its root.
#[derive(Debug)]
#[must_use]
pub struct Cover {
    root: OwnedFd,
    daemon: u32,
}

/// The QEMU that a mount is made for.
#[derive(Clone, Copy, Debug)]
pub enum Qemu {
    Comes,
    /// It may have ended when the guard first looks, and the guard must not wait for another.
    Runs,
}

impl Cover {
    /// Starts the guard. libvirt has `pid_file` while the domain has a QEMU.
    pub fn keep(self, pid_file: &Path, qemu: Qemu) -> io::Result<()> {
        let about = Process::own().descriptor(self.root.as_raw_fd()).details()?;
        let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"));
        let id = id.ok_or_else(|| io::Error::other("the kernel does not name its mount"))?;
        let starter = match qemu {
            Qemu::Comes => std::process::id(),
            Qemu::Runs => 0,
        };
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.daemon.to_string(), "--mount", "sh", "-c", GUARD]);
        command.args(["rackferry-keep-mount", id.trim(), &starter.to_string()]);
        command.arg(pid_file).stdin(self.root).stdout(Stdio::null());
        if let Some(pid) = command.process_group(0).spawn()?.id() {
            tokio::spawn(scope::for_guard("mount", pid));
        }
        Ok(())
    }
}

/// The images that a copy covers for this process.
pub fn covered(pid: u32) -> io::Result<Vec<PathBuf>> {
    Ok(covered_in(&unless_missing(Process::of(pid).mounts())?.unwrap_or_default()))
}

pub(super) fn covered_in(mountinfo: &str) -> Vec<PathBuf> {
    let point = |line: &str| {
        let mut fields = line.split(' ').skip(3);
        let (root, point) = fields.next().zip(fields.next())?;
        let is_ours = super::is_copy(root.trim_end_matches("//deleted").as_ref());
        is_ours.then(|| point.replace("\\040", " ").into())
    };
    let mut points: Vec<PathBuf> = mountinfo.lines().filter_map(point).collect();
    points.sort();
    points.dedup();
    points
}

impl SharedFile {
    pub fn cover_with_copy(&self, daemon: u32) -> io::Result<Cover> {
        self.cover(&self.numbered(COPY), daemon)
    }

    /// Changes what a QEMU gets that opens the covered image from now on. Open files stay as they
    /// are, but a backup's QEMU opens its images anew when it loads. May be repeated.
    pub fn set_cover_writable(&self, daemon: u32, is_writable: bool) -> io::Result<()> {
        let change = |folder: &Folder| {
            let path = folder.path(IMAGE);
            // Somebody may have removed the cover, and the image itself must stay as it is.
            let is_covered = folder.inode(IMAGE)? == Some(self.inode);
            let is_read_only = statvfs(&path)?.f_flag.contains(StatVfsMountFlags::RDONLY);
            if !is_covered || is_read_only != is_writable {
                return Ok(());
            } else if is_writable {
                return Ok(umount2(&path, UNMOUNT)?);
            }
            // Else the kernel would also put the second mount over the copy's own name.
            mount(None::<&str>, &path, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)?;
            mount(Some(&path), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
            Ok(mount(None::<&str>, &path, None::<&str>, read_only, None::<&str>)?)
        };
        with_mounts_of(daemon, || self.in_folder(change))
    }

    /// libvirt takes an image from QEMU's user when a replaced primary ends, and must not take the
    /// backup's. This waits for the swap, which would drop an earlier mount.
    pub fn cover_with_stale(&self, daemon: u32, until: Instant) -> io::Result<Option<Cover>> {
        self.uncover(Some(daemon))?;
        while self.in_folder(|folder| folder.inode(IMAGE))?.is_none_or(|it| it == self.inode) {
            if Instant::now() > until {
                return Ok(None);
            }
            thread::sleep(POLL);
        }
        self.cover(OF_PRIMARY, daemon).map(Some)
    }

    fn cover(&self, suffix: &str, daemon: u32) -> io::Result<Cover> {
        let bind = |folder: &Folder| {
            let files = [folder.open(suffix, OFlags::PATH)?, folder.open(IMAGE, OFlags::PATH)?];
            let [from, to] = files.each_ref().map(|file| own_path(file.as_raw_fd()));
            mount(Some(&from), &to, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            Ok(Cover { root: open(folder.path(IMAGE), flags, Mode::empty())?, daemon })
        };
        with_mounts_of(daemon, || self.in_folder(bind))
    }

    /// Does `work` where the image's name leads to the image. Other threads keep the mount.
    pub(super) fn uncovered<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        in_thread(|| {
            unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
            let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
            mount(None::<&str>, "/", None::<&str>, private, None::<&str>)?;
            self.uncover(None)?;
            work()
        })
    }

    /// Open files stay as they are. May be repeated.
    pub fn uncover(&self, daemon: Option<u32>) -> io::Result<()> {
        let unmount = |folder: &Folder| {
            (0..LAYERS).try_for_each(|_| match umount2(&folder.path(IMAGE), UNMOUNT) {
                Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
                Err(error) => Err(io::Error::from(error)),
            })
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

fn with_mounts_of<T: Send>(pid: u32, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let namespace = Process::of(pid).mount_namespace()?;
    in_thread(|| {
        unshare(CloneFlags::CLONE_FS)?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        work()
    })
}

/// For calls that change their thread, which ends afterwards.
fn in_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let worker = thread::Builder::new().name("storage".to_owned()).spawn_scoped(scope, work)?;
        worker.join().unwrap_or_else(|_| Err(io::Error::other("its thread ended")))
    })
}
