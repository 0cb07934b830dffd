//! The disks that a pair has left on this host, from which its VM can boot if no newer ones exist
//! (decision 77). Their note is `kept/NAME.json` in the state directory.

mod boot;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rackferry_migrator::replication::redo;
use tokio::time::timeout;

use super::replicas::ReplicaNote;
use crate::disks::IMAGE_LIMIT;
use crate::disks::kept::{Journal, KeptImage, Seal};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::folder::{Suffix, metadata};
use crate::host::storage::version::changed;
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::at;
use crate::vm::{Supervisor, VmError};

pub(super) const KEPT: Note<ReplicaNote> = Note::json(&kinds::KEPT_COPY);

impl Supervisor {
    fn kept_file(&self, name: &str) -> NoteFile<ReplicaNote> {
        KEPT.of(&self.config.state_dir, name)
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
        for mut image in note.each_image().into_iter().filter(|_| !is_used) {
            if !is_whole {
                // A part of a copy must not replace one that is whole.
                image.suffix = Suffix::Partial.to_string();
            }
            let older = self.older_seal(name, &image)?;
            image.keep(&self.disks, name, older).await?;
        }
        if !is_whole {
            return self.remove_replica_note(name).await;
        }
        let (from, to) = (self.replica_file(name), self.kept_file(name));
        if let Err(error) = blocking(move || Ok(from.rename_to(&to)?)).await {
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
        self.kept_file(name).read().ok()?
    }

    /// The seal of the kept image that this one is to replace.
    fn older_seal(&self, name: &str, image: &KeptImage) -> Result<Seal, VmError> {
        match self.older_note(name) {
            Some(older) if older.seals.is_empty() => self.time_of_note(name),
            older => Ok(older.and_then(|it| it.seal_of(image)).unwrap_or(Seal::Missing)),
        }
    }

    /// What stands in for the seals that older agents have not made.
    fn time_of_note(&self, name: &str) -> Result<Seal, VmError> {
        let file = self.kept_file(name);
        let about = unless_missing(fs::metadata(file.path())).map_err(at(file.path()))?;
        Ok(about.map_or(Seal::Missing, |about| Seal::NotedAt(changed(&about))))
    }

    /// Spares all images of a copy if somebody else has taken one of them for a disk.
    async fn spare_if_used(&self, name: &str, note: &ReplicaNote) -> Result<bool, VmError> {
        let is_encrypted = note.domain.as_ref().is_some_and(|it| it.xml.contains("<encryption"));
        let journal = note.journal().map(|path| Journal { path, is_encrypted });
        for (path, image) in note.images.iter().zip(note.each_image()) {
            if let Some(why) = image.foreign_use(&self.disks, name, journal.clone()).await? {
                for image in &note.images {
                    self.disks.spare(name, image, format!("{}: {why}", path.display())).await;
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// VMs of different hosts may have disks of the same path, and no copy may replace another VM's.
    async fn with_free_suffix(
        &self,
        name: &str,
        mut note: ReplicaNote,
    ) -> Result<ReplicaNote, VmError> {
        let mut is_taken = false;
        for (other, kept) in KEPT.read_all(&self.config.state_dir)? {
            let has_path = kept.images.iter().any(|path| note.images.contains(path));
            is_taken |= other != name && has_path && kept.suffix() == note.suffix();
        }
        for path in &note.images {
            let suffix = note.suffix();
            let is_folder = move |folder: &File, file: &Path| {
                Ok(metadata(folder, &with_suffix(file, &suffix))?.is_some_and(|it| it.is_dir()))
            };
            is_taken |= self.disks.in_folder(name, path, is_folder).await?;
        }
        if is_taken && note.kept_for.is_none() {
            note.kept_for = Some(name.to_owned());
            self.write_replica_note(name, note.clone()).await?;
        }
        Ok(note)
    }

    /// Whether each image is the file that was noted, under its name or renamed already.
    async fn is_whole(&self, name: &str, note: &ReplicaNote) -> Result<bool, VmError> {
        for image in note.each_image().into_iter().take(note.marks.len()) {
            if image.version(&self.disks, name).await?.is_none() {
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
        Ok(self.disks.remove_journal(name, &image.path, journal).await?)
    }
}

impl ReplicaNote {
    pub(super) fn suffix(&self) -> String {
        let role = if self.is_backup() { Suffix::Backup } else { Suffix::Stale };
        self.kept_for.as_ref().map_or_else(|| role.to_string(), |vm| format!("{role}.{vm}"))
    }

    fn each_image(&self) -> Vec<KeptImage> {
        let image = |(at, path): (usize, &PathBuf)| KeptImage {
            path: path.clone(),
            suffix: self.suffix(),
            mark: self.marks.get(at).copied(),
        };
        self.images.iter().enumerate().map(image).collect()
    }

    fn seal_of(&self, image: &KeptImage) -> Option<Seal> {
        self.seals.get(&with_suffix(&image.path, &image.suffix)).copied().map(Seal::Version)
    }

    /// The note as it is once its shared copies have the names of their images.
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

    /// The journal lies beside the last image. Its name has the session, so that no other copy gets
    /// its writes. None if all are shared: no VM boots from copies of those alone.
    pub(crate) fn journal(&self) -> Option<PathBuf> {
        let last = self.disks.last().filter(|it| !self.is_shared_copy(&it.path))?;
        Some(Suffix::Journal.numbered(&last.path, self.session.0))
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
