//! The local images of a migrating VM that is no domain, on both of its hosts (decision 92).
//!
//! **Invariant:** a copy gets the name in the spec only after the commit, and a host that loses the
//! VM renames its images before it forgets the VM, unless no target can have whole copies. Only a
//! copy that no guest has used is deleted here; left images are the keeper's.

mod files;
mod lineage;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rackferry_migrator::qmp::{QmpError, RunState};
use rackferry_text::causes;
use rackferry_text::unit::show_size;
use tokio::task::spawn_blocking;
use tracing::warn;

use super::ImageMark;
use crate::host::files::read_json;
use crate::host::storage::lock::is_busy;
use crate::metrics::Fallback;
use crate::spec::DiskFormat;
use crate::vm::copies::{self, Made};
use crate::vm::error::{Named, blocking};
use crate::vm::left_images::record::Record;
use crate::vm::state_dir::{at, remove_if_there};
use crate::vm::{MigrationId, Supervisor, Vm, VmDir, VmError};
use files::Image;
pub(crate) use files::NewImage;

/// In the VM's folder. An entry is void unless the VM takes part in its migration.
const NOTE: &str = "moving-images.json";
/// Exists on a source while its target cannot have whole copies. It is removed without a sync,
/// because the guest waits; so it names the host's boot, and counts only during that.
const UNSENT: &str = "images-unsent";
/// Exists while the guest may be paused for the removal of its mirrors.
const PAUSING: &str = "ending-mirrors";

impl Supervisor {
    /// Notes which files the VM's migration copies from, or to.
    pub(crate) async fn note_images(
        &self,
        name: &str,
        images: Vec<(&NewImage, ImageMark)>,
    ) -> Result<Vec<Record>, VmError> {
        let migration = self.migration_of(name);
        let migration = migration.ok_or_else(|| VmError::Unknown { name: name.to_owned() })?;
        let record = |(image, mark): (&NewImage, _)| Record {
            is_qcow2: image.format == DiskFormat::Qcow2,
            ..Record::new(name, migration, image.path.clone(), mark)
        };
        let noted: Vec<_> = images.into_iter().map(record).collect();
        self.save_json(name, NOTE, serde_json::to_vec(&noted)).await?;
        Ok(noted)
    }

    /// Notes on a source that its images are the only whole ones, until [`VmDir::note_images_sent`].
    pub(crate) async fn note_unsent(&self, name: &str) -> Result<(), VmError> {
        let dir = self.state.vm(name);
        let text = self.unsent_text(name).map_err(at(dir.path()))?;
        dir.save(UNSENT, text.into_bytes()).await
    }

