//! Whether a file is still what it was.

use std::fmt;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::host::files::unless_missing;
use crate::host::storage::Storage;
use crate::libvirt::FILES_WITHIN;

/// Changes when a file is written or replaced. It has no device, whose number a boot may change, and
/// no ctime: libvirt changes the owner of a base whenever a domain starts. An `ImageMark` is for
/// the opposite question: it stays the same while a guest writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub inode: u64,
    pub bytes: u64,
    /// Seconds and nanoseconds.
    pub modified: (i64, i64),
}

impl Version {
    pub fn of(about: &Metadata) -> Self {
        Self {
            inode: about.ino(),
            bytes: about.len(),
            modified: (about.mtime(), about.mtime_nsec()),
        }
    }

    /// None if there is no such file.
    pub async fn at(storage: &Storage, path: &Path) -> Result<Option<Self>> {
        let about = storage.ask_within(FILES_WITHIN, path, |it| unless_missing(fs::metadata(it)));
        Ok(about.await.with_context(|| path.display().to_string())?.as_ref().map(Self::of))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { inode, bytes, modified: (seconds, nanoseconds) } = self;
        write!(f, "{inode}-{bytes}-{seconds}-{nanoseconds}")
    }
}
