//! The block devices that a pair shares, and a backup's copies of them (decision 98). The copies
//! are in `devices/NAME.copies` in the state directory, and go with the backup's note.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rackferry_migrator::replication::DeviceCopy;
use rackferry_proto::v1::DiskPlace;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::replicas::IMAGE_LIMIT;
use crate::host::files::unless_missing;
use crate::host::storage::StorageError;
use crate::host::storage::disk_identity::{is_same, place};
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir};
use crate::vm::{Supervisor, VmError, VmManager};

const FOLDER: &str = "devices";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedDevice {
    pub path: PathBuf,
    /// The name that it has by itself: after a reboot its path may lead to another device.
    pub volume: String,
}

impl SharedDevice {
    /// The primary's device, which this host should have at `path`.
    pub(crate) fn at(path: &Path, offered: &DiskPlace) -> Self {
        Self { path: path.to_owned(), volume: offered.place.clone() }
    }
}

impl VmManager {
    /// Opens a device past the page cache, if it is still that volume.
    pub(crate) async fn open_device(&self, device: &SharedDevice) -> Result<File, StorageError> {
        let policy = self.supervisor.config.policy.clone();
        let wanted = DiskPlace { place: device.volume.clone(), ..DiskPlace::default() };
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

    /// Of the device with this index in the VM's note.
    pub(crate) fn device_copy(&self, name: &str, index: usize) -> PathBuf {
        self.supervisor.device_copies(name).join(index.to_string())
    }

    pub(crate) async fn create_device_copy(
        &self,
        name: &str,
        index: usize,
        device: File,
    ) -> Result<DeviceCopy, VmError> {
        let folder = self.supervisor.device_copies(name);
        let path = self.device_copy(name, index);
        blocking(move || {
            fs::create_dir_all(&folder).map_err(at(&folder))?;
            let file =
                File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
            // Up to the state directory.
            folder.ancestors().take(3).try_for_each(sync_dir)?;
            file.and_then(|file| DeviceCopy::new(&path, file, &device)).map_err(at(&path))
        })
        .await
    }
}

impl Supervisor {
    fn device_copies(&self, name: &str) -> PathBuf {
        self.config.state_dir.join(FOLDER).join(format!("{name}.copies"))
    }

    /// Keeps them while a rollback is unfinished: the devices may hold no whole disk.
    pub(super) async fn remove_device_copies(&self, name: &str) -> Result<(), VmError> {
        let folder = self.device_copies(name);
        let unfinished = self.replica_note(name).ok().flatten().filter(|note| note.is_torn());
        blocking(move || {
            let removed = match unfinished {
                Some(note) => {
                    fs::rename(&folder, folder.with_extension(format!("kept-{}", note.session.0)))
                }
                None => fs::remove_dir_all(&folder),
            };
            unless_missing(removed).map(drop).map_err(at(&folder))
        })
        .await
    }
}

/// Of a backup whose devices may be ahead of its checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RollbackStage {
    Due,
    Writing,
}

impl super::ReplicaNote {
    /// Its devices may be rolled back in part.
    pub(crate) fn is_torn(&self) -> bool {
        self.rollback == Some(RollbackStage::Writing)
    }
}
