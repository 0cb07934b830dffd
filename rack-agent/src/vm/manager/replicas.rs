//! Primaries and backups of protected VMs: their notes, `replicas/NAME.json` in the state
//! directory, their images, and how they end.
//!
//! **Invariant:** no existing image is overwritten, no image that held a whole disk is deleted
//! unless a newer one replaces it, and no outdated image stays where a spec would boot it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rackferry_agent_core::protection::note::{Pauser, Role, Stage};
use rackferry_agent_core::protection::rollback::RollbackStage;
use rackferry_agent_core::{Step, Writing};
use rackferry_migrator::replication::{Files, Image};
use rackferry_model::protection::ReplicaOrigin;
use rustix::fs::{Mode, OFlags, openat};
use serde::{Deserialize, Serialize};

use super::SharedDevice;
use super::shared::failed;
use crate::disks::IMAGE_LIMIT;
use crate::disks::arriving::Made;
use crate::disks::moving::NewImage;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::folder;
use crate::host::storage::shared::SharedFile;
use crate::host::storage::users::permitted;
use crate::host::storage::version::{ImageMark, Version};
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::at;
use crate::vm::{MigrationId, Supervisor, VmError, VmManager, VmState};

pub(super) const REPLICA: Note<ReplicaNote> = Note::json(&kinds::REPLICA);

/// What the next agent needs to know. Without it, the VM of this name is in no pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaNote {
    pub session: MigrationId,
    #[serde(flatten)]
    pub role: Role,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<ReplicaOrigin>,
    /// This copy's writable disks that are local files.
    pub images: Vec<PathBuf>,
    /// Apart from `images`, which older agents rename and delete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared: Vec<SharedFile>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<SharedDevice>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackStage>,
    #[serde(flatten)]
    pub stage: Stage,
    /// The marks of `images`, once they are complete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marks: Vec<ImageMark>,
    /// The versions of `images` while they were blank, unless the VM is a domain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blanks: Vec<Version>,
    /// The versions of the VM's kept images on this host, by their kept names, after the agent's last
    /// write to them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub seals: BTreeMap<PathBuf, Version>,
    /// The VM's name, if the names of its kept images need it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_for: Option<String>,
    /// A backup's images, as its journal numbers them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Image>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<NotedDomain>,
}

impl ReplicaNote {
    pub(crate) fn is_backup(&self) -> bool {
        self.role == Role::Backup
    }

    /// Whether the VM must stay paused until the log decides.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.role == Role::Primary(Pauser::HandOver)
    }
}

/// What a domain needs to boot from the images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NotedDomain {
    pub xml: String,
    pub autostart: bool,
    pub transient: bool,
}

impl VmManager {
    /// The notes that an earlier agent has left.
    pub(crate) fn replica_notes(&self) -> Result<Vec<(String, ReplicaNote)>, VmError> {
        Ok(REPLICA.read_all(&self.supervisor.config.state_dir)?)
    }

    pub(crate) fn replica_note(&self, name: &str) -> Result<Option<ReplicaNote>, VmError> {
        self.supervisor.replica_note(name)
    }

    pub(crate) fn is_paired(&self, name: &str) -> bool {
        self.supervisor.is_paired(name)
    }

    /// Changes a note durably. Cancel safe: once polled it is carried out, before later calls.
    pub(crate) async fn change_replica_note(
        &self,
        name: &str,
        change: impl FnOnce(&mut Option<ReplicaNote>),
    ) -> Result<(), VmError> {
        let busy = self.supervisor.table.busy(name).await;
        let old = self.replica_note(name)?;
        let name = name.to_owned();
        let mut new = old.clone();
        change(&mut new);
        self.detached(async move |supervisor| {
            let saved = match new {
                _ if new == old => Ok(()),
                Some(note) => supervisor.write_replica_note(&name, note).await,
                None => supervisor.remove_replica_note(&name).await,
            };
            supervisor.table.forget_unused(&name, busy);
            // A dead domain is let go when its pair has ended.
            supervisor.table.changed();
            saved
        })
        .await
    }

