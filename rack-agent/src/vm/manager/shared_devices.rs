//! The block devices that a pair shares, and a backup's copies of them (decision 98). The copies
//! are in `devices/NAME.copies` in the state directory, and go with the backup's note. If the VM
//! has local disks, they lie beside those, and are part of its kept copy.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use rackferry_migrator::replication::DeviceCopy;
use rackferry_proto::v1::DiskPlace;
use rustix::fs::{Advice, Mode, OFlags, fadvise};

use crate::disks::IMAGE_LIMIT;
use crate::disks::replica::{ReplicaNote, SharedDevice};
use crate::host::files::unless_missing;
use crate::host::storage::disk_identity::{is_same, place};
use crate::host::storage::version::ImageMark;
use crate::host::storage::{StorageError, blank, folder, image};
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir};
use crate::vm::{Supervisor, VmError, VmManager};

const FOLDER: &str = "devices";

impl VmManager {
    /// Opens a device past the page cache, if it is still that volume.
    pub(crate) async fn open_device(&self, device: &SharedDevice) -> Result<File, StorageError> {
        let policy = self.supervisor.config.policy.clone();
        let wanted = DiskPlace { place: device.bare_volume().to_owned(), ..DiskPlace::default() };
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
                folder::of(&path).and_then(|(parent, name)| folder::create_anew(&parent, name));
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

    /// Keeps them while a rollback is unfinished, or if their note cannot be read: the devices may
    /// hold no whole disk.
    pub(super) async fn remove_device_copies(&self, name: &str) -> Result<(), VmError> {
        let folder = self.device_copies(name);
        let unfinished = match self.replica_note(name) {
            Ok(note) => note.filter(|it| it.is_torn()).map(|it| it.session.0.to_string()),
            Err(_) => Some("unknown".to_owned()),
        };
        blocking(move || {
            let removed = match unfinished {
                Some(pair) => folder::of(&folder).and_then(|(parent, name)| {
                    let kept = name.with_extension(format!("kept-{pair}"));
                    folder::rename(&parent, name, &folder::free_name(&parent, &kept)?)
                }),
                None => folder::unlink_all(&folder),
            };
            unless_missing(removed).map(drop).map_err(at(&folder))
        })
        .await
    }
}
