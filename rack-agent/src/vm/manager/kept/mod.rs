//! The disks that a pair has left on this host, from which its VM can boot if no newer ones exist
//! (decision 77). Their note is `kept/NAME.json` in the state directory.

mod boot;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use rackferry_migrator::replication::redo;
use rustix::fs::{AtFlags, unlinkat};
use tokio::time::timeout;

use super::replicas::{IMAGE_LIMIT, ReplicaNote, read_note, read_notes};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::folder;
pub(super) use crate::host::storage::folder::metadata;
use crate::host::storage::lock::{Against, is_busy};
use crate::host::storage::shared::{OF_BACKUP, OF_PRIMARY};
pub(crate) use crate::host::storage::version::ImageMark;
use crate::host::storage::version::changed;
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir};
use crate::vm::{Supervisor, VmError};

pub(super) const FOLDER: &str = "kept";
/// Of a copy that has lost an image. It must not replace one that is whole.
const OF_PART: &str = ".rackferry-partial";
/// A QEMU that loses its agent has closed its images within this.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);

impl Supervisor {
    fn kept_path(&self, name: &str) -> Result<PathBuf, VmError> {
        let note = self.replica_path(name);
        let file = note.as_deref().and_then(Path::file_name);
        let file = file.ok_or_else(|| VmError::Unknown { name: name.to_owned() })?;
        Ok(self.config.state_dir.join(FOLDER).join(file))
    }