    fn unsent_text(&self, name: &str) -> io::Result<String> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        Ok(format!("{} {boot}", self.migration_of(name).unwrap_or_default()))
    }

    /// False if that is not certain.
    fn is_unsent(&self, name: &str) -> bool {
        let noted = fs::read_to_string(self.state.vm(name).path().join(UNSENT));
        noted.is_ok_and(|noted| self.unsent_text(name).is_ok_and(|text| text == noted))
    }

    /// Creates the empty images of a target, under names that no spec has.
    pub(super) async fn create_images(
        &self,
        name: &str,
        images: &[NewImage],
    ) -> Result<(), VmError> {
        let mut made = Vec::new();
        let mut marks = Vec::new();
        for image in images.iter().cloned() {
            let path = image.path.clone();
            let file = self.in_folder(name, &path, copies::create).await?;
            let about = file.metadata().map_err(at(&path))?;
            made.push(Made {
                path: path.clone(),
                inode: about.ino(),
                bytes: image.used,
                placeholder: None,
            });
            self.save_json(name, copies::FILE, serde_json::to_vec(&made)).await?;
            let state = self.state.clone();
            let format = move |_: &File, _: &Path| {
                image.format(&file)?;
                // After the note, so that one of two VMs that arrive at once sees the other.
                let room = copies::room(&state, &copies::unfinished(&image.path))?;
                if room.to_come > room.free {
                    let [needed, free] = [room.to_come, room.free].map(show_size);
                    return Err(io::Error::other(format!(
                        "copies need {needed}, and {free} are free"
                    )));
                }
                Ok(())
            };
            self.in_folder(name, &path, format).await?;
            marks.push(ImageMark::of(&about));
        }
        if !marks.is_empty() {
            self.note_images(name, images.iter().zip(marks).collect()).await?;
        }
        Ok(())
    }

    /// Fails if [`Self::take_over_images`] would.
    pub(crate) async fn check_images(&self, name: &str) -> Result<(), VmError> {
        self.for_each_image(name, |image| image.check()).await
    }

    /// Gives the copies their names, and ends the source's access. Only after the commit. May be
    /// repeated.
    pub(crate) async fn take_over_images(&self, name: &str) -> Result<(), VmError> {
        if !self.has_moving_images(name)? {
            return Ok(());
        }
        let dir = self.state.vm(name);
        blocking(move || copies::seal_unfinished(&dir).map_err(at(dir.path()))).await?;
        rackferry_hold::hold!(NamingDue);
        self.for_each_image(name, |image| image.take_name()).await?;
        rackferry_hold::hold!(CopiesNamed);
        let Some(vm) = self.table.get(name).filter(|vm| !vm.is_dead()) else { return Ok(()) };
        match vm.monitor().end_exports().await {
            // An earlier call has stopped the server.
            Err(QmpError::Refused { .. }) => Ok(()),
            ended => ended.of_vm(name),
        }
    }

    /// Deletes the copies that never had their names. A failure must not keep their QEMU alive.
    pub(super) async fn discard_images(&self, name: &str) {
        let is_open = self.table.get(name).is_some_and(|vm| !vm.is_dead());
        let discard: fn(Image<'_>) -> io::Result<()> =
            if is_open { |image| image.discard_open() } else { |image| image.discard() };
        if let Err(error) = self.for_each_image(name, discard).await {
            warn!(vm = name, error = %causes(&error), "cannot remove the copy of a disk");
        }
    }

    /// Renames the images of a VM that is removed during its migration. May be repeated. After a
    /// failure the VM must stay listed, which keeps it from being started. `is_sent`: its QEMU has
    /// ended as migrated.
    pub(super) async fn set_images_aside(&self, name: &str, is_sent: bool) -> Result<(), VmError> {
        let may_have_run = self.table.standing(name).is_some_and(|it| it.may_have_run(true));
        if !may_have_run || self.is_unsent(name) {
            return Ok(());
        }
        for noted in self.noted_images(name)? {
            let set_aside = |image: Image<'_>| match image.set_aside() {
                Err(why) if is_busy(&why) => Ok(Some(why)),
                done => done.map(|()| None),
            };
            if let Some(why) = self.with_image(&noted, set_aside).await? {
                self.spare(name, &noted.path, why).await;
            }
        }
        self.record_left(name, is_sent).await;
        Ok(())
    }

    /// For a VM that stays here dead. That proves no commit, so a copy without its name may lack a
    /// write; but it may also be the last one.
    pub(super) async fn set_unnamed_images_aside(&self, name: &str) -> Result<(), VmError> {
        self.for_each_image(name, |image| image.set_unnamed_aside()).await?;
        self.record_left(name, false).await;
        Ok(())
    }

    /// Hands the renamed images to the keeper. A full disk must not keep a migration from ending.
    async fn record_left(&self, name: &str, is_sent: bool) {
        let record_all = async {
            for noted in self.noted_images(name)? {
                if let Some(namesakes) = self.with_image(&noted, |it| it.namesakes()).await? {
                    let record = Record { is_renamed: true, is_doubted: true, namesakes, ..noted };
                    let state = self.config.state_dir.clone();
                    spawn_blocking(move || record.leave(&state, is_sent)).await??;
                    self.left_images.wake.notify_one();
                }
            }
            anyhow::Ok(())
        };
        if let Err(why) = record_all.await {
            Fallback::LeftImageStays.report(name, format!("{why:#}"));
        }
    }

    pub(crate) fn has_moving_images(&self, name: &str) -> Result<bool, VmError> {
        Ok(!self.noted_images(name)?.is_empty())
    }

    async fn for_each_image(
        &self,
        name: &str,
        work: fn(Image<'_>) -> io::Result<()>,
    ) -> Result<(), VmError> {
        for noted in self.noted_images(name)? {
            self.with_image(&noted, work).await?;
        }
        Ok(())
    }

    async fn with_image<T: Send + 'static>(
        &self,
        noted: &Record,
        work: fn(Image<'_>) -> io::Result<T>,
    ) -> Result<T, VmError> {
        let Record { mark, migration, .. } = *noted;
        let work = move |folder: &File, name: &Path| work(Image { folder, name, mark, migration });
        self.in_folder(&noted.vm, &noted.path, work).await
    }

    fn noted_images(&self, name: &str) -> Result<Vec<Record>, VmError> {
        let Some(migration) = self.migration_of(name) else { return Ok(Vec::new()) };
        let path = self.state.vm(name).path().join(NOTE);
        let mut noted: Vec<Record> = read_json(&path).map_err(at(&path))?.unwrap_or_default();
        noted.retain(|image| image.migration == migration);
        Ok(noted)
    }

    fn migration_of(&self, name: &str) -> Option<MigrationId> {
        Some(self.table.standing(name)?.mark?.migration)
    }

    async fn save_json(
        &self,
        name: &str,
        file: &'static str,
        text: serde_json::Result<Vec<u8>>,
    ) -> Result<(), VmError> {
        let dir = self.state.vm(name);
        let text = text.map_err(|error| at(dir.path())(error.into()))?;
        dir.save(file, text).await
    }
}

impl VmDir {
    /// From now on the VM may run on another host, so its images here are renamed when it is removed.
    pub(crate) fn note_images_sent(&self) -> Result<(), VmError> {
        let path = self.path().join(UNSENT);
        remove_if_there(&path).map_err(at(&path))
    }
}

/// Removes the mirrors of a VM whose migration is over. If that fails, the next migration or the
/// next agent does it.
pub(super) async fn end_copy(vm: &Vm) {
    let note = vm.dir().path().join(NOTE);
    if vm.status().standing.mark.is_some() || vm.is_dead() || !note.exists() {
        return;
    }
    let ended = end_mirrors(vm).await;
    if let Err(error) = ended.and_then(|()| remove_if_there(&note).map_err(at(&note))) {
        warn!(vm = vm.name(), error = %causes(&error), "cannot remove the mirrors of its disks");
    }
}

/// Removes a VM's mirrors. Also resumes a guest that a killed agent has paused for this.
pub(crate) async fn end_mirrors(vm: &Vm) -> Result<(), VmError> {
    let qmp = vm.monitor();
    let pausing = vm.dir().path().join(PAUSING);
    match qmp.run_state().await.of_vm(vm.name())? {
        RunState::Running => vm.dir().save(PAUSING, Vec::new()).await?,
        RunState::Paused if pausing.exists() => qmp.cont().await.of_vm(vm.name())?,
        _ => {}
    }
    let ended = qmp.end_mirrors().await.of_vm(vm.name());
    remove_if_there(&pausing).map_err(at(&pausing)).and(ended)
}
