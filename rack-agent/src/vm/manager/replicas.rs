//! Primaries and backups of protected VMs: their notes, `replicas/NAME.json` in the state
//! directory, their images, and how they end.
//!
//! **Invariant:** no existing image is overwritten, no image that held a whole disk is deleted
//! unless a newer one replaces it, and no outdated image stays where a spec would boot it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rackferry_agent_core::{Step, Writing};
use rustix::fs::{AtFlags, Mode, OFlags, fsync, openat, renameat, unlinkat};
use serde::{Deserialize, Serialize};

use super::{Inner, VmManager};
use crate::host::storage::blank;
use crate::spec::{Disk, DiskFormat};
use crate::vm::driver::libvirt::images;
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir, write_durably};
use crate::vm::{MigrationId, VmError, VmState};

const FOLDER: &str = "replicas";
const NOTE: &str = ".json";
/// Appended to the names of outdated images. They differ, because a replaced primary may have the
/// only copy of its last writes.
const OF_PRIMARY: &str = ".rackferry-stale";
const OF_BACKUP: &str = ".rackferry-backup";
/// Freeing a large image takes a while.
const IMAGE_LIMIT: Duration = Duration::from_secs(60);

/// What the next agent needs to know. Without it, the VM of this name is in no pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaNote {
    pub session: MigrationId,
    pub is_backup: bool,
    /// This copy's writable disks.
    pub images: Vec<PathBuf>,
    /// The images have held whole disks.
    pub is_complete: bool,
    /// If the VM is paused, the agent has paused it.
    pub is_pausing: bool,
    /// It must stay paused until the log decides.
    pub is_handed_over: bool,
    /// An operator has ended it, which is no reason for a failover.
    pub is_destroyed: bool,
}

impl VmManager {
    /// The notes that an earlier agent has left.
    pub(crate) fn replica_notes(&self) -> Result<Vec<(String, ReplicaNote)>, VmError> {
        let (folder, mut notes) = (self.inner.replicas(), Vec::new());
        for entry in
            unless_missing(fs::read_dir(&folder)).map_err(at(&folder))?.into_iter().flatten()
        {
            let file = entry.map_err(at(&folder))?.file_name();
            if let Some(name) = file.to_str().and_then(|file| file.strip_suffix(NOTE)) {
                notes.extend(self.replica_note(name)?.map(|note| (name.to_owned(), note)));
            }
        }
        Ok(notes)
    }

    pub(crate) fn replica_note(&self, name: &str) -> Result<Option<ReplicaNote>, VmError> {
        self.inner.replica_note(name)
    }

    pub(crate) fn is_paired(&self, name: &str) -> bool {
        self.inner.is_paired(name)
    }

    /// Changes a note durably. Cancel safe: once polled it is carried out, before later calls.
    pub(crate) async fn change_replica_note(
        &self,
        name: &str,
        change: impl FnOnce(&mut Option<ReplicaNote>),
    ) -> Result<(), VmError> {
        let busy = self.inner.busy(name).await;
        let old = self.replica_note(name)?;
        let (name, mut new) = (name.to_owned(), old.clone());
        change(&mut new);
        self.detached(async move |inner| {
            let saved = match new {
                _ if new == old => Ok(()),
                Some(note) => inner.write_replica_note(&name, note).await,
                None => inner.remove_replica_note(&name).await,
            };
            inner.forget_unused(&name, busy);
            // A dead domain is let go when its pair has ended.
            inner.changed();
            saved
        })
        .await
    }

    /// Creates an empty image for a backup. Not cancel safe.
    pub(crate) async fn create_image(
        &self,
        name: &str,
        disk: &Disk,
        bytes: u64,
    ) -> Result<(), VmError> {
        let is_qcow2 = disk.format() == DiskFormat::Qcow2;
        let create = move |folder: &fs::File, file: &Path| {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let image = fs::File::from(openat(folder, file, flags, Mode::RUSR | Mode::WUSR)?);
            let made =
                if is_qcow2 { blank::write_qcow2(&image, bytes) } else { image.set_len(bytes) };
            if made.is_err() {
                unlinkat(folder, file, AtFlags::empty())?;
            }
            made
        };
        self.inner.in_folder(name, &disk.path, create).await?;
        let add = |note: &mut Option<ReplicaNote>| {
            note.iter_mut().for_each(|note| note.images.push(disk.path.clone()))
        };
        self.change_replica_note(name, add).await
    }

