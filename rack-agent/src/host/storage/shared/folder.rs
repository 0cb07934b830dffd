//! The names that begin with an image's. QEMU's user may write the folder, so no link is followed.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rackferry_agent_core::disks::{Copy, Name};
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, openat2, statat};
use rustix::io::Errno;

use super::{IMAGE, OF_PRIMARY};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::own_path;
use crate::host::storage::folder::{self, Files, OneFile, Suffix};

/// The folder of one image. Its functions take the suffixes of names, and flush what they change.
pub struct Folder {
    folder: File,
    image: OsString,
}

impl Folder {
    /// Opening it for reading makes NFS drop names that other hosts have changed.
    pub fn of(image: &Path) -> io::Result<Self> {
        let (path, name) = image.parent().zip(image.file_name()).ok_or(ErrorKind::InvalidInput)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
        Ok(Self { folder: folder.into(), image: name.to_owned() })
    }

    fn name(&self, suffix: &str) -> PathBuf {
        with_suffix(self.image.as_ref(), suffix)
    }

    pub fn path(&self, suffix: &str) -> PathBuf {
        own_path(self.folder.as_raw_fd()).join(self.name(suffix))
    }

    pub fn open(&self, suffix: &str, flags: OFlags) -> io::Result<File> {
        let mode =
            if flags.contains(OFlags::CREATE) { Mode::RUSR | Mode::WUSR } else { Mode::empty() };
        let straight = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        match openat2(&self.folder, self.name(suffix), flags | OFlags::CLOEXEC, mode, straight) {
            Err(Errno::XDEV) => {
                let why =
                    "it is a mount point, which no copy can replace; mount its folder instead";
                Err(io::Error::new(ErrorKind::CrossesDevices, why))
            }
            file => Ok(file?.into()),
        }
    }

    pub fn inode(&self, suffix: &str) -> io::Result<Option<u64>> {
        let about = statat(&self.folder, self.name(suffix), AtFlags::SYMLINK_NOFOLLOW);
        Ok(unless_missing(about)?.map(|about| about.st_ino))
    }

    /// The numbers that follow this suffix in names.
    pub fn sessions(&self, suffix: &str) -> io::Result<Vec<u64>> {
        let start = self.name(suffix).to_string_lossy().into_owned();
        let mut sessions = Vec::new();
        for entry in Dir::read_from(&self.folder)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            sessions.extend(name.strip_prefix(&start).and_then(|rest| rest.parse::<u64>().ok()));
        }
        Ok(sessions)
    }

    pub fn link(&self, from: &str, to: &str) -> io::Result<()> {
        folder::link(&self.folder, &self.name(from), &self.name(to))?;
        self.sync()
    }

    /// A failover must not be the first to find that the storage has no hard links.
    pub fn try_link(&self, suffix: &str) -> io::Result<()> {
        const PROBE: &str = Suffix::Link.text();
        self.remove(PROBE)?;
        self.link(suffix, PROBE).map_err(|error| {
            io::Error::new(error.kind(), format!("its storage must allow hard links: {error}"))
        })?;
        self.remove(PROBE)
    }

    /// Replaces no file.
    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        folder::rename(&self.folder, &self.name(from), &self.name(to))?;
        self.sync()
    }

    /// Gives a copy the image's name. `seen` is the inode that had that name at the last look, and
    /// has another one too. Does nothing if it finds that another file has come since.
    pub fn place(&self, copy: &str, seen: Option<u64>, may_vacate: bool) -> io::Result<()> {
        let (copy, image) = (self.name(copy), self.name(IMAGE));
        let aside = folder::free_name(&self.folder, &self.name(&format!("{OF_PRIMARY}+")))?;
        // Unlike a rename over it, this keeps whichever file has the name by now.
        let is_vacated =
            may_vacate && seen.is_some() && folder::rename_by_flag(&self.folder, &image, &aside)?;
        let placed = match is_vacated || seen.is_none() {
            true => folder::rename_by_flag(&self.folder, &copy, &image),
            false => Ok(false),
        };
        // A boot has revoked the copy since the last look, and its guest may run from the image.
        if placed.is_err() && is_vacated && self.inode(IMAGE)?.is_none() {
            folder::rename(&self.folder, &aside, &image)?;
            self.sync()?;
        }
        let is_placed = placed?;
        // NFS has only this way: a link and an unlink would leave the open copy as `.nfsN`.
        if !is_placed && self.inode(IMAGE)? == seen {
            folder::rename_over(&self.folder, &copy, &image)?;
        }
        let is_spare = |about: Metadata| Some(about.ino()) == seen && about.nlink() > 1;
        if is_vacated && folder::metadata(&self.folder, &aside)?.is_some_and(is_spare) {
            folder::unlink(&self.folder, &aside)?;
        }
        self.sync()
    }

    /// Frees a name, and keeps its file under that name with one or more `+`.
    /// Gives the new name.
    pub fn displace(&self, suffix: &str) -> io::Result<PathBuf> {
        let name = self.name(suffix);
        let other = folder::free_name(&self.folder, &name)?;
        folder::rename(&self.folder, &name, &other)?;
        self.sync().map(|()| other)
    }

    /// Frees a name for a guest that waits. Its file is displaced, unless it has another name.
    pub fn make_way(&self, suffix: &str) -> io::Result<()> {
        match unless_missing(self.open(suffix, OFlags::PATH).and_then(|file| file.metadata())) {
            Ok(None) => Ok(()),
            Ok(Some(about)) if about.nlink() > 1 => self.remove(suffix),
            // The name may be a symbolic link, which is not followed.
            _ => self.displace(suffix).map(drop),
        }
    }

    /// Deletes a file of a pair. Gives the reason if it stays, as one does that is in use or is not
    /// untouched.
    pub fn delete(
        &self,
        suffix: &str,
        is_untouched: impl Fn(&Metadata) -> bool,
    ) -> io::Result<Option<io::Error>> {
        let files = Files::new(&self.folder).at(Name::Aside, self.name(suffix)).hurried();
        let mut done = files.run(Copy::Surplus, &OneFile(is_untouched))?;
        self.sync().map(|()| done.spared.pop().map(|(_, why)| why))
    }

    pub fn remove(&self, suffix: &str) -> io::Result<()> {
        folder::unlink(&self.folder, &self.name(suffix))?;
        self.sync()
    }

    pub fn sync(&self) -> io::Result<()> {
        self.folder.sync_all()
    }
}

/// The file is missing, out of the agent's reach, or a mount point.
pub fn is_unfit(error: &io::Error) -> bool {
    use ErrorKind::{CrossesDevices, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | PermissionDenied | CrossesDevices)
}
