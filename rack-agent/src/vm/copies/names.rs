//! How a copy loses the name of its disk while it is written, and gets it when it is whole. All
//! calls block.
//!
//! libvirt's QEMU opens a disk by its name when it starts, and again when its guest is resumed. In
//! between it writes to its descriptor, whatever the file is called.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, openat, renameat};
use serde::{Deserialize, Serialize};

use super::{Made, hidden, is_sealed, noted, seal, split, unfinished};
use crate::host::storage::layout::Layout;
use crate::host::storage::lock::{Against, Lock};
use crate::host::storage::{blank, folder};
use crate::vm::VmDir;

/// A file without data that has the name of a domain's disk during its copy. It keeps other domains
/// from that name, and keeps the volume in its pool. Nothing of ours writes to it, so any change is
/// somebody else's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Placeholder {
    /// So many zeros, which no guest boots from, and which `virsh migrate` can fill.
    Raw(u64),
    /// The same as a qcow2 image.
    Qcow2(u64),
    /// No image at all. A blank overlay would boot its base, and one without its base would corrupt
    /// an incremental copy.
    Empty,
}

/// The name of a placeholder that is being made.
pub(super) fn blank_name(path: &Path) -> PathBuf {
    hidden(path, ".rackferry-blank")
}

/// Makes the empty file of a copy that is to get this name.
pub fn create(parent: &File, name: &Path) -> io::Result<File> {
    folder::ensure_free(parent, name)?;
    let new = unfinished(name);
    // An agent has ended before it could note this file.
    if folder::metadata(parent, &new)?.is_some_and(|about| about.len() == 0) {
        folder::delete(parent, &new, |about| about.len() == 0)?;
    }
    create_new(parent, &new)
}

fn create_new(parent: &File, name: &Path) -> io::Result<File> {
    folder::ensure_free(parent, name)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Takes their names from the copies that a QEMU has just opened, before anything is written to
/// them.
pub fn hide(dir: &VmDir) -> io::Result<()> {
    noted(dir)?.iter().try_for_each(|made| hide_one(dir, made).map_err(about(made)))
}

fn hide_one(dir: &VmDir, made: &Made) -> io::Result<()> {
    let (parent, name) = split(&made.path)?;
    let copy = made.at(&made.path)?.ok_or_else(replaced)?;
    let blank_name = blank_name(name);
    if let Some(placeholder) = made.placeholder {
        folder::delete(&parent, &blank_name, |_| true)?;
        let file = create_new(&parent, &blank_name)?;
        match placeholder {
            Placeholder::Raw(bytes) => blank::write_raw(&file, bytes)?,
            Placeholder::Qcow2(bytes) => blank::write_qcow2(&file, bytes, &Layout::default())?,
            Placeholder::Empty => {}
        }
        fchown(&file, Some(copy.uid()), Some(copy.gid()))?;
        file.sync_all()?;
        seal(dir, &file.metadata()?)?.sync_all()?;
    }
    folder::rename(&parent, name, &unfinished(name))?;
    rackferry_hold::hold!(blocking CopyHidden);
    if made.placeholder.is_some() {
        folder::rename(&parent, &blank_name, name)?;
    }
    parent.sync_all()
}

/// Gives whole copies the names of their disks, durably. May be repeated.
pub fn give_names(dir: &VmDir) -> io::Result<()> {
    noted(dir)?.iter().try_for_each(|made| give_name(dir, made).map_err(about(made)))
}

fn give_name(dir: &VmDir, made: &Made) -> io::Result<()> {
    if made.at(&made.path)?.is_some() {
        return Ok(());
    }
    let (parent, name) = split(&made.path)?;
    seal(dir, &made.at(&unfinished(&made.path))?.ok_or_else(replaced)?)?;
    rackferry_hold::hold!(blocking NamingDue);
    if made.placeholder.is_none() {
        folder::rename(&parent, &unfinished(name), name)?;
        return parent.sync_all();
    }
    let placeholder = folder::open(&parent, name)?.ok_or_else(replaced)?;
    let lock = Lock::among_qemus(placeholder, Against::Everybody)?;
    if !is_sealed(dir, &lock.metadata()?) {
        return Err(replaced());
    }
    renameat(&parent, unfinished(name), &parent, name)?;
    parent.sync_all()
}

fn replaced() -> io::Error {
    io::Error::other("it was deleted, replaced or written by others during its copy")
}

fn about(made: &Made) -> impl Fn(io::Error) -> io::Error {
    |error| io::Error::new(error.kind(), format!("{}: {error}", made.path.display()))
}