    /// Renames the images of a copy whose QEMU is gone, and keeps its note. May be repeated.
    pub(super) async fn keep(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        let mut note = self.with_free_suffix(name, note.clone()).await?;
        let is_used = self.spare_if_used(name, &note).await?;
        let is_whole = !is_used && self.is_whole(name, &note).await?;
        if !is_whole {
            self.remove_journal(name, &note).await?;
        } else if note.seals.is_empty() {
            Box::pin(self.finish(name, &mut note)).await?;
        }
        let note = &note;
        self.leave_shared(name, note).await?;
        for (at, path) in note.images.iter().enumerate().filter(|_| !is_used) {
            let suffix = if is_whole { note.suffix() } else { OF_PART.to_owned() };
            self.keep_image(name, path, note.marks.get(at).copied(), suffix).await?;
        }
        if !is_whole {
            return self.remove_replica_note(name).await;
        }
        let from = self.replica_path(name).unwrap_or_default();
        let to = self.kept_path(name)?;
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
            Fallback::CopyNotNoted.report(name, rackferry_text::causes(&error));
        }
        self.remove_replica_note(name).await
    }

    /// Makes the agent's last writes to a copy, and seals it.
    async fn finish(&self, name: &str, note: &mut ReplicaNote) -> Result<(), VmError> {
        if let Err(error) = self.complete_checkpoint(name, note).await {
            // A restart from this copy tries again.
            Fallback::CheckpointNotCompleted.report(name, format!("{error:#}"));
        }
        // The copy of the VM's other role stays, and needs its seals when it is replaced.
        note.seals = self.older_note(name).map(|older| older.seals).unwrap_or_default();
        self.seal(name, note).await?;
        if let Err(error) = self.write_replica_note(name, note.clone()).await {
            // A full disk must not keep the pair from ending, and the note's time will do.
            Fallback::CopyNotNoted.report(name, rackferry_text::causes(&error));
        }
        Ok(())
    }

    /// A note that cannot be read proves nothing, so its images are spared.
    fn older_note(&self, name: &str) -> Option<ReplicaNote> {
        read_note(&self.kept_path(name).ok()?).ok()?
    }

    /// Spares all images of a copy if somebody else has taken one of them for a disk.
    async fn spare_if_used(&self, name: &str, note: &ReplicaNote) -> Result<bool, VmError> {
        let started = self.started;
        // The journal of an encrypted backup does not show when a checkpoint is being stored.
        let is_encrypted = note.domain.as_ref().is_some_and(|it| it.xml.contains("<encryption"));
        for (at, path) in note.images.iter().enumerate() {
            let (journal, mark) = (note.journal(), note.marks.get(at).copied());
            let look = move |parent: &File, file: &Path| {
                let lock = match folder::lock(parent, file, Against::Writers) {
                    Err(why) if is_busy(&why) => return Ok(Some(why.to_string())),
                    lock => lock?,
                };
                // The backup's own QEMU may have closed such an image at any later time.
                let lock = match lock {
                    Some(lock) if lock.is_written_on_close()? => None,
                    lock => lock,
                };
                let about = lock.map(|lock| lock.metadata()).transpose()?;
                let about = about.filter(|about| mark.is_some_and(|it| it.is_same_file(about)));
                let is_later = about
                    .zip(journal)
                    .map(|(it, journal)| is_after_journal(&it, &journal, started, is_encrypted));
                let why = "it was written after the backup's last checkpoint";
                Ok(is_later.transpose()?.unwrap_or(false).then(|| why.to_owned()))
            };
            if let Some(why) = self.in_folder(name, path, look).await? {
                for image in &note.images {
                    self.spare(name, image, format!("{}: {why}", path.display())).await;
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Renames one image, unless another file has taken its name. Earlier agents have no marks.
    async fn keep_image(
        &self,
        name: &str,
        path: &Path,
        mark: Option<ImageMark>,
        suffix: String,
    ) -> Result<(), VmError> {
        let (older_note, older) = (self.kept_path(name)?, self.older_note(name));
        let whole = with_suffix(path, &suffix);
        let rename = move |parent: &File, file: &Path| {
            let Some(lock) = folder::lock(parent, file, Against::Writers)? else { return Ok(None) };
            let about = lock.metadata()?;
            if mark.is_some_and(|mark| !mark.is_same_file(&about)) {
                return Ok(Some((
                    file.to_owned(),
                    "it has replaced the image of a pair".to_owned(),
                )));
            }
            let kept = with_suffix(file, &suffix);
            let kept_at = unless_missing(fs::metadata(older_note))?.as_ref().map(changed);
            let is_untouched = |about: &Metadata| match older {
                // Older agents have sealed nothing.
                Some(it) if it.seals.is_empty() => kept_at.is_some_and(|at| changed(about) <= at),
                Some(it) => it.seals.get(&whole).is_some_and(|seal| seal.matches(about)),
                None => false,
            };
            let spared = folder::make_way(parent, &kept, is_untouched)?;
            folder::rename(parent, file, &kept).map(|()| spared)
        };
        if let Some((file, why)) = self.in_folder(name, path, rename).await? {
            self.spare(name, &path.with_file_name(file), why).await;
        }
        Ok(())
    }

    /// VMs of different hosts may have disks of the same path, and no copy may replace another VM's.
    async fn with_free_suffix(
        &self,
        name: &str,
        mut note: ReplicaNote,
    ) -> Result<ReplicaNote, VmError> {
        let folder = self.config.state_dir.join(FOLDER);
        let mut is_taken = false;
        for (other, kept) in read_notes(&folder)? {
            let has_path = kept.images.iter().any(|path| note.images.contains(path));
            is_taken |= other != name && has_path && kept.suffix() == note.suffix();
        }
        for path in &note.images {
            let suffix = note.suffix();
            let is_folder = move |folder: &File, file: &Path| {
                Ok(metadata(folder, &with_suffix(file, &suffix))?.is_some_and(|it| it.is_dir()))
            };
            is_taken |= self.in_folder(name, path, is_folder).await?;
        }
        if is_taken && note.kept_for.is_none() {
            note.kept_for = Some(name.to_owned());
            self.write_replica_note(name, note.clone()).await?;
        }
        Ok(note)
    }

    /// Whether each image is the file that was noted, under its name or renamed already.
    async fn is_whole(&self, name: &str, note: &ReplicaNote) -> Result<bool, VmError> {
        for (path, &mark) in note.images.iter().zip(&note.marks) {
            let suffix = note.suffix();
            let find = move |folder: &File, file: &Path| {
                Ok(mark.is_at(folder, file)? || mark.is_at(folder, &with_suffix(file, &suffix))?)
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
        let mut owners = BTreeMap::new();
        for file in &note.shared {
            owners.extend([(file.copy_path(), file.owner()), (file.real.clone(), file.owner())]);
        }
        let done =
            timeout(IMAGE_LIMIT, Box::pin(redo(&journal, &note.disks, &owners, &socket))).await;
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
            unless_missing(removed).map(drop)
        };
        self.in_folder(name, &image.path, remove).await
    }
}

impl ReplicaNote {
    pub(super) fn suffix(&self) -> String {
        let role = if self.is_backup() { OF_BACKUP } else { OF_PRIMARY };
        self.kept_for.as_ref().map_or_else(|| role.to_owned(), |vm| format!("{role}.{vm}"))
    }

    /// Once its shared copies have the names of their images.
    fn in_place(&self) -> Self {
        let mut note = self.clone();
        for disk in note.disks.iter_mut().filter(|_| self.journal().is_some()) {
            if let Some(file) = self.shared.iter().find(|file| file.copy_path() == disk.path) {
                disk.path.clone_from(&file.real);
            }
        }
        note
    }

    pub(super) fn kept_images(&self) -> impl Iterator<Item = PathBuf> {
        self.images.iter().map(|image| with_suffix(image, &self.suffix()))
    }

    /// Beside the last image. Its name has the session, so that no other copy gets its writes. None
    /// if all are shared: no VM boots from copies of those alone.
    pub(crate) fn journal(&self) -> Option<PathBuf> {
        let suffix = format!(".rackferry-journal-{}", self.session.0);
        let last = self.disks.last().filter(|it| !self.is_shared_copy(&it.path))?;
        Some(with_suffix(&last.path, &suffix))
    }

    pub(super) fn is_shared_copy(&self, path: &Path) -> bool {
        self.shared.iter().any(|file| file.copy_path() == path)
    }

    /// A primary's mirrored files.
    pub(crate) fn mirrored(self) -> Vec<PathBuf> {
        let shared = self.shared.into_iter().filter(|file| !file.is_unmirrored);
        self.images.into_iter().chain(shared.map(|file| file.path)).collect()
    }

    pub(crate) fn is_shared(&self, path: &Path) -> bool {
        self.shared.iter().any(|file| file.path == path)
    }
}

/// Whether a backup's image was written after the backup had ended, and before this agent `started`.
/// A backup touches its journal before and after the writes of each checkpoint. Blocks.
fn is_after_journal(
    image: &Metadata,
    journal: &Path,
    started: SystemTime,
    may_be_storing: bool,
) -> io::Result<bool> {
    let Some(journal) = unless_missing(File::open(journal))? else { return Ok(false) };
    let touched = changed(&journal.metadata()?);
    // A journal begins with a hash for as long as its checkpoint is being stored.
    let mut hash = [0; blake3::OUT_LEN];
    let is_storing = journal.read_at(&mut hash, 0)? < hash.len() || hash != [0; blake3::OUT_LEN];
    let ended = touched + if is_storing || may_be_storing { IMAGE_LIMIT } else { CLOSED_WITHIN };
    // The image's ctime says nothing, as libvirt changes its owner. But `cp -p` sets the other time
    // back to before the image was made.
    let modified = image.modified()?;
    let is_restored = image.created().is_ok_and(|created| modified < created);
    Ok(touched < started && (modified > ended || is_restored))
}
