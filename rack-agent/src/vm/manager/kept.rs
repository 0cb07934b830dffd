//! The disks that a pair has left on this host, from which its VM can boot if no newer ones exist
//! (decision 77). Their note is `kept/NAME.json` in the state directory.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rackferry_migrator::replication::redo;
use rustix::fs::{AtFlags, RenameFlags, renameat, renameat_with, statat, unlinkat};
use tokio::time::timeout;

use super::replicas::{IMAGE_LIMIT, ReplicaNote, read_note, unless_missing};
use super::{Inner, VmManager};
use crate::metrics;
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir};
use crate::vm::{MigrationId, VmError};

const FOLDER: &str = "kept";
/// Appended to the names of outdated images. They differ, because a replaced primary may have the
/// only copy of its last writes.
const OF_PRIMARY: &str = ".rackferry-stale";
const OF_BACKUP: &str = ".rackferry-backup";
/// Of a copy that has lost an image. It must not replace one that is whole.
const OF_PART: &str = ".rackferry-partial";

impl VmManager {
    /// The copy that this pair, or a later one, has left.
    pub(crate) fn kept_copy(&self, name: &str, pair: MigrationId) -> Result<ReplicaNote> {
        let note = read_note(&self.inner.kept_path(name)?)?;
        // Earlier agents have not flushed their backups, and have noted no inodes.
        let is_usable = |it: &ReplicaNote| it.session >= pair && it.inodes.len() == it.images.len();
        note.filter(is_usable).context("its agent has no record of a usable copy")
    }

    /// Gives the images of a copy their names back. May be repeated. Not cancel safe.
    pub(crate) async fn bring_back(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        for (path, &inode) in note.images.iter().zip(&note.inodes) {
            let suffix = note.suffix();
            let rename = move |folder: &File, file: &Path| {
                let aside = with_suffix(file, suffix);
                if has_inode(folder, file, inode)? {
                    return Ok(());
                }
                if !has_inode(folder, &aside, inode)? {
                    let why = format!("its copy {} was deleted or replaced", aside.display());
                    return Err(io::Error::other(why));
                }
                Ok(renameat_with(folder, aside, folder, file, RenameFlags::NOREPLACE)?)
            };
            self.inner.in_folder(name, path, rename).await?;
        }
        self.inner.complete_checkpoint(name, note).await
    }

    /// Undoes [`VmManager::bring_back`] for a VM that has not started. Not cancel safe.
    pub(crate) async fn put_aside(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        for (path, &inode) in note.images.iter().zip(&note.inodes) {
            let suffix = note.suffix();
            let rename = move |folder: &File, file: &Path| {
                if has_inode(folder, file, inode)? {
                    let aside = with_suffix(file, suffix);
                    renameat_with(folder, file, folder, aside, RenameFlags::NOREPLACE)?;
                }
                Ok(())
            };
            self.inner.in_folder(name, path, rename).await?;
        }
        Ok(())
    }

    /// The copy has become the VM.
    pub(crate) async fn forget_kept(&self, name: &str) -> Result<()> {
        unless_missing(tokio::fs::remove_file(self.inner.kept_path(name)?).await)?;
        Ok(())
    }
}

impl Inner {
    fn kept_path(&self, name: &str) -> Result<PathBuf, VmError> {
        let note = self.replica_path(name);
        let file = note.as_deref().and_then(Path::file_name);
        let file = file.ok_or_else(|| VmError::Unknown { name: name.to_owned() })?;
        Ok(self.config.state_dir.join(FOLDER).join(file))
    }

    /// Renames the images of a copy whose QEMU is gone, and keeps its note. May be repeated.
    pub(super) async fn keep(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        let is_whole = self.is_whole(name, note).await?;
        if !is_whole {
            self.remove_journal(name, note).await?;
        } else if let Err(error) = self.complete_checkpoint(name, note).await {
            // A restart from this copy tries again.
            metrics::fallback("checkpoint_not_completed", name, format!("{error:#}"));
        }
        for path in &note.images {
            let suffix = if is_whole { note.suffix() } else { OF_PART };
            let rename = move |folder: &File, file: &Path| {
                let renamed = renameat(folder, file, folder, with_suffix(file, suffix));
                unless_missing(renamed.map_err(Into::into)).map(drop)
            };
            self.in_folder(name, path, rename).await?;
        }
        if !is_whole {
            return self.remove_replica_note(name).await;
        }
        let (from, to) = (self.replica_path(name).unwrap_or_default(), self.kept_path(name)?);
        let state = self.config.state_dir.clone();
        let keep = move || {
            let folder = state.join(FOLDER);
            fs::create_dir_all(&folder).map_err(at(&folder))?;
            sync_dir(&state)?;
            fs::rename(&from, &to).map_err(at(&to))?;
            [folder.as_path()].into_iter().chain(from.parent()).try_for_each(sync_dir)
        };
        if let Err(error) = blocking(keep).await {
            // A full disk must not keep the pair from ending.
            metrics::fallback("copy_not_noted", name, rackferry_text::causes(&error));
        }
        self.remove_replica_note(name).await
    }

    /// Whether each image is the file that was noted, under its name or renamed already.
    async fn is_whole(&self, name: &str, note: &ReplicaNote) -> Result<bool, VmError> {
        for (path, &inode) in note.images.iter().zip(&note.inodes) {
            let suffix = note.suffix();
            let find = move |folder: &File, file: &Path| {
                Ok(has_inode(folder, file, inode)?
                    || has_inode(folder, &with_suffix(file, suffix), inode)?)
            };
            if !self.in_folder(name, path, find).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stores the rest of the checkpoint that a backup was storing when it ended.
    async fn complete_checkpoint(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let Some(journal) = note.journal() else { return Ok(()) };
        let socket = self.config.state_dir.join(format!("redo-{}.sock", note.session.0));
        let done = timeout(IMAGE_LIMIT, redo(&journal, &note.disks, &socket)).await;
        ensure!(done.is_ok(), "its last checkpoint is not stored within {IMAGE_LIMIT:?}");
        done?.context("cannot store the rest of its last checkpoint")?;
        Ok(self.remove_journal(name, note).await?)
    }

    pub(super) async fn remove_journal(
        &self,
        name: &str,
        note: &ReplicaNote,
    ) -> Result<(), VmError> {
        let Some((image, journal)) = note.disks.last().zip(note.journal()) else { return Ok(()) };
        let remove = move |folder: &File, _: &Path| {
            let removed =
                unlinkat(folder, journal.file_name().unwrap_or_default(), AtFlags::empty());
            unless_missing(removed.map_err(Into::into)).map(drop)
        };
        self.in_folder(name, &image.path, remove).await
    }
}

impl ReplicaNote {
    fn suffix(&self) -> &'static str {
        if self.is_backup { OF_BACKUP } else { OF_PRIMARY }
    }

    /// Beside the last image. Its name has the session, so that no other copy gets its writes.
    pub(crate) fn journal(&self) -> Option<PathBuf> {
        let suffix = format!(".rackferry-journal-{}", self.session.0);
        Some(with_suffix(&self.disks.last()?.path, &suffix))
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn has_inode(folder: &File, file: &Path, inode: u64) -> io::Result<bool> {
    let about = statat(folder, file, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into);
    Ok(unless_missing(about)?.is_some_and(|about| about.st_ino == inode))
}
