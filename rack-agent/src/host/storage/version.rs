//! Whether a file is still what it was. An [`ImageMark`] says "the same file", and stays the same
//! while a guest writes. A [`Version`] says "unchanged".

use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use anyhow::{Context, Result};
use rackferry_proto::v1::{self, DiskUsage};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::writes::Tally;
use super::{Storage, folder, users};
use crate::host::files::unless_missing;
use crate::metrics::Fallback;

/// Busy storage describes a file within this.
const DESCRIBED_WITHIN: Duration = Duration::from_secs(10);

/// Identifies an image under any name. File systems reuse inodes, and images do not shrink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMark {
    inode: u64,
    /// None if the file system or the record does not tell it.
    created: Option<SystemTime>,
    bytes: u64,
}

impl ImageMark {
    pub fn of(about: &Metadata) -> Self {
        Self { inode: about.ino(), created: about.created().ok(), bytes: about.len() }
    }

    /// The mark in a record that has no size.
    pub fn noted(inode: u64, created: Option<SystemTime>) -> Self {
        Self { inode, created, bytes: 0 }
    }

    /// Whether it is the same file, and nobody has truncated it.
    pub fn matches(self, about: &Metadata) -> bool {
        self.is_same_file(about) && about.len() >= self.bytes
    }

    pub fn is_same_file(self, about: &Metadata) -> bool {
        self.inode == about.ino() && self.created.is_none_or(|at| about.created().ok() == Some(at))
    }

    /// Whether a name leads to a file that [matches](Self::matches). Blocks.
    pub fn is_at(self, folder: &File, name: &Path) -> io::Result<bool> {
        Ok(folder::metadata(folder, name)?.is_some_and(|about| self.matches(&about)))
    }
}

/// Changes when a file is written or replaced. It has no device, whose number a boot may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Version {
    /// The number of the file; in a strict version, a hash of that and of its ctime.
    inode: u64,
    pub bytes: u64,
    /// Seconds and nanoseconds.
    pub modified: (i64, i64),
}

impl Version {
    /// Outlasts a new name or owner. So it misses a `cp -p` of a file of the same size and time.
    pub fn of(about: &Metadata) -> Self {
        Self {
            inode: about.ino(),
            bytes: about.len(),
            modified: (about.mtime(), about.mtime_nsec()),
        }
    }

    /// Also changes with the file's ctime, which no program can set back. The ctime has no field of
    /// its own because older agents compare versions by these three.
    pub fn strict(about: &Metadata) -> Self {
        let parts = [about.ino(), about.ctime() as u64, about.ctime_nsec() as u64];
        Self { inode: xxh3_64(parts.map(u64::to_le_bytes).as_flattened()), ..Self::of(about) }
    }

    /// Whether a file has this version, of whichever kind that is.
    pub fn matches(self, about: &Metadata) -> bool {
        self == Self::of(about) || self == Self::strict(about)
    }
}

/// A file whose contents were compared with those of another host's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    pub path: PathBuf,
    /// What the other host has found in its file; empty on a source, which is not told.
    pub digest: Vec<u8>,
    /// A disk that is copied is based on it.
    pub is_base: bool,
    /// Not strict, because libvirt gives a base an owner and labels for each domain that uses it.
    version: Option<Version>,
    /// Shows a write that has restored the version. It holds only for the agent that has made it.
    #[serde(skip)]
    tally: Option<Tally>,
}

impl Compared {
    /// Must precede the read of the file. Cancel safe.
    pub async fn note(storage: &Storage, path: &Path, listed: &v1::DiskPlace) -> Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            digest: listed.digest.clone(),
            is_base: listed.usage() == DiskUsage::BaseOfCopy && !listed.detached,
            version: version_at(storage, path).await?,
            tally: tally_at(storage, path).await,
        })
    }

    /// Whether its path still leads to the file that was read, and nobody has written that.
    pub async fn is_unchanged(&self, storage: &Storage) -> Result<bool> {
        let version = version_at(storage, &self.path).await?;
        let is_written = self.tally.map(|it| storage.writes.have_followed(it)).transpose()?;
        Ok(version == self.version && is_written != Some(true))
    }
}

async fn tally_at(storage: &Storage, path: &Path) -> Option<Tally> {
    let writes = Arc::clone(&storage.writes);
    let watch = move |path: &Path| unless_missing(users::permitted(|| writes.watch(path)));
    storage.ask_within(DESCRIBED_WITHIN, path, watch).await.unwrap_or_else(|error| {
        let why = format!("writes to {} cannot be watched: {error}", path.display());
        Fallback::GuardMissing.report("", why);
        None
    })
}

async fn version_at(storage: &Storage, path: &Path) -> Result<Option<Version>> {
    let look = |path: &Path| unless_missing(users::permitted(|| fs::metadata(path)));
    let about = storage.ask_within(DESCRIBED_WITHIN, path, look).await;
    Ok(about.with_context(|| path.display().to_string())?.as_ref().map(Version::of))
}

/// The ctime of a file: when its contents, its name or its owner last changed.
pub fn changed(about: &Metadata) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::new(about.ctime().max(0) as u64, about.ctime_nsec() as u32)
}

impl Storage {
    /// Describes a file whose version matters; none if there is no such file. Cancel safe.
    pub(crate) async fn find(&self, path: &Path) -> Result<Option<Metadata>> {
        let about = self.ask_within(DESCRIBED_WITHIN, path, |it| unless_missing(fs::metadata(it)));
        about.await.with_context(|| path.display().to_string())
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { inode, bytes, modified: (seconds, nanoseconds) } = self;
        write!(f, "{inode}-{bytes}-{seconds}-{nanoseconds}")
    }
}
