//! The files that are made for disks which are copied to this host (decisions 114, 137 and 148).
//! All calls block.
//!
//! **Invariant:** a copy is called `.NAME.rackferry-new` from its first write until its VM belongs to
//! this host, or until it is a complete backup. A file with the name of a disk is deleted only if it
//! has a version that was *sealed* while the file was this agent's alone. A copy that a migration has
//! written to is deleted only if its source has said that it keeps its disk.

mod names;
#[cfg(test)]
mod tests;

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{StatVfsMountFlags, statvfs};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::unfinished;
use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteError, kinds};
use crate::host::storage::folder::{self, Suffix};
use crate::host::storage::real;
use crate::host::storage::version::{ImageMark, Version};
pub use names::{Placeholder, create};

const MADE: Note<Vec<Made>> = Note::json(&kinds::COPIED_DISKS);
const BEGUN: Note<()> = Note::mark(&kinds::COPIES_BEGUN);
/// The status that lets the guest run is written next, and its flush makes this note durable.
const WHOLE: Note<()> = Note::mark(&kinds::COPIES_WHOLE);
/// The sealed versions, one on each line, in the folder of the VM.
const SEALS: &str = "copied-disks.seals";
/// After either of these lines among the seals, no other version is the doing of the VM's QEMU.
const END_SEEN: &str = "ended";
const END_UNSEEN: &str = "ended unseen";

/// A file that was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Made {
    /// The name of its disk.
    pub path: PathBuf,
    inode: u64,
    /// Earlier agents have not noted when the file was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    created: Option<SystemTime>,
    /// The bytes that will be written to the file.
    #[serde(default)]
    pub bytes: u64,
    /// What has the name of a domain's disk while the copy has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placeholder: Option<Placeholder>,
}

impl Made {
    pub fn new(
        path: PathBuf,
        file: &Metadata,
        bytes: u64,
        placeholder: Option<Placeholder>,
    ) -> Self {
        Self { path, inode: file.ino(), created: file.created().ok(), bytes, placeholder }
    }

    pub fn mark(&self) -> ImageMark {
        ImageMark::noted(self.inode, self.created)
    }

    fn is(&self, about: &Metadata) -> bool {
        self.mark().is_same_file(about)
    }

    /// Describes the copy if it has this name.
    fn at(&self, path: &Path) -> io::Result<Option<Metadata>> {
        Ok(unless_missing(fs::symlink_metadata(path))?.filter(|it| self.is(it)))
    }

    /// Describes the copy if it is hidden. After an interrupted rename it also has the name of its
    /// disk, under which anybody may have written it.
    fn hidden(&self) -> io::Result<Option<Metadata>> {
        match self.at(&unfinished(&self.path))? {
            Some(about) if about.nlink() > 1 && self.at(&self.path)?.is_some() => Ok(None),
            about => Ok(about),
        }
    }

    /// Describes the copy under either of its names.
    fn find(&self) -> io::Result<Option<Metadata>> {
        self.at(&unfinished(&self.path))?.map_or_else(|| self.at(&self.path), |it| Ok(Some(it)))
    }
}

/// The bytes that a file system has for disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Tells the file system from others.
    pub device: u64,
    pub free: u64,
    /// The VMs that arrive have still to write so much of their disks.
    pub to_come: u64,
}

impl Room {
    /// Looks at the file system of a path. `arriving` are the copies of all VMs that arrive.
    pub fn at(path: &Path, arriving: &[Copies]) -> io::Result<Self> {
        let device = fs::metadata(path)?.dev();
        if statvfs(path)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        let free = folder::free_bytes(path)?;
        let mut to_come = 0;
        for copies in arriving {
            for made in copies.noted()? {
                // Storage that fails is not that of this path.
                let there = made.find().ok().flatten().filter(|there| there.dev() == device);
                to_come += there.map_or(0, |there| made.bytes.saturating_sub(there.blocks() * 512));
            }
        }
        Ok(Self { device, free, to_come })
    }
}

/// The copies that were made for one VM.
#[derive(Clone, Debug)]
pub struct Copies {
    vm_folder: PathBuf,
}

impl Copies {
    pub fn of(vm_folder: &Path) -> Self {
        Self { vm_folder: vm_folder.to_owned() }
    }

    /// Replaces the record of the files that were made.
    pub fn note(&self, made: Vec<Made>) -> Result<(), NoteError> {
        MADE.at(&self.vm_folder).write(&made)
    }

