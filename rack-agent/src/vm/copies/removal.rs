//! The removal of copies that no guest has used.

use std::io;
use std::path::{Path, PathBuf};

use tracing::info;

use super::names::blank_name;
use super::{Made, is_sealed, noted, split, unfinished};
use crate::host::files::unless_missing;
use crate::host::storage::folder;
use crate::vm::VmDir;

/// Removes the files that were made for a VM that has not run from them. Its QEMU must be gone.
/// Gives the files that have to stay, each with the reason. Blocks.
///
/// # Errors
/// It is not known which files were made, or whether the VM has run.
pub fn remove_unused(dir: &VmDir) -> io::Result<Vec<(PathBuf, io::Error)>> {
    let all = noted(dir)?;
    let mut spared = Vec::new();
    if all.is_empty() {
        return Ok(spared);
    }
    let may_have_run = dir.read_status().map_err(io::Error::other)?.standing.may_have_run(true);
    for made in all {
        let new = unfinished(&made.path);
        let is_unfinished = made.at(&new).map_or(true, |it| it.is_some());
        let mut note = |path: &Path, removed: io::Result<()>| {
            spared.extend(removed.err().map(|why| (path.to_owned(), why)));
        };
        // A domain cannot have run from a copy that has never had its name.
        if may_have_run && !(is_unfinished && made.placeholder.is_some()) {
            if is_unfinished {
                note(&new, Err(io::Error::other("it may be the only whole copy of that disk")));
            }
            continue;
        }
        // The disk's name first: a repeated call knows by the copy that there is work left.
        note(&made.path, remove_named(dir, &made));
        note(&blank_name(&made.path), remove(&blank_name(&made.path), |_| true));
        if is_unfinished {
            note(&new, remove(&new, |_| made.at(&new).is_ok_and(|it| it.is_some())));
        }
    }
    Ok(spared)
}

/// Anybody may have taken a file with the disk's name for the disk.
fn remove_named(dir: &VmDir, made: &Made) -> io::Result<()> {
    if made.placeholder.is_none() && made.at(&made.path)?.is_none() {
        // The agent has put nothing there.
        return Ok(());
    }
    remove(&made.path, |about| is_sealed(dir, about))
}

fn remove(path: &Path, is_untouched: impl FnOnce(&std::fs::Metadata) -> bool) -> io::Result<()> {
    let Some((parent, name)) = unless_missing(split(path))? else { return Ok(()) };
    if folder::delete(&parent, name, is_untouched)? {
        info!(path = %path.display(), "the copy of a disk is removed");
    }
    Ok(())
}
