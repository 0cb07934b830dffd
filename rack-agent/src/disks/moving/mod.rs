//! The local images of a migrating VM that is no domain, on both of its hosts (decision 92).
//!
//! **Invariant:** a copy gets the name in the spec only after the commit, and a host that loses the
//! VM renames its images before it forgets the VM, unless no target can have whole copies. Only a
//! copy that no guest has used is deleted here; the image collector deletes left images.

mod files;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rackferry_agent_core::MigrationId;
use rackferry_text::unit::show_size;
use tokio::task::spawn_blocking;

use super::arriving::{self, Copies, Made, Room};
use super::left::Record;
use super::{DiskError, Disks, unfinished};
use crate::host::note::{Note, kinds};
use crate::host::storage::lock::is_busy;
use crate::host::storage::version::{ImageMark, Version};
use crate::metrics::Fallback;
use crate::spec::DiskFormat;
use files::Image;
pub use files::NewImage;

/// An entry is void unless the VM takes part in its migration.
pub const MOVING_IMAGES: Note<Vec<Record>> = Note::json(&kinds::MOVING_IMAGES);

/// The images of one VM in one migration.
pub struct Moving<'a> {
    pub disks: &'a Disks,
    pub vm: &'a str,
    pub vm_folder: PathBuf,
    pub migration: MigrationId,
}

impl Moving<'_> {
    /// Notes which files the migration copies from, or to.
    pub async fn note(
        &self,
        images: Vec<(&NewImage, ImageMark)>,
    ) -> Result<Vec<Record>, DiskError> {
        let record = |(image, mark): (&NewImage, _)| Record {
            is_qcow2: image.format == DiskFormat::Qcow2,
            ..Record::new(self.vm, self.migration, image.path.clone(), mark)
        };
        let noted: Vec<_> = images.into_iter().map(record).collect();
        MOVING_IMAGES.at(&self.vm_folder).save(&noted).await?;
        Ok(noted)
    }

    pub fn noted(&self) -> Result<Vec<Record>, DiskError> {
        let mut noted = MOVING_IMAGES.at(&self.vm_folder).read()?.unwrap_or_default();
        noted.retain(|image| image.migration == self.migration);
        Ok(noted)
    }

    /// Creates the empty images of a target, under names that no spec has. `room` looks at the file
    /// system of a path.
    pub async fn create(
        &self,
        images: &[NewImage],
        room: impl Fn(&Path) -> io::Result<Room> + Clone + Send + 'static,
    ) -> Result<(), DiskError> {
        let mut made = Vec::new();
        let mut marks = Vec::new();
        for image in images.iter().cloned() {
            let (path, used) = (image.path.clone(), image.used);
            let create = |parent: &File, name: &Path| {
                let file = arriving::create(parent, name)?;
                Ok((file.metadata()?, file))
            };
            let (about, file) = self.disks.in_folder(self.vm, &path, create).await?;
            made.push(Made::new(path.clone(), &about, used, None));
            marks.push(ImageMark::of(&about));
            let (copies, made, room) = (Copies::of(&self.vm_folder), made.clone(), room.clone());
            let format = move |_: &File, _: &Path| {
                copies.note(made)?;
                image.format(&file)?;
                copies.seal(&file.metadata()?)?;
                // After the note, so that one of two VMs that arrive at once sees the other.
                let room = room(&unfinished(&image.path))?;
                if room.to_come > room.free {
                    let [needed, free] = [room.to_come, room.free].map(show_size);
                    return Err(io::Error::other(format!(
                        "copies need {needed}, and {free} are free"
                    )));
                }
                Ok(())
            };
            self.disks.in_folder(self.vm, &path, format).await?;
        }
        self.note(images.iter().zip(marks).collect()).await.map(drop)
    }

    /// Fails if [`Self::give_names`] would. The guest waits, so nothing is flushed.
    pub async fn check(&self) -> Result<(), DiskError> {
        for Record { path, mark, migration, .. } in self.noted()? {
            let check =
                move |folder: &File, name: &Path| Image { folder, name, mark, migration }.check();
            self.disks.look_in_folder(self.vm, &path, check).await?;
        }
        Ok(())
    }

    /// Gives the copies their names. Only after the commit. May be repeated.
    pub async fn give_names(&self) -> Result<(), DiskError> {
        self.for_each(|image| image.take_name()).await
    }

    /// Deletes the copies that never had their names. Their QEMU must still have them.
    pub async fn discard(&self) -> Result<(), DiskError> {
        self.for_each(|image| image.discard()).await
    }

    /// Renames the images of a VM that is removed, and spares those that are in use. May be repeated.
    /// There are `seals` if its QEMU has ended as migrated.
    pub async fn set_aside(&self, seals: Option<&[Version]>) -> Result<(), DiskError> {
        for noted in self.noted()? {
            let set_aside = |image: Image<'_>| match image.set_aside() {
                Err(why) if is_busy(&why) => Ok(Some(why)),
                done => done.map(|()| None),
            };
            if let Some(why) = self.with_image(&noted, set_aside).await? {
                self.disks.spare(self.vm, &noted.path, why).await;
            }
        }
        self.record_left(seals).await;
        Ok(())
    }

    /// For a VM that stays here dead. That proves no commit, so a copy without its name may lack a
    /// write; but it may also be the last one.
    pub async fn set_unnamed_aside(&self) -> Result<(), DiskError> {
        self.for_each(|image| image.set_unnamed_aside()).await?;
        self.record_left(None).await;
        Ok(())
    }

    /// Hands the renamed images to the image collector. A full disk must not keep a migration from
    /// ending.
    async fn record_left(&self, seals: Option<&[Version]>) {
        let report = |why: anyhow::Error| {
            Fallback::LeftImageStays.report(self.vm, format!("{why:#}"));
        };
        for noted in self.noted().map_err(|why| report(why.into())).unwrap_or_default() {
            self.record(noted, seals).await.unwrap_or_else(report);
        }
    }

    async fn record(&self, noted: Record, seals: Option<&[Version]>) -> anyhow::Result<()> {
        if let Some(namesakes) = self.with_image(&noted, |it| it.namesakes()).await? {
            let record = Record { is_renamed: true, is_doubted: true, namesakes, ..noted };
            let (state, seals) = (self.disks.state_dir.clone(), seals.map(<[_]>::to_vec));
            spawn_blocking(move || record.leave_sent(&state, seals.as_deref())).await??;
            self.disks.news.notify_one();
        }
        Ok(())
    }

    async fn for_each(&self, work: fn(Image<'_>) -> io::Result<()>) -> Result<(), DiskError> {
        for noted in self.noted()? {
            self.with_image(&noted, work).await?;
        }
        Ok(())
    }

    async fn with_image<T: Send + 'static>(
        &self,
        noted: &Record,
        work: fn(Image<'_>) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let Record { mark, migration, .. } = *noted;
        let work = move |folder: &File, name: &Path| work(Image { folder, name, mark, migration });
        self.disks.in_folder(self.vm, &noted.path, work).await
    }
}
