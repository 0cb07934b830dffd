//! What checks ask this host about the path of a disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use rackferry_libvirt::disks::{PoolError, Volume};

use crate::host::storage::{STORAGE_LIMIT, StorageError};
use crate::policy::Breach;
use crate::spec::VmSpec;
use crate::vm::VmManager;
use crate::vm::copies::{self, Room};

impl VmManager {
    /// What an enforced policy has against the path of a disk. Cancel safe.
    pub async fn breach_of_disk(&self, path: &Path) -> Result<Option<Breach>, StorageError> {
        self.supervisor.config.policy.breach_of_disk(path, &self.supervisor.storage).await
    }

    /// What the file system of a folder has for disks that are copied along. Cancel safe.
    pub async fn room_for_disks(&self, folder: &Path) -> Result<Room, StorageError> {
        let state = Arc::clone(&self.supervisor.state);
        let look = move |folder: &Path| copies::room(&state, folder);
        self.storage().ask_within(STORAGE_LIMIT, folder, look).await
    }

    /// Whether a disk of this spec may be copied along with its VM, by its path alone.
    pub(crate) fn may_copy(&self, spec: &VmSpec, path: &Path) -> bool {
        self.supervisor.backend(spec).is_ok_and(|backend| backend.may_copy(path))
    }

    /// Whether the settings call a disk this host's own, whichever VM has it. Cancel safe.
    pub(crate) async fn is_own_disk(&self, path: &Path) -> Result<bool, StorageError> {
        let Some(toolstack) = &self.supervisor.toolstack else { return Ok(false) };
        toolstack.is_own(self.storage(), path).await
    }

    /// Where a volume is, or would be if it `is_new`; `None` on a host without pools.
    pub(crate) async fn volume_path(
        &self,
        volume: &Volume,
        is_new: bool,
    ) -> Option<Result<PathBuf, PoolError>> {
        Some(self.supervisor.toolstack.as_ref()?.volume_path(volume, is_new).await)
    }
}
