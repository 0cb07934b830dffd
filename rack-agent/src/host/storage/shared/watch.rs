//! How a backup sees who has its primary's image (decision 120). All of it blocks.
//!
//! The primary's *mark* is a lock on a byte far beyond the image's end. It belongs to QEMU's own
//! open file, so it ends exactly when that QEMU gives the image up, with or without an agent.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, F_RDLCK, F_UNLCK, F_WRLCK};
use rackferry_agent_core::protection::custody::{Lock, Stamp};
use rustix::fs::OFlags;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use super::{IMAGE, SharedFile};
use crate::host::files::{uncached_metadata, unless_missing};
use crate::host::storage::open_files::{self, FileKey};
use crate::host::storage::users::permitted;

/// QEMU and its tools lock this byte while they may write.
const WRITER: i64 = 101;
/// The number of the pair is added.
const MARKS: i64 = 1 << 48;

/// A primary's image, as its backup has it open.
#[derive(Debug)]
pub struct Watched {
    image: File,
    pub file: SharedFile,
}

impl SharedFile {
    /// Sets the mark of a primary whose QEMU is this process.
    pub fn set_mark(&self, pid: u32, pidfd: &OwnedFd) -> io::Result<()> {
        let about = permitted(|| fs::metadata(&self.real))?;
        let key = FileKey::File { device: about.dev(), inode: about.ino() };
        let open = open_files::of_process(pid)?;
        let open = open.iter().find(|it| it.key == key && it.is_written);
        let number = open.and_then(|it| it.link.file_name()?.to_str()?.parse().ok());
        let number = number.ok_or_else(|| io::Error::other("its QEMU does not have it open"))?;
        let image = pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty())?;
        // The mark of an earlier pair goes.
        lock(&image, F_UNLCK, MARKS, 0)?;
        self.mark(&image)
    }

    /// Holds the mark in the place of QEMU until the result is dropped. QEMU's own open file would
    /// not do: its other locks would keep that QEMU from opening the image anew.
    pub fn hold_mark(&self) -> io::Result<File> {
        let image = self.in_folder(|folder| folder.open(IMAGE, OFlags::RDONLY))?;
        self.mark(&image).map(|()| image)
    }

    fn mark(&self, image: impl AsFd) -> io::Result<()> {
        // The backup's test holds the byte for a moment.
        let mut tries = (0..3).map(|_| lock(&image, F_RDLCK, self.mark_byte(), 1));
        Ok(tries.find(Result::is_ok).unwrap_or(Err(Errno::EAGAIN))?)
    }

    /// Opens the primary's image for a backup. None if the image has lost its name.
    pub fn watch(&self) -> io::Result<Option<Watched>> {
        let open = || self.in_folder(|folder| unless_missing(folder.open(IMAGE, OFlags::RDWR)));
        let image = match open() {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => self.uncovered(open)?,
            image => image?,
        };
        Ok(image.map(|image| Watched { image, file: self.clone() }))
    }

    fn mark_byte(&self) -> i64 {
        MARKS + (self.session as i64).rem_euclid(MARKS)
    }
}

impl Watched {
    /// If `holds`, no QEMU can begin to write a free image until this is dropped.
    pub fn look(&self, holds: bool) -> io::Result<(Lock, Stamp)> {
        // In this order: a QEMU that ends between the two tests must not seem to be another one.
        let lock = if self.is_locked(self.file.mark_byte(), false) {
            Lock::Marked
        } else if self.is_locked(WRITER, holds) {
            Lock::Unmarked
        } else {
            Lock::Free
        };
        let about = uncached_metadata(&self.image)?;
        let modified = (about.mtime(), about.mtime_nsec());
        Ok((lock, Stamp { inode: about.ino(), bytes: about.len(), modified }))
    }

    /// Whether the image's name leads to a third file. None if it leads to nothing.
    pub fn is_replaced(&self) -> io::Result<Option<bool>> {
        let Some(named) = self.file.in_folder(|folder| folder.inode(IMAGE))? else {
            return Ok(None);
        };
        // Under a mount the name shows the copy. NFS forgets a file that another host has replaced.
        let is_watched = self.image.metadata().is_ok_and(|it| it.ino() == named);
        Ok(Some(named != self.file.inode && !is_watched))
    }

    /// Whether the swap has given the image's name to the copy.
    pub fn is_copy(&self) -> io::Result<bool> {
        Ok(self.image.metadata()?.ino() == self.file.inode)
    }

    /// Takes the lock instead of asking for it, which some NFS 3 servers answer wrongly. Storage
    /// without locks shows none.
    fn is_locked(&self, byte: i64, holds: bool) -> bool {
        match lock(&self.image, F_WRLCK, byte, 1) {
            Ok(()) if holds => false,
            // If this fails, the lock ends with the file.
            Ok(()) => lock(&self.image, F_UNLCK, byte, 1).is_ok_and(|()| false),
            Err(error) => matches!(error, Errno::EAGAIN | Errno::EACCES),
        }
    }
}

/// A `length` of 0 has no end.
fn lock(file: impl AsFd, kind: i32, start: i64, length: i64) -> nix::Result<()> {
    let bytes = libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start,
        l_len: length,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLK(&bytes)).map(drop)
}

#[cfg(test)]
mod tests {
    use rustix::process::{PidfdFlags, getpid, pidfd_open};

    use super::*;

    #[test]
    fn a_mark_ends_with_the_file_of_its_qemu_and_a_held_image_admits_no_writer() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("image");
        let open = || File::options().read(true).append(true).create(true).open(&path).unwrap();
        let primary = open();
        let file = SharedFile::find(&path, 7).unwrap();
        lock(&primary, F_RDLCK, WRITER, 1).unwrap();
        let pidfd = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
        file.set_mark(std::process::id(), &pidfd).unwrap();
        let watched = SharedFile { inode: 0, ..file.clone() }.watch().unwrap().unwrap();
        let shows = |holds, wanted| {
            // A child of another test has this process's files until it executes its program.
            let is_shown = || watched.look(holds).unwrap().0 == wanted;
            rackferry_test_support::Wait::within(std::time::Duration::from_secs(30))
                .until("the lock", is_shown);
        };
        shows(false, Lock::Marked);
        // The primary opens its image anew, as at the end of a mirror.
        let held = file.hold_mark().unwrap();
        drop(primary);
        let primary = open();
        lock(&primary, F_RDLCK, WRITER, 1).unwrap();
        assert_eq!(watched.look(false).unwrap().0, Lock::Marked);
        file.mark(&primary).unwrap();
        drop(held);
        assert_eq!(watched.look(false).unwrap().0, Lock::Marked);

        let other = open();
        lock(&other, F_RDLCK, WRITER, 1).unwrap();
        drop(primary);
        shows(false, Lock::Unmarked);
        drop(other);
        shows(true, Lock::Free);
        assert_eq!(lock(open(), F_RDLCK, WRITER, 1), Err(Errno::EAGAIN));

        assert_eq!(watched.is_replaced().unwrap(), Some(false));
        fs::remove_file(&path).unwrap();
        assert_eq!(watched.is_replaced().unwrap(), None);
        open();
        assert_eq!(watched.is_replaced().unwrap(), Some(true));
    }
}
