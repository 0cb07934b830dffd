//! The block devices that a pair shares, and a backup's copies of them (decision 98). The copies
//! are in `devices/NAME.copies` in the state directory, and go with the backup's note. If the VM
//! has local disks, they lie beside those, and are part of its kept copy.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rackferry_agent_core::protection::rollback::RollbackStage;
use rackferry_migrator::replication::DeviceCopy;
use rackferry_proto::v1::DiskPlace;
use rustix::fs::{Advice, Mode, OFlags, fadvise};
use serde::{Deserialize, Serialize};

use super::replicas::ReplicaNote;
use crate::disks::IMAGE_LIMIT;
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::disk_identity::{is_same, place};
use crate::host::storage::folder::metadata;
use crate::host::storage::version::ImageMark;
use crate::host::storage::{StorageError, blank, folder, image};
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir};
use crate::vm::{Supervisor, VmError, VmManager};

const FOLDER: &str = "devices";
const MIXED: &str = "mixed:";
const QCOW2: &str = "qcow2:";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedDevice {
    pub path: PathBuf,
    /// The name that it has by itself: after a reboot its path may lead to another device.
    /// [`MIXED`] and [`QCOW2`] precede it, so that agents that lack them refuse the device.
    pub volume: String,
    /// A backup's copy, if that is among its images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<PathBuf>,
    /// Identifies that copy from its creation on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<ImageMark>,
    /// What a backup has noted when it loaded: so many bytes of the device had this digest when
    /// the primary was last known to have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<(u64, String)>,
}

impl SharedDevice {
    /// The primary's device, which this host should have at `path`.
    pub(crate) fn at(path: &Path, offered: &DiskPlace) -> Self {
        Self {
            path: path.to_owned(),
            volume: offered.place.clone(),
            copy: None,
            mark: None,
            seen: None,
        }
    }

    /// `is_mixed`: its VM also has disks that are files.
    pub(crate) fn new(path: &Path, name: &str, is_qcow2: bool, is_mixed: bool) -> Self {
        let mixed = if is_mixed { MIXED } else { "" };
        let format = if is_qcow2 { QCOW2 } else { "" };
        let volume = format!("{mixed}{format}{name}");
        Self { path: path.to_owned(), volume, copy: None, mark: None, seen: None }
    }

    pub(crate) fn is_mixed(&self) -> bool {
        self.volume.starts_with(MIXED)
    }

    /// Else a QEMU elsewhere may run its guest from a file, or have cached the image's tables.
    pub(crate) fn is_idle_while_sealed(&self) -> bool {
        !self.is_mixed() && !self.is_qcow2()
    }

    pub(crate) fn is_qcow2(&self) -> bool {
        self.volume.trim_start_matches(MIXED).starts_with(QCOW2)
    }
}

impl VmManager {
    /// Opens a device past the page cache, if it is still that volume.
    pub(crate) async fn open_device(&self, device: &SharedDevice) -> Result<File, StorageError> {
        let policy = self.supervisor.config.policy.clone();
        let volume = device.volume.trim_start_matches(MIXED).trim_start_matches(QCOW2);
        let wanted = DiskPlace { place: volume.to_owned(), ..DiskPlace::default() };
        let open = move |path: &Path| {
            let found = place(path)?.of("");
            if !found.device || !is_same(&found, &wanted) {
                let why = format!("it is not the VM's block device {}", wanted.place);
                return Err(io::Error::other(why));
            }
            policy.open(path, OFlags::RDWR | OFlags::DIRECT, Mode::empty())
        };
        self.storage().ask_within(IMAGE_LIMIT, &device.path, open).await
    }

    /// The size of the disk on a device. A rollback opens what a qcow2 header names, so the policy
    /// must allow that.
    pub(crate) async fn examine_device(&self, device: &SharedDevice) -> Result<u64> {
        let storage = self.storage();
        let is_qcow2 = device.is_qcow2();
        let read = move |path: &Path| -> io::Result<(u64, Vec<PathBuf>)> {
            let mut file = image::open(path)?;
            if !is_qcow2 {
                return Ok((file.seek(SeekFrom::End(0))?, Vec::new()));
            }
            // Another host may have written the header.
            fadvise(&file, 0, None, Advice::DontNeed)?;
            let chain = image::chain(path)?;
            if let Some((base, why)) = chain.broken {
                return Err(io::Error::other(format!("its base {}: {why}", base.display())));
            }
            for path in chain.images.iter().map(PathBuf::as_path).chain([path]) {
                image::sole_base(&image::open(path)?, path)?;
            }
            Ok((blank::qcow2_bytes(&file)?, chain.images))
        };
        let found = storage.ask_within(IMAGE_LIMIT, &device.path, read).await;
        let (bytes, bases) = found.with_context(|| device.path.display().to_string())?;
        for base in bases {
            // A relative name may lead through `..`.
            let folder = storage.real(base.parent().unwrap_or(&base)).await?;
            let straight = folder.zip(base.file_name()).map(|(folder, name)| folder.join(name));
            if self.breach_of_disk(&base).await?.is_some()
                && let Some(breach) = self.breach_of_disk(&straight.unwrap_or(base)).await?
            {
                bail!("{breach}: {}", breach.fix());
            }
        }
        Ok(bytes)
    }

