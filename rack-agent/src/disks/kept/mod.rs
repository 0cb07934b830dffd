//! The disks that a pair has left on this host, from which its VM can boot if no newer ones exist
//! (decision 77). Their note is `kept/NAME.json` in the state directory.
//!
//! The images of a copy fit only each other, so all have one [`Fate`]. This module gathers the facts
//! for it, and [`image`] has the core's rule carry it out for each.

mod boot;
pub mod image;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rackferry_agent_core::protection::kept::Fate;
use rackferry_migrator::replication::redo;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::replica::ReplicaNote;
use super::{DiskError, Disks, IMAGE_LIMIT};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::note::{Note, NoteError, NoteFile, kinds};
use crate::host::storage::folder::{self, Suffix, metadata};
use crate::host::storage::shared::SharedFile;
use crate::host::storage::version::{Version, changed};
use crate::metrics::Fallback;
use image::{Journal, KeptImage, Seal, has_checkpoint};

pub(crate) const KEPT: Note<ReplicaNote> = Note::json(&kinds::KEPT_COPY);

/// A copy that the agent writes no more, and whose images still have to be renamed.
pub(crate) struct Closed {
    note: ReplicaNote,
    fate: Fate,
}

impl Disks {
    pub(crate) fn kept_file(&self, name: &str) -> NoteFile<ReplicaNote> {
        KEPT.of(&self.state_dir, name)
    }

    /// Examines a complete copy whose QEMU is gone, and makes the last writes to it. These may go to
    /// its copies of shared disks, which must still have their names. May be repeated.
    pub(crate) async fn close_copy(
        &self,
        name: &str,
        note: ReplicaNote,
    ) -> Result<Closed, DiskError> {
        let mut note = self.with_free_suffix(name, note).await?;
        let is_used = self.spare_if_used(name, &note).await?;
        let fate = Fate::of(is_used, self.is_whole(name, &note).await?);
        if fate != Fate::Kept {
            self.give_up_journal(name, &note).await;
        } else if note.seals.is_empty() {
            Box::pin(self.finish(name, &mut note)).await?;
        }
        Ok(Closed { note, fate })
    }

    /// Renames the images of a copy, and keeps its note if a VM can boot from it.
    pub(crate) async fn keep(&self, name: &str, closed: Closed) -> Result<(), DiskError> {
        let Closed { note, fate } = closed;
        if fate == Fate::Spared {
            return Ok(());
        }
        for mut image in note.each_image() {
            if fate == Fate::Partial {
                image.suffix = Suffix::Partial.to_string();
            }
            let older = self.older_seal(name, &image)?;
            image.keep(self, name, older).await?;
        }
        if fate == Fate::Kept {
            let (from, to) = (self.replica_file(name), self.kept_file(name));
            let renamed =
                spawn_blocking(move || from.rename_to(&to).map_err(io::Error::from)).await;
            if let Err(error) = renamed.map_err(io::Error::from).flatten() {
                // A full disk must not keep the pair from ending.
                Fallback::CopyNotNoted.report(name, error);
            }
        }
        Ok(())
    }

    /// Deletes the files of a backup that was never complete, and whose QEMU is gone. May be repeated.
    pub(crate) async fn discard(&self, name: &str, note: &ReplicaNote) -> Result<(), DiskError> {
        self.remove_journal(name, note).await?;
        self.remove_device_images(name).await?;
        for path in &note.images {
            // The copy itself has gone with the VM, unless it was never opened.
            let blanks = note.blanks.clone();
            let remove = move |parent: &File, file: &Path| {
                Ok(folder::delete(parent, file, |about| blanks.contains(&Version::of(about))))
            };
            if let Err(why) = self.in_folder(name, path, remove).await? {
                self.spare(name, path, why).await;
            }
        }
        Ok(())
    }

    /// Deletes the copies of devices among the images of a backup that has become the VM, or was never
    /// complete.
    pub(crate) async fn remove_device_images(&self, name: &str) -> Result<(), DiskError> {
        let note = self.replica_file(name).read()?;
        let Some(note) = note.filter(|note| note.rollback.is_none()) else {
            return Ok(());
        };
        for device in &note.devices {
            let Some(copy) = &device.copy else { continue };
            // Older agents mark only a complete copy.
            let mut marks = note.images.iter().zip(&note.marks);
            let mark = marks.find(|(path, _)| *path == copy).map(|(_, mark)| *mark).or(device.mark);
            let remove = move |parent: &File, file: &Path| {
                Ok(folder::delete(parent, file, |about| mark.is_some_and(|it| it.matches(about))))
            };
            if let Err(why) = self.in_folder(name, copy, remove).await? {
                self.spare(name, copy, why).await;
            }
        }
        Ok(())
    }