    /// Ends the copy of a pair that the log has decided against. May be repeated. Not cancel safe.
    pub(crate) async fn remove_replica(
        &self,
        name: &str,
        session: MigrationId,
    ) -> Result<(), VmError> {
        let inner = &self.inner;
        let taken = inner.take(name).await?;
        let Some(note) = inner.replica_note(name)?.filter(|note| note.session == session) else {
            return Ok(());
        };
        if note.is_backup && inner.standing(name).is_some_and(|it| !it.is_backup()) {
            // It has become the VM.
            return inner.remove_replica_note(name).await;
        }
        inner.set_elsewhere(name, true).await;
        if note.is_complete {
            let dir = inner.state.vm(name);
            images::keep(&dir).map_err(at(dir.path()))?;
        }
        match &taken {
            Some((_, taken)) => inner.step_of(taken, Step::Kill).await?,
            None => inner.withdraw_definition(name).await?,
        }
        for path in &note.images {
            let set_aside = move |folder: &fs::File, file: &Path| {
                let mut stale = file.as_os_str().to_owned();
                stale.push(if note.is_backup { OF_BACKUP } else { OF_PRIMARY });
                let done = match note.is_complete {
                    true => renameat(folder, file, folder, stale),
                    false => unlinkat(folder, file, AtFlags::empty()),
                };
                unless_missing(done.map_err(Into::into)).map(drop)
            };
            inner.in_folder(name, path, set_aside).await?;
        }
        inner.remove_replica_note(name).await
    }

    /// Makes a loaded backup the VM, also if it has died since. May be repeated. Not cancel safe.
    pub(crate) async fn run_backup(&self, name: &str, generation: u64) -> Result<(), VmError> {
        let inner = &self.inner;
        if let Some((_busy, taken)) = inner.take(name).await?
            && let Some(vm) = self.summary(name).await.filter(|vm| vm.standing.is_backup())
        {
            if vm.run_state != VmState::Dead {
                inner.step_of(&taken, Step::Cont).await?;
                inner.step_of(&taken, Step::Announce).await?;
            }
            inner.step_of(&taken, Step::Write(Writing::Owned(generation))).await?;
        }
        inner.set_elsewhere(name, false).await;
        inner.remove_replica_note(name).await?;
        self.restore_definitions().await;
        Ok(())
    }
}

impl Inner {
    fn replicas(&self) -> PathBuf {
        self.config.state_dir.join(FOLDER)
    }

    /// None for names that would lead out of the folder.
    fn replica_path(&self, name: &str) -> Option<PathBuf> {
        (!name.contains('/')).then(|| self.replicas().join(format!("{name}{NOTE}")))
    }

    pub(super) fn replica_note(&self, name: &str) -> Result<Option<ReplicaNote>, VmError> {
        let Some(path) = self.replica_path(name) else { return Ok(None) };
        let note = fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?));
        unless_missing(note).map_err(at(&path))
    }

    /// The VM is a primary or a backup, or may be.
    pub(super) fn is_paired(&self, name: &str) -> bool {
        self.replica_path(name).is_some_and(|note| note.try_exists().unwrap_or(true))
    }

    pub(super) async fn write_replica_note(
        &self,
        name: &str,
        note: ReplicaNote,
    ) -> Result<(), VmError> {
        let (state, folder, name) =
            (self.config.state_dir.clone(), self.replicas(), format!("{name}{NOTE}"));
        blocking(move || {
            fs::create_dir_all(&folder).map_err(at(&folder))?;
            let text = serde_json::to_vec(&note).map_err(|error| at(&folder)(error.into()))?;
            write_durably(&folder, &name, &text)?;
            sync_dir(&state)
        })
        .await
    }

    pub(super) async fn remove_replica_note(&self, name: &str) -> Result<(), VmError> {
        let (Some(path), folder) = (self.replica_path(name), self.replicas()) else {
            return Ok(());
        };
        let remove = move || {
            let removed = unless_missing(fs::remove_file(&path)).map_err(at(&path))?;
            removed.map_or(Ok(()), |()| sync_dir(&folder))
        };
        blocking(remove).await
    }

    /// Changes the folder of an image durably, as far as the policy allows.
    async fn in_folder(
        &self,
        name: &str,
        path: &Path,
        change: impl FnOnce(&fs::File, &Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), VmError> {
        let policy = self.config.policy.clone();
        let work = move |path: &Path| {
            let (folder, file) = policy.open_folder(path)?;
            change(&folder, file.as_ref())?;
            Ok(fsync(openat(&folder, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)?)
        };
        let failed =
            |source| VmError::Open { name: name.to_owned(), path: path.to_owned(), source };
        self.storage.ask_within(IMAGE_LIMIT, path, work).await.map_err(failed)
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