    /// The path of the copy of the device with this index in the VM's note.
    pub(crate) fn device_copy(&self, name: &str, index: usize, device: &SharedDevice) -> PathBuf {
        let usual = || self.supervisor.device_copies(name).join(index.to_string());
        device.copy.clone().unwrap_or_else(usual)
    }

    pub(crate) fn rollback_socket(&self, session: u64, index: usize) -> PathBuf {
        self.supervisor.config.state_dir.join(format!("rollback-{session}-{index}.sock"))
    }

    /// Precedes a boot from a kept copy. Its local disks fit only the devices of their checkpoint.
    pub(super) async fn ensure_devices_fit(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        for device in &note.devices {
            let Some(copy) = &device.copy else { continue };
            let suffix = format!(".written-{}", note.session.0);
            let receipt = with_suffix(copy, &suffix);
            let find =
                move |folder: &File, file: &Path| metadata(folder, &with_suffix(file, &suffix));
            let (path, kept) = (&device.path, with_suffix(copy, &note.suffix()));
            let format = if device.is_qcow2() { "qcow2" } else { "raw" };
            ensure!(
                self.supervisor.disks.in_folder(name, copy, find).await?.is_some(),
                "{} may be newer than the copy of its local disks; to go back to that time, give it \
                 room for its whole disk, run this there, and recover again: qemu-img convert -n \
                 -t none -f raw -O {format} {kept:?} {path:?} && touch {receipt:?}",
                path.display()
            );
        }
        Ok(())
    }

    pub(crate) async fn create_device_copy(
        &self,
        name: &str,
        index: usize,
        device: &SharedDevice,
        bytes: u64,
    ) -> Result<DeviceCopy, VmError> {
        let folder = self.supervisor.device_copies(name);
        let path = self.device_copy(name, index, device);
        if let Some(copy) = &device.copy {
            // A file of this name may be all that a torn device can be restored from.
            let clear = |parent: &File, file: &Path| folder::make_way(parent, file, |_| false);
            if let Some((file, why)) = self.supervisor.disks.in_folder(name, copy, clear).await? {
                self.supervisor.disks.spare(name, &copy.with_file_name(file), why).await;
            }
            let create = move |parent: &File, file: &Path| {
                let file = folder::create(parent, file)?;
                let mark = ImageMark::of(&file.metadata()?);
                Ok((mark, DeviceCopy::new(&path, file, bytes)))
            };
            let (mark, created) = self.supervisor.disks.in_folder(name, copy, create).await?;
            // A copy without room is marked too, so that it goes with the backup.
            let add_mark = |note: &mut Option<ReplicaNote>| {
                let devices = note.iter_mut().flat_map(|note| &mut note.devices);
                devices.filter(|it| it.copy == device.copy).for_each(|it| it.mark = Some(mark));
            };
            self.change_replica_note(name, add_mark).await?;
            return created.map_err(at(copy));
        }
        blocking(move || {
            fs::create_dir_all(&folder).map_err(at(&folder))?;
            let file =
                File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
            // Up to the state directory.
            folder.ancestors().take(3).try_for_each(sync_dir)?;
            file.and_then(|file| DeviceCopy::new(&path, file, bytes)).map_err(at(&path))
        })
        .await
    }
}

impl Supervisor {
    fn device_copies(&self, name: &str) -> PathBuf {
        self.config.state_dir.join(FOLDER).join(format!("{name}.copies"))
    }

    /// A backup has become the VM, and the copies among its images are outdated.
    pub(super) async fn remove_device_images(&self, name: &str) -> Result<(), VmError> {
        let Some(note) = self.replica_note(name)?.filter(|note| note.rollback.is_none()) else {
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
            if let Err(why) = self.disks.in_folder(name, copy, remove).await? {
                self.disks.spare(name, copy, why).await;
            }
        }
        Ok(())
    }

    /// Keeps them while a rollback is unfinished: the devices may hold no whole disk.
    pub(super) async fn remove_device_copies(&self, name: &str) -> Result<(), VmError> {
        let folder = self.device_copies(name);
        let unfinished = self.replica_note(name).ok().flatten().filter(|note| note.is_torn());
        blocking(move || {
            let removed = match unfinished {
                Some(note) => folder::of(&folder).and_then(|(parent, name)| {
                    let kept = name.with_extension(format!("kept-{}", note.session.0));
                    folder::rename(&parent, name, &folder::free_name(&parent, &kept)?)
                }),
                None => folder::unlink_all(&folder),
            };
            unless_missing(removed).map(drop).map_err(at(&folder))
        })
        .await
    }
}

impl ReplicaNote {
    /// Its VM has disks on devices and in files, which fit only if they are of one moment.
    pub(crate) fn is_mixed(&self) -> bool {
        self.devices.iter().any(SharedDevice::is_mixed)
    }

    /// Only the copies of devices among its images.
    pub(super) fn device_images(&self) -> Self {
        let is_copy = |path: &PathBuf| self.devices.iter().any(|it| it.copy.as_ref() == Some(path));
        let all = self.images.iter().cloned().zip(self.marks.iter().copied());
        let (images, marks) = all.filter(|(path, _)| is_copy(path)).unzip();
        Self { images, marks, ..self.clone() }
    }

    /// Its devices may be rolled back in part.
    pub(crate) fn is_torn(&self) -> bool {
        self.rollback == Some(RollbackStage::Writing)
    }
}