    pub fn noted(&self) -> io::Result<Vec<Made>> {
        Ok(MADE.at(&self.vm_folder).read()?.unwrap_or_default())
    }

    /// Keeps [`Self::remove_unused`] from the files.
    pub fn forget(&self) -> Result<(), NoteError> {
        MADE.at(&self.vm_folder).remove().map(drop)
    }

    /// The names of the disks for which files were made, for a QEMU that is about to open them.
    /// Without a readable record it finds no copy, and its VM does not arrive.
    pub fn disks(&self) -> Vec<PathBuf> {
        let all =
            self.noted().inspect_err(|error| warn!(%error, "the copies of disks are not known"));
        all.into_iter().flatten().map(|made| made.path).collect()
    }

    /// The names that the files have while they are made.
    pub fn hidden_names(&self) -> io::Result<Vec<PathBuf>> {
        let both = |made: Made| [Suffix::Unfinished, Suffix::Blank].map(|it| it.of(&made.path));
        Ok(self.noted()?.into_iter().flat_map(both).collect())
    }

    /// Whether it is certain that no file was made.
    pub fn are_none(&self) -> bool {
        self.noted().is_ok_and(|all| all.is_empty())
    }

    /// Describes the file that was made for this disk, under either of its names.
    pub fn find(&self, path: &Path) -> io::Result<Option<Metadata>> {
        let real = real(path);
        let is_it = |made: &Made| made.path == path || Some(&made.path) == real.as_ref();
        self.noted()?.into_iter().find(is_it).map_or(Ok(None), |made| made.find())
    }

    /// Notes that nobody else has used a file up to this version. That is durable only once the
    /// result is synced; a lost seal keeps a file from being deleted.
    pub fn seal(&self, about: &Metadata) -> io::Result<File> {
        self.add_line(&Version::of(about).to_string())
    }

    fn add_line(&self, line: &str) -> io::Result<File> {
        let path = self.vm_folder.join(SEALS);
        let mut seals = File::options().append(true).create(true).mode(0o600).open(path)?;
        seals.write_all(format!("{line}\n").as_bytes())?;
        Ok(seals)
    }

    /// Seals the copies that are about to get the names of their disks.
    pub fn seal_unfinished(&self) -> io::Result<()> {
        for made in self.noted()? {
            if let Some(about) = made.hidden()? {
                self.seal(&about)?;
            }
        }
        Ok(())
    }

    /// Seals the hidden copies as their QEMU has left them just now (decision 211). Only the first
    /// witness of that end counts.
    pub fn seal_at_end(&self) -> io::Result<()> {
        let all = self.noted()?;
        if all.is_empty() || self.has_line(END_SEEN) {
            return Ok(());
        }
        // The agent may be removing the copies and the VM's folder already.
        for made in &all {
            match made.hidden()? {
                Some(about) => drop(unless_missing(self.seal(&about))?),
                None if made.at(&made.path)?.is_some() => {}
                None => return Ok(()),
            }
        }
        unless_missing(self.add_line(END_SEEN)).map(drop)
    }

    /// Notes that the QEMU has ended while no agent ran. Only a guard may have sealed its last writes.
    pub fn note_unseen_end(&self) -> io::Result<()> {
        if self.noted()?.is_empty() || self.has_line(END_UNSEEN) {
            return Ok(());
        }
        self.add_line(END_UNSEEN).map(drop)
    }

    /// Whether somebody else may have written a copy since its QEMU's end.
    pub fn may_be_used(&self, about: &Metadata) -> bool {
        (self.has_line(END_SEEN) || self.has_line(END_UNSEEN)) && !self.is_sealed(about)
    }

    /// [`Self::may_be_used`] of a copy that still has its hidden name.
    pub fn may_be_used_hidden(&self, made: &Made) -> io::Result<bool> {
        Ok(made.hidden()?.is_some_and(|about| self.may_be_used(&about)))
    }

    fn is_sealed(&self, about: &Metadata) -> bool {
        self.has_line(&Version::of(about).to_string())
    }

    /// Seals that cannot be read prove nothing.
    fn has_line(&self, line: &str) -> bool {
        let seals = fs::read_to_string(self.vm_folder.join(SEALS));
        seals.is_ok_and(|all| all.lines().any(|it| it == line))
    }
}