    /// Makes the agent's last writes to a copy, and seals it.
    async fn finish(&self, name: &str, note: &mut ReplicaNote) -> Result<(), DiskError> {
        if let Err(error) = self.complete_checkpoint(name, note).await {
            // A restart from this copy tries again.
            Fallback::CheckpointNotCompleted.report(name, format!("{error:#}"));
        }
        // The copy of the VM's other role stays, and needs its seals when it is replaced.
        note.seals = self.older_note(name).map(|older| older.seals).unwrap_or_default();
        self.seal(name, note).await?;
        if let Err(error) = self.replica_file(name).save(note).await {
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
    fn older_seal(&self, name: &str, image: &KeptImage) -> Result<Seal, DiskError> {
        match self.older_note(name) {
            Some(older) if older.seals.is_empty() => self.time_of_note(name),
            older => Ok(older.and_then(|it| it.seal_of(image)).unwrap_or(Seal::Missing)),
        }
    }

    /// What stands in for the seals that older agents have not made.
    fn time_of_note(&self, name: &str) -> Result<Seal, DiskError> {
        let file = self.kept_file(name);
        let about = unless_missing(fs::metadata(file.path()))
            .map_err(|source| NoteError { path: file.path().to_owned(), source })?;
        Ok(about.map_or(Seal::Missing, |about| Seal::NotedAt(changed(&about))))
    }

    /// Spares all images of a copy if somebody else has taken one of them for a disk.
    async fn spare_if_used(&self, name: &str, note: &ReplicaNote) -> Result<bool, DiskError> {
        let is_encrypted = note.domain.as_ref().is_some_and(|it| it.xml.contains("<encryption"));
        let journal = note.journal().map(|path| Journal { path, is_encrypted });
        for (path, image) in note.images.iter().zip(note.each_image()) {
            if let Some(why) = image.foreign_use(self, name, journal.clone()).await? {
                for image in &note.images {
                    self.spare(name, image, format!("{}: {why}", path.display())).await;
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
    ) -> Result<ReplicaNote, DiskError> {
        let mut is_taken = false;
        for (other, kept) in KEPT.read_all(&self.state_dir)? {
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
            self.replica_file(name).save(&note).await?;
        }
        Ok(note)
    }

    /// Whether each image is the file that was noted, under its name or renamed already.
    async fn is_whole(&self, name: &str, note: &ReplicaNote) -> Result<bool, DiskError> {
        for image in note.each_image().into_iter().take(note.marks.len()) {
            if image.version(self, name).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stores the rest of the checkpoint that a backup was storing when it ended.
    async fn complete_checkpoint(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let Some(journal) = note.journal() else { return Ok(()) };
        let socket = self.state_dir.join(format!("redo-{}.sock", note.session.0));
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

    /// Deletes a journal that no agent will replay, unless it has a checkpoint. Such a one stays, as
    /// nothing else shows that its images are torn. A failure must not keep a VM from starting.
    pub(crate) async fn give_up_journal(&self, name: &str, note: &ReplicaNote) {
        let Some((image, journal)) = note.disks.last().zip(note.journal()) else { return };
        let file = PathBuf::from(journal.file_name().unwrap_or_default());
        let remove = move |parent: &File, _: &Path| {
            let Some(open) = folder::open(parent, &file)? else { return Ok(true) };
            let version = Version::of(&open.metadata()?);
            Ok(!has_checkpoint(&open)? && folder::delete(parent, &file, |it| version.matches(it))?)
        };
        match self.in_folder(name, &image.path, remove).await {
            Ok(true) => {}
            Ok(false) => {
                let why = "it has a checkpoint that the backup's images may have only in part";
                self.spare(name, &journal, why).await;
            }
            Err(error) => Fallback::JournalStays.report(name, rackferry_text::causes(&error)),
        }
    }

    /// Deletes the journal of a backup whose images have all its writes, or are no copy that it could
    /// complete. It needs no version: it is no image that anybody could boot, and only its pair writes it.
    pub(crate) async fn remove_journal(
        &self,
        name: &str,
        note: &ReplicaNote,
    ) -> Result<(), DiskError> {
        let Some((image, journal)) = note.disks.last().zip(note.journal()) else { return Ok(()) };
        let remove = move |parent: &File, _: &Path| {
            folder::unlink(parent, journal.file_name().unwrap_or_default().as_ref())
        };
        self.in_folder(name, &image.path, remove).await
    }
}

impl ReplicaNote {
    fn suffix(&self) -> String {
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
    pub(crate) fn in_place(&self) -> Self {
        let mut note = self.clone();
        for disk in note.disks.iter_mut().filter(|_| self.journal().is_some()) {
            if let Some(file) = self.shared.iter().find(|file| file.copy_path() == disk.path) {
                disk.path.clone_from(&file.real);
            }
        }
        note
    }

    /// Only the copies of devices among its images.
    fn device_images(&self) -> Self {
        let is_copy = |path: &PathBuf| self.devices.iter().any(|it| it.copy.as_ref() == Some(path));
        let all = self.images.iter().cloned().zip(self.marks.iter().copied());
        let (images, marks) = all.filter(|(path, _)| is_copy(path)).unzip();
        Self { images, marks, ..self.clone() }
    }

    /// All files with a suffix that this note explains.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let copies = self.devices.iter().filter_map(|device| device.copy.as_deref());
        let mut all = Vec::from_iter(copies.map(|copy| self.receipt(copy)));
        all.extend(self.images.iter().chain(self.seals.keys()).cloned());
        all.extend(self.kept_images().chain(self.journal()));
        all.extend(self.shared.iter().map(SharedFile::copy_path));
        all
    }

    /// By this file an operator says that a device has got the contents of its kept copy.
    fn receipt(&self, copy: &Path) -> PathBuf {
        with_suffix(copy, &format!(".written-{}", self.session.0))
    }

    pub(crate) fn kept_images(&self) -> impl Iterator<Item = PathBuf> {
        self.images.iter().map(|image| with_suffix(image, &self.suffix()))
    }
}
