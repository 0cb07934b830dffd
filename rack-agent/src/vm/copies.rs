//! The record of the files that were made for disks which are copied to this host. Only those are
//! ever removed, and only if their VM has not run here.

use std::fmt::Debug;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::statvfs;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::{Role, StateDir, VmDir};
use crate::host::files::unless_missing;

/// Which files were made, in the folder of a domain that arrives.
pub const FILE: &str = "copied-disks.json";

/// A file that was made.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Made {
    pub path: PathBuf,
    pub inode: u64,
    /// What will be written to it.
    #[serde(default)]
    pub bytes: u64,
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

/// A file that was made for a domain, and that somebody has deleted or replaced since. Blocks.
pub fn lost(dir: &VmDir) -> Option<PathBuf> {
    let is_there = |made: &Made| fs::metadata(&made.path).is_ok_and(|is| is.ino() == made.inode);
    noted(dir).into_iter().find(|made| !is_there(made)).map(|made| made.path)
}

/// The name of a file that is being made.
pub fn unfinished(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.rackferry-new"))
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
        for Made { path, inode, bytes } in noted(&dir) {
            let there = fs::metadata(&path).or_else(|_| fs::metadata(unfinished(&path))).ok();
            let there = there.filter(|there| (there.dev(), there.ino()) == (device, inode));
            to_come += there.map_or(0, |there| bytes.saturating_sub(there.blocks() * 512));
        }
    }
    Ok(Room { device, free: about.f_bavail * about.f_frsize, to_come })
}

/// Files that were made for a domain.
fn noted(dir: &VmDir) -> Vec<Made> {
    let text = fs::read(dir.path().join(FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// The files that were made for a domain.
pub fn made(dir: &VmDir) -> Vec<PathBuf> {
    noted(dir).into_iter().map(|made| made.path).collect()
}

/// Keeps [`remove_unused`] from those files.
pub fn keep(dir: &VmDir) -> io::Result<()> {
    crate::vm::state_dir::remove_if_there(&dir.path().join(FILE))
}

/// Whether this is a file that was made for a domain. Blocks.
pub fn is_made(dir: &VmDir, path: &Path) -> io::Result<bool> {
    if let Some(new) = unless_missing(fs::metadata(unfinished(path)))?
        && noted(dir).iter().any(|made| made.path == path && made.inode == new.ino())
    {
        return Ok(true);
    }
    let real = fs::canonicalize(path)?;
    let inode = fs::metadata(path)?.ino();
    Ok(noted(dir).iter().any(|made| made.path == real && made.inode == inode))
}

/// What is said of a copy that would not be on this host's own storage.
pub fn not_own(path: &Path) -> String {
    format!(
        "no copy of {} is taken: its folder is not in local_disks of the agent's settings, or is shared storage",
        path.display()
    )
}

/// What is said of a file that is where a copy would be.
pub fn in_the_way(path: &Path) -> String {
    format!("{} exists already, and is not overwritten", path.display())
}

/// Removes the files that were made for a domain that has not run here. Its QEMU must be gone.
/// Blocks.
pub fn remove_unused(dir: &VmDir) {
    let made = noted(dir);
    if made.is_empty() || !dir.read_status().is_ok_and(|status| !status.standing.may_have_run(true))
    {
        return;
    }
    let named = made
        .into_iter()
        .flat_map(|Made { path, inode, .. }| [unfinished(&path), path].map(|path| (path, inode)));
    for (path, inode) in named {
        if fs::symlink_metadata(&path).is_ok_and(|there| there.ino() == inode) {
            match fs::remove_file(&path) {
                Ok(()) => info!(path = %path.display(), "the copy of a disk is removed"),
                Err(error) => {
                    warn!(path = %path.display(), %error, "cannot remove the copy of a disk")
                }
            }
        }
    }
}