    /// Creates an empty image for a backup. Not cancel safe.
    pub(crate) async fn create_image(&self, name: &str, new: NewImage) -> Result<(), VmError> {
        let path = new.path.clone();
        let create = move |parent: &fs::File, file: &Path| {
            let image = folder::create(parent, file)?;
            let made = new.format(&image);
            let about = image.metadata()?;
            if made.is_err() {
                folder::delete(parent, file, |now| Version::of(&about).matches(now))?;
            }
            made.map(|()| about)
        };
        let about = self.supervisor.disks.in_folder(name, &path, create).await?;
        let add = |note: &mut Option<ReplicaNote>| {
            if let Some(note) = note {
                note.images.push(path);
                note.blanks.push(Version::of(&about));
            }
        };
        self.change_replica_note(name, add).await
    }

    /// Notes which disks the images of a backup are, opens them, and creates its journal. None if
    /// it has no disks. Not cancel safe.
    pub(crate) async fn open_images(
        &self,
        name: &str,
        mut disks: Vec<Image>,
        is_encrypted: bool,
    ) -> Result<Option<Files>, VmError> {
        let noted = |note: &mut Option<ReplicaNote>| {
            if let Some(note) = note {
                disks.sort_by_key(|image| !note.is_shared_copy(&image.path));
                note.disks.clone_from(&disks);
            }
        };
        self.change_replica_note(name, noted).await?;
        let Some((note, last)) = self.replica_note(name)?.zip(disks.last()) else {
            return Ok(None);
        };
        let mut journal = None;
        if let Some(path) = note.journal() {
            let create = move |folder: &fs::File, _: &Path| {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
                open(folder, path.file_name().unwrap_or_default().as_ref(), flags)
            };
            journal = Some(self.supervisor.disks.in_folder(name, &last.path, create).await?);
        } else {
            // They are of no use without local disks, and their room may be needed.
            self.supervisor.remove_older_copies(name, &note).await;
        }
        let mut images = Vec::new();
        for image in disks {
            let file = self.open_image(name, &image.path).await?;
            images.push((image, file));
        }
        self.hide_images(name, &note).await?;
        Ok(Some(Files { images, journal, is_encrypted }))
    }

    /// Takes their names from the local images of a backup, until they hold whole disks.
    async fn hide_images(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        let copies = self.supervisor.state.vm(name).copies();
        // Those of a domain were noted when they were made.
        let unnoted = note.domain.is_none().then(|| note.images.clone());
        let hide = move || {
            if let Some(images) = unnoted {
                let made =
                    |path: PathBuf| fs::metadata(&path).map(|it| Made::new(path, &it, 0, None));
                copies.note(images.into_iter().map(made).collect::<io::Result<_>>()?)?;
            }
            copies.hide()
        };
        self.on_images(name, note, hide).await
    }

