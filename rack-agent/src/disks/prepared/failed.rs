//! The copy of a failed migration, after the rule for images has deleted it.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use parking_lot::Mutex;

use crate::host::own_path;

/// A file without a name that the agent has open for reading. Nobody can boot it, and the kernel
/// frees it when it is closed.
#[derive(Debug)]
pub struct FailedCopy {
    /// None once it has given way.
    file: Mutex<Option<File>>,
    pub(super) device: u64,
    inode: u64,
    pub(super) taken: u64,
}

impl FailedCopy {
    pub(super) fn new(file: File, about: &Metadata) -> Self {
        let file = Mutex::new(Some(file));
        Self { file, device: about.dev(), inode: about.ino(), taken: about.blocks() * 512 }
    }

    /// Whether that is this file.
    pub fn is(&self, about: &Metadata) -> bool {
        (self.device, self.inode) == (about.dev(), about.ino())
    }

    /// A descriptor for one read.
    pub fn file(&self) -> io::Result<File> {
        let file = self.file.lock();
        file.as_ref().ok_or_else(|| io::Error::other("it has made room for disks"))?.try_clone()
    }

    /// A path that leads to the file until it is closed.
    pub(super) fn link(&self) -> Option<PathBuf> {
        self.file.lock().as_ref().map(|file| own_path(file.as_raw_fd()))
    }

    pub fn is_closed(&self) -> bool {
        self.file.lock().is_none()
    }

    /// Blocks, while the kernel frees the file.
    pub fn close(&self) {
        let file = self.file.lock().take();
        drop(file);
    }
}
