//! The files that were made for disks which are copied to this host (decision 114).
//!
//! **Invariant:** an unfinished copy is called `.NAME.rackferry-new`. A file with the name of a disk
//! is deleted only if it has a version that was *sealed* while the file was this agent's alone.

mod names;
mod removal;
#[cfg(test)]
mod tests;

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tracing::warn;

use super::{Role, StateDir, VmDir};
use crate::host::files::{read_json, unless_missing};
pub use crate::host::storage::folder::in_the_way;
use crate::host::storage::real;
use crate::host::storage::version::Version;
pub use names::{Placeholder, create, give_names, hide};
pub use removal::remove_unused;

/// Which files were made, in the folder of a VM that arrives.
pub const FILE: &str = "copied-disks.json";
/// The sealed versions, one on each line, in the same folder.
const SEALS: &str = "copied-disks.seals";
const UNFINISHED: &str = ".rackferry-new";

/// A file that was made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Made {
    pub path: PathBuf,
    pub inode: u64,
    /// What will be written to it.
    #[serde(default)]
    pub bytes: u64,
    /// What has the name of a domain's disk while the copy has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placeholder: Option<Placeholder>,
}

impl Made {
    /// Describes the copy if it has this name.
    fn at(&self, path: &Path) -> io::Result<Option<Metadata>> {
        Ok(unless_missing(fs::symlink_metadata(path))?.filter(|it| it.ino() == self.inode))
    }

    /// Describes the copy under either of its names.
    fn find(&self) -> io::Result<Option<Metadata>> {
        self.at(&unfinished(&self.path))?.map_or_else(|| self.at(&self.path), |it| Ok(Some(it)))
    }
}

/// What a file system has for disks, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Tells it from others.
    pub device: u64,
    /// Nothing is there yet.
    pub free: u64,
    /// Domains that arrive have still to write so much of their disks.
    pub to_come: u64,
}

/// The name of a file that is being made.
pub fn unfinished(path: &Path) -> PathBuf {
    hidden(path, UNFINISHED)
}

/// The name that a file will have when it is finished.
pub fn finished(path: &Path) -> PathBuf {
    let name = path.file_name().and_then(|it| it.to_str()?.strip_prefix('.'));
    let name = name.and_then(|it| it.strip_suffix(UNFINISHED));
    name.map_or_else(|| path.to_owned(), |name| path.with_file_name(name))
}

fn hidden(path: &Path, suffix: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}{suffix}"))
}

/// Looks at the file system of a folder. Blocks.
pub fn room(state: &StateDir, folder: &Path) -> io::Result<Room> {
    let device = fs::metadata(folder)?.dev();
    let about = statvfs(folder)?;
    let mut to_come = 0;
    for (_, dir) in state.all().map_err(io::Error::other)? {
        if !dir.read_status().is_ok_and(|status| status.standing.role == Role::Incoming) {
            continue;
        }
        for made in noted(&dir)? {
            // Storage that fails is not that of this folder.
            let there = made.find().ok().flatten().filter(|there| there.dev() == device);
            to_come += there.map_or(0, |there| made.bytes.saturating_sub(there.blocks() * 512));
        }
    }
    Ok(Room { device, free: about.f_bavail * about.f_frsize, to_come })
}

/// Files that were made for a VM.
fn noted(dir: &VmDir) -> io::Result<Vec<Made>> {
    let file = dir.path().join(FILE);
    let named = |error| io::Error::other(format!("cannot read {}: {error}", file.display()));
    Ok(read_json(&file).map_err(named)?.unwrap_or_default())
}

/// The names of the disks for which files were made, for a QEMU that is about to open them. Without
/// a readable record it finds no copy, and its VM does not arrive.
pub fn made(dir: &VmDir) -> Vec<PathBuf> {
    let all = noted(dir).inspect_err(|error| warn!(%error, "the copies of disks are not known"));
    all.into_iter().flatten().map(|made| made.path).collect()
}

