//! The names that begin with an image's. QEMU's user may write the folder, so no link is followed.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, linkat, openat2, renameat, statat, unlinkat,
};
use rustix::io::Errno;

use crate::host::files::{unless_missing, with_suffix};
use crate::host::own_path;

/// Its functions take the suffixes of names.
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
        Ok(linkat(&self.folder, self.name(from), &self.folder, self.name(to), AtFlags::empty())?)
    }

    /// A failover must not be the first to find that the storage has no hard links.
    pub fn try_link(&self, suffix: &str) -> io::Result<()> {
        const PROBE: &str = ".rackferry-link";
        self.remove(PROBE)?;
        self.link(suffix, PROBE).map_err(|error| {
            io::Error::new(error.kind(), format!("its storage must allow hard links: {error}"))
        })?;
        self.remove(PROBE)
    }

    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        renameat(&self.folder, self.name(from), &self.folder, self.name(to))?;
        self.sync()
    }

    pub fn remove(&self, suffix: &str) -> io::Result<()> {
        unless_missing(unlinkat(&self.folder, self.name(suffix), AtFlags::empty()))?;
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