    async fn on_images(
        &self,
        name: &str,
        note: &ReplicaNote,
        work: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> Result<(), VmError> {
        let Some(first) = note.images.first() else { return Ok(()) };
        self.storage().ask_within(IMAGE_LIMIT, first, |_| work()).await.map_err(failed(name, first))
    }

    pub(crate) async fn open_image(&self, name: &str, path: &Path) -> Result<fs::File, VmError> {
        let policy = self.supervisor.config.policy.clone();
        let open =
            move |path: &Path| permitted(|| policy.open(path, OFlags::RDONLY, Mode::empty()));
        self.storage().ask_within(IMAGE_LIMIT, path, open).await.map_err(failed(name, path))
    }

    /// From now on the images of a copy hold whole disks, and are never deleted. Cancel safe.
    pub(crate) async fn note_complete(&self, name: &str) -> Result<(), VmError> {
        let mut marks = Vec::new();
        for path in self.replica_note(name)?.into_iter().flat_map(|note| note.images) {
            let copies = self.supervisor.state.vm(name).copies();
            let copy = self.storage().ask_within(IMAGE_LIMIT, &path, move |it| copies.find(it));
            let about = match copy.await.map_err(failed(name, &path))? {
                Some(about) => about,
                None => self.open_image(name, &path).await?.metadata().map_err(at(&path))?,
            };
            marks.push(ImageMark::of(&about));
        }
        let complete = |note: &mut Option<ReplicaNote>| {
            if let Some(note) = note {
                note.stage.set_complete(true);
                note.marks = marks;
            }
        };
        // The note comes first: only by that does the next agent take the names away again.
        self.change_replica_note(name, complete).await?;
        let Some(note) = self.replica_note(name)? else { return Ok(()) };
        self.name_images(name, &note).await?;
        if note.is_backup() {
            self.supervisor.remove_older_copies(name, &note).await;
        }
        Ok(())
    }

    /// Gives the images of a complete copy the names of their disks. May be repeated.
    async fn name_images(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        let copies = self.supervisor.state.vm(name).copies();
        if note.is_backup() && !copies.are_none() {
            let copies = copies.clone();
            self.on_images(name, note, move || copies.give_names()).await?;
        }
        Ok(copies.forget()?)
    }

    /// Ends the copy of a pair that the log has decided against. May be repeated. Not cancel safe.
    pub(crate) async fn remove_replica(
        &self,
        name: &str,
        session: MigrationId,
    ) -> Result<(), VmError> {
        let supervisor = &self.supervisor;
        let taken = supervisor.table.take(name).await;
        let Some(note) = supervisor.replica_note(name)?.filter(|note| note.session == session)
        else {
            return Ok(());
        };
        if note.is_backup() && supervisor.table.standing(name).is_some_and(|it| !it.is_backup()) {
            // The backup has become the VM.
            supervisor.remove_device_images(name).await?;
            return supervisor.remove_replica_note(name).await;
        }
        supervisor.set_elsewhere(name, true).await;
        if note.stage.is_complete() {
            match self.name_images(name, &note).await {
                // Its primary has never heard that it is complete, and it goes with its QEMU.
                Err(error @ VmError::Open { .. }) => {
                    Fallback::CopyNotNoted.report(name, rackferry_text::causes(&error));
                }
                named => named?,
            }
        }
        supervisor.shield_successor(name, &note).await;
        match &taken {
            Some((_, taken)) => supervisor.step_of(taken, Step::Kill).await?,
            None => supervisor.withdraw_definition(name).await?,
        }
        supervisor.remove_device_copies(name).await?;
        if note.stage.is_complete() {
            return supervisor.keep(name, &note).await;
        }
        supervisor.leave_shared(name, &note).await?;
        supervisor.remove_journal(name, &note).await?;
        supervisor.remove_device_images(name).await?;
        for path in &note.images {
            // The copy itself has gone with the VM, unless it was never opened.
            let blanks = note.blanks.clone();
            let remove = move |parent: &fs::File, file: &Path| {
                Ok(folder::delete(parent, file, |about| blanks.contains(&Version::of(about))))
            };
            if let Err(why) = supervisor.disks.in_folder(name, path, remove).await? {
                supervisor.disks.spare(name, path, why).await;
            }
        }
        supervisor.remove_replica_note(name).await
    }

    /// Makes a loaded backup the VM, also if it has died since. May be repeated. Not cancel safe.
    pub(crate) async fn run_backup(&self, name: &str, generation: u64) -> Result<(), VmError> {
        let supervisor = &self.supervisor;
        let taken = supervisor.table.take(name).await;
        if let Some(note) = supervisor.replica_note(name)?.filter(|note| note.is_backup()) {
            supervisor.put_in_place(name, &note).await?;
        }
        if let Some((_busy, taken)) = taken
            && let Some(vm) = self.summary(name).await.filter(|vm| vm.standing.is_backup())
        {
            // A redo would undo the guest's writes. Only a copy that is set aside gets one.
            if let Some(note) = supervisor.replica_note(name)?
                && let Err(error) = supervisor.remove_journal(name, &note).await
            {
                Fallback::JournalStays.report(name, rackferry_text::causes(&error));
            }
            if vm.run_state != VmState::Dead {
                if supervisor.replica_note(name)?.is_some_and(|note| note.rollback.is_some()) {
                    return Err(VmError::RollingBack { name: name.to_owned() });
                }
                supervisor.step_of(&taken, Step::Cont).await?;
                supervisor.step_of(&taken, Step::Announce).await?;
            }
            supervisor.set_barred(name, false).await?;
            supervisor.step_of(&taken, Step::Write(Writing::Owned(generation))).await?;
        }
        supervisor.set_elsewhere(name, false).await;
        supervisor.remove_device_images(name).await?;
        supervisor.remove_replica_note(name).await?;
        if let Some(toolstack) = &supervisor.toolstack {
            toolstack.restore_definitions(supervisor).await;
        }
        Ok(())
    }
}

impl Supervisor {
    pub(super) fn replica_file(&self, name: &str) -> NoteFile<ReplicaNote> {
        REPLICA.of(&self.config.state_dir, name)
    }

