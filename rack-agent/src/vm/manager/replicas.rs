//! Primaries and backups of protected VMs: their [notes](crate::disks::replica), their images, and
//! how they end.
//!
//! **Invariant:** no existing image is overwritten, no image that held a whole disk is deleted
//! unless a newer one replaces it, and no outdated image stays where a spec would boot it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rackferry_agent_core::{Step, Writing};
use rackferry_migrator::replication::{Files, Image, Seals};
use rackferry_model::Generation;
use rustix::fs::{Mode, OFlags};

use super::shared::failed;
use crate::disks::IMAGE_LIMIT;
use crate::disks::arriving::Made;
use crate::disks::moving::NewImage;
use crate::disks::replica::{REPLICA, ReplicaNote};
use crate::host::storage::folder;
use crate::host::storage::users::permitted;
use crate::host::storage::version::{ImageMark, Version};
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::at;
use crate::vm::{MigrationId, Supervisor, VmError, VmManager, VmState};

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
            // Restored coordinators use the numbers of pairs again.
            let create = move |parent: &fs::File, _: &Path| {
                folder::create_anew(parent, path.file_name().unwrap_or_default().as_ref())
            };
            journal = Some(self.supervisor.disks.in_folder(name, &last.path, create).await?);
        }
        let (mut images, mut seals) = (Vec::new(), Seals::default());
        for image in disks {
            let file = self.open_image(name, &image.path).await?;
            // A shared copy has no disk's name, and its server may set its time late.
            if !note.is_shared_copy(&image.path) {
                seals.add(image.path.clone(), file.try_clone().map_err(at(&image.path))?);
            }
            images.push((image, file));
        }
        self.hide_images(name, &note).await?;
        if let Err(error) = seals.watch() {
            let why = format!("writes to its backup's images cannot be watched: {error}");
            Fallback::GuardMissing.report(name, why);
        }
        Ok(Some(Files { images, journal, is_encrypted, seals }))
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

    /// Precedes the first write to the local images of a backup. From then on they may be all that
    /// is left of their disks. Cancel safe.
    pub(crate) async fn note_first_copy(
        &self,
        name: &str,
        generation: Generation,
    ) -> Result<(), VmError> {
        if self.replica_note(name)?.is_none_or(|note| note.images.is_empty()) {
            return Ok(());
        }
        let set = |note: &mut Option<ReplicaNote>| {
            note.iter_mut().for_each(|note| note.generation = Some(generation));
        };
        self.change_replica_note(name, set).await?;
        let dir = self.supervisor.state.vm(name);
        blocking(move || dir.copies().note_begun().map_err(at(dir.path()))).await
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
            self.supervisor.spare_older_copies(name, &note).await;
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
        copies.forget()?;
        // The folder of a backup becomes that of its VM, which may then migrate.
        if note.is_backup() {
            copies.note_outdated()?;
        }
        Ok(())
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
            // The backup has become the VM, or somebody has brought the VM here.
            supervisor.disks.give_up_journal(name, &note).await;
            supervisor.disks.remove_device_images(name).await?;
            return supervisor.remove_replica_note(name).await;
        }
        supervisor.note_departed(name).await;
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
        let end = Box::pin(async {
            match &taken {
                Some((_, taken)) => supervisor.step_of(taken, Step::Kill).await,
                None => supervisor.withdraw_definition(name).await,
            }
        });
        let runs = supervisor.table.get(name).is_some_and(|vm| !vm.is_dead());
        if runs && note.is_backup() && !note.shared.is_empty() {
            supervisor.see_copies_across(name, &note, end).await?;
        } else {
            end.await?;
        }
        supervisor.remove_device_copies(name).await?;
        let disks = &supervisor.disks;
        let closed = match note.stage.is_complete() {
            true => Some(disks.close_copy(name, note.clone()).await?),
            false => None,
        };
        supervisor.leave_shared(name, &note).await?;
        match closed {
            Some(closed) => disks.keep(name, closed).await?,
            None => disks.discard(name, &note).await?,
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
                && let Err(error) = supervisor.disks.remove_journal(name, &note).await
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
        supervisor.disks.remove_device_images(name).await?;
        supervisor.remove_replica_note(name).await?;
        if let Some(toolstack) = &supervisor.toolstack {
            toolstack.restore_definitions(supervisor).await;
        }
        Ok(())
    }
}

impl Supervisor {
    pub(super) fn replica_note(&self, name: &str) -> Result<Option<ReplicaNote>, VmError> {
        Ok(self.disks.replica_file(name).read()?)
    }

    /// Whether the VM is a primary or a backup, or may be.
    pub(super) fn is_paired(&self, name: &str) -> bool {
        self.disks.replica_file(name).exists()
    }

    pub(super) async fn write_replica_note(
        &self,
        name: &str,
        note: ReplicaNote,
    ) -> Result<(), VmError> {
        Ok(self.disks.replica_file(name).save(&note).await?)
    }

    pub(super) async fn remove_replica_note(&self, name: &str) -> Result<(), VmError> {
        // Such a name is no VM's, and would lead out of the folder of the copies.
        if name.contains('/') {
            return Ok(());
        }
        self.remove_device_copies(name).await?;
        self.disks.replica_file(name).discard().await?;
        Ok(self.seen_note(name).discard().await.map(drop)?)
    }
}