/// The names that the files of a VM have while they are made.
pub fn hidden_names(dir: &VmDir) -> io::Result<Vec<PathBuf>> {
    let both = |made: Made| [unfinished(&made.path), names::blank_name(&made.path)];
    Ok(noted(dir)?.into_iter().flat_map(both).collect())
}

/// Whether it is certain that no file was made for a VM.
pub fn are_none(dir: &VmDir) -> bool {
    noted(dir).is_ok_and(|all| all.is_empty())
}

/// Keeps [`remove_unused`] from those files.
pub fn keep(dir: &VmDir) -> io::Result<()> {
    crate::vm::state_dir::remove_if_there(&dir.path().join(FILE))
}

/// Whether the copy of this disk is a file that was made for a VM. Blocks.
pub fn is_made(dir: &VmDir, path: &Path) -> io::Result<bool> {
    Ok(find(dir, path)?.is_some())
}

/// Describes the file that was made for this disk of a VM, under either of its names. Blocks.
pub fn find(dir: &VmDir, path: &Path) -> io::Result<Option<Metadata>> {
    let real = real(path);
    let is_it = |made: &Made| made.path == path || Some(&made.path) == real.as_ref();
    noted(dir)?.into_iter().find(is_it).map_or(Ok(None), |made| made.find())
}

/// Notes that nobody else has used a file up to this version. That is durable only once the result
/// is synced; a lost seal keeps a file from being deleted. Blocks.
pub fn seal(dir: &VmDir, about: &Metadata) -> io::Result<File> {
    let mut seals =
        File::options().append(true).create(true).mode(0o600).open(dir.path().join(SEALS))?;
    seals.write_all(format!("{}\n", Version::of(about)).as_bytes())?;
    Ok(seals)
}

/// Seals the copies that are about to get the names of their disks. Blocks.
pub fn seal_unfinished(dir: &VmDir) -> io::Result<()> {
    for made in noted(dir)? {
        if let Some(about) = made.at(&unfinished(&made.path))? {
            seal(dir, &about)?;
        }
    }
    Ok(())
}

/// Runs what ends the QEMU of whole copies, and keeps their seals valid: QEMU writes to a qcow2
/// image with lazy refcounts when it closes that. A failure only keeps a copy from being deleted.
pub async fn while_closing<T>(dir: &VmDir, closing: impl Future<Output = T>) -> T {
    let own = dir.clone();
    let find = move || {
        let is_untouched = |made: &Made| {
            made.at(&made.path).is_ok_and(|it| it.is_some_and(|it| is_sealed(&own, &it)))
        };
        noted(&own).map(|all| Vec::from_iter(all.into_iter().filter(is_untouched)))
    };
    let untouched = spawn_blocking(find).await.map_err(io::Error::other).flatten();
    let closed = closing.await;
    let own = dir.clone();
    let renew = move || {
        for made in untouched? {
            made.at(&made.path)?.map(|about| seal(&own, &about)).transpose()?;
        }
        Ok(())
    };
    if let Err(error) = spawn_blocking(renew).await.map_err(io::Error::other).flatten() {
        warn!(%error, "the copy of a disk may have to stay");
    }
    closed
}

/// Seals that cannot be read prove nothing. Blocks.
fn is_sealed(dir: &VmDir, about: &Metadata) -> bool {
    let version = Version::of(about).to_string();
    fs::read_to_string(dir.path().join(SEALS)).is_ok_and(|all| all.lines().any(|it| it == version))
}

/// What is said of a copy that would not be on this host's own storage.
pub fn not_own(path: &Path) -> String {
    format!(
        "no copy of {} is taken: its folder is not in local_disks of the agent's settings, or is shared storage",
        path.display()
    )
}

/// Opens the folder of a file, and gives the file's name in it.
fn split(path: &Path) -> io::Result<(File, &Path)> {
    let parts = path.parent().zip(path.file_name());
    let (folder, name) = parts.ok_or_else(|| io::Error::other("a disk without a folder"))?;
    Ok((File::open(folder)?, name.as_ref()))
}