    pub(super) fn replica_note(&self, name: &str) -> Result<Option<ReplicaNote>, VmError> {
        Ok(self.replica_file(name).read()?)
    }

    /// Whether the VM is a primary or a backup, or may be.
    pub(super) fn is_paired(&self, name: &str) -> bool {
        self.replica_file(name).exists()
    }

    pub(super) async fn write_replica_note(
        &self,
        name: &str,
        note: ReplicaNote,
    ) -> Result<(), VmError> {
        Ok(self.replica_file(name).save(&note).await?)
    }

    pub(super) async fn remove_replica_note(&self, name: &str) -> Result<(), VmError> {
        // Such a name is no VM's, and would lead out of the folder of the copies.
        if name.contains('/') {
            return Ok(());
        }
        self.remove_device_copies(name).await?;
        let note = self.replica_file(name);
        blocking(move || Ok(note.remove().map(drop)?)).await
    }
}

fn open(folder: &fs::File, file: &Path, flags: OFlags) -> io::Result<fs::File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(folder, file, flags, Mode::RUSR | Mode::WUSR)?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_of_fb0f86e1_is_read_and_written_unchanged() {
        let text = r#"{"session":7,"is_backup":true,"images":["/srv/db.img"],"is_complete":true,"is_pausing":false,"is_handed_over":false,"is_destroyed":false}"#;
        let note: ReplicaNote = serde_json::from_str(text).unwrap();
        let stored: serde_json::Value = serde_json::from_str(text).unwrap();
        assert_eq!((note.journal(), serde_json::to_value(&note).unwrap()), (None, stored));
    }

    #[test]
    fn role_and_stage_are_stored_as_the_flags_of_released_agents() {
        use Pauser::{Checkpoints, HandOver, Others};
        let keys = ["is_backup", "is_pausing", "is_handed_over", "is_complete", "is_destroyed"];
        for (role, stage, flags) in [
            (Role::Backup, Stage::Incomplete, [1, 0, 0, 0, 0]),
            (Role::Backup, Stage::Destroyed { was_complete: false }, [1, 0, 0, 0, 1]),
            (Role::Primary(Others), Stage::Complete, [0, 0, 0, 1, 0]),
            (Role::Primary(Checkpoints), Stage::Complete, [0, 1, 0, 1, 0]),
            (Role::Primary(HandOver), Stage::Destroyed { was_complete: true }, [0, 1, 1, 1, 1]),
        ] {
            let note = ReplicaNote { role, stage, ..ReplicaNote::default() };
            let stored = serde_json::to_value(&note).unwrap();
            assert_eq!(keys.map(|key| stored[key].as_bool()), flags.map(|it| Some(it == 1)));
            assert_eq!(serde_json::from_value::<ReplicaNote>(stored).unwrap(), note);
        }
    }
}
