//! What checks ask this host about the path of a disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context, Result};
use rackferry_libvirt::disks::{PoolError, Volume};

use crate::disks::DiskError;
use crate::disks::IMAGE_LIMIT;
use crate::disks::arriving::{Copies, Room};
use crate::disks::prepared::Prepared;
use crate::host::files::unless_missing;
use crate::host::storage::users::permitted;
use crate::host::storage::{STORAGE_LIMIT, StorageError, folder};
use crate::policy::Breach;
use crate::spec::{Disk, VmSpec};
use crate::vm::{Role, StateDir, Supervisor, VmDir, VmManager};

impl VmDir {
    /// The copies of disks that were made for the VM.
    pub(crate) fn copies(&self) -> Copies {
        Copies::of(self.path())
    }
}

impl StateDir {
    /// What the file system of a path has for the disks of all VMs that arrive. What prepared
    /// blocks take counts as free. Blocks.
    pub(crate) fn room(&self, path: &Path) -> io::Result<Room> {
        let mut all = self.all().map_err(io::Error::other)?;
        all.retain(|(_, dir)| dir.read_status().is_ok_and(|it| it.standing.role == Role::Incoming));
        let room = Room::at(path, &Vec::from_iter(all.iter().map(|(_, dir)| dir.copies())))?;
        Ok(Room { free: room.free + self.prepared.taken_on(room.device), ..room })
    }

    /// As [`Self::room`], for a caller who is about to write those disks, and `more` bytes. If all
    /// that fits, prepared blocks give way to it. Otherwise they still leave the reserve to disks
    /// that grow. Blocks.
    pub(crate) fn make_room(&self, path: &Path, more: u64) -> io::Result<Room> {
        let room = self.room(path)?;
        let needed = room.to_come.saturating_add(more);
        self.prepared.give_way(path, room.device, if needed <= room.free { needed } else { 0 })?;
        Ok(room)
    }
}

impl Supervisor {
    async fn is_own_disk(&self, path: &Path) -> Result<bool, StorageError> {
        if self.storage.is_own(&self.local_disks, path).await? {
            return Ok(true);
        }
        let Some(toolstack) = &self.toolstack else { return Ok(false) };
        toolstack.is_own(&self.storage, path).await
    }

    /// The folder itself, or the one below which it would be made. A folder that `local_disks` names
    /// is never made: its file system may not be mounted.
    async fn nearest_folder(&self, folder: &Path) -> Result<PathBuf, StorageError> {
        let nearest = self.storage.ask(folder, nearest).await?;
        let of_domains = self.toolstack.iter().flat_map(|it| it.own_folders());
        let lacks_named = of_domains
            .chain(&self.local_disks)
            .any(|named| folder.starts_with(named) && !nearest.starts_with(named));
        let is_made = nearest != folder && !lacks_named && self.is_own_disk(&nearest).await?;
        Ok(if is_made { nearest } else { folder.to_owned() })
    }

    /// Makes the missing folders between one of `local_disks` and a file of a VM.
    pub(crate) async fn make_folders(&self, vm: &str, file: &Path) -> Result<(), DiskError> {
        let folder = file.parent().unwrap_or(file);
        let failed =
            |source| DiskError::Image { vm: vm.to_owned(), path: folder.to_owned(), source };
        let mut path = self.nearest_folder(folder).await.map_err(failed)?;
        for name in folder.iter().skip(path.iter().count()) {
            path.push(name);
            self.disks.in_folder(vm, &path, folder::make_folder).await?;
        }
        Ok(())
    }
}

/// The longest part of a path that exists; the path itself if it has a `..`. Blocks.
fn nearest(path: &Path) -> io::Result<PathBuf> {
    for part in path.ancestors().filter(|_| path.iter().all(|name| name != "..")) {
        if unless_missing(permitted(|| fs::symlink_metadata(part)))?.is_some() {
            return Ok(part.to_owned());
        }
    }
    Ok(path.to_owned())
}

impl VmManager {
    /// What an enforced policy has against the path of a disk. Cancel safe.
    pub async fn breach_of_disk(&self, path: &Path) -> Result<Option<Breach>, StorageError> {
        self.supervisor.config.policy.breach_of_disk(path, &self.supervisor.storage).await
    }

    /// What the file system of a folder has for disks that are copied along. Cancel safe.
    pub async fn room_for_disks(&self, folder: &Path) -> Result<Room, StorageError> {
        let state = Arc::clone(&self.supervisor.state);
        let look = move |folder: &Path| state.room(folder);
        let folder = self.supervisor.nearest_folder(folder).await?;
        self.storage().ask_within(STORAGE_LIMIT, &folder, look).await
    }

    /// As [`Self::room_for_disks`], before a file of so many bytes is written. Cancel safe.
    pub(crate) async fn make_room_for_file(
        &self,
        folder: &Path,
        bytes: u64,
    ) -> Result<Room, StorageError> {
        let state = Arc::clone(&self.supervisor.state);
        let make = move |folder: &Path| state.make_room(folder, bytes);
        self.storage().ask_within(IMAGE_LIMIT, folder, make).await
    }

    /// The blocks that this host holds of disks which are still to come.
    pub(crate) fn prepared(&self) -> &Prepared {
        &self.supervisor.state.prepared
    }

    /// Whether a disk of this spec may be copied along with its VM, by its path alone.
    pub(crate) fn may_copy(&self, spec: &VmSpec, path: &Path) -> bool {
        let supervisor = self.supervisor();
        supervisor.backend(spec).is_ok_and(|backend| backend.may_copy(supervisor, spec, path))
    }

    /// The disks that go along with a VM that is no domain. They need not exist. Cancel safe.
    pub(crate) async fn own_disks<'a>(&self, spec: &'a VmSpec) -> Result<Vec<&'a Disk>> {
        let mut own = Vec::new();
        for disk in Vec::from_iter(spec.writable()) {
            let shown = || disk.path.display().to_string();
            if self.may_copy(spec, &disk.path)
                && self.is_own_disk(&disk.path).await.with_context(shown)?
            {
                own.push(disk);
            }
        }
        Ok(own)
    }

    /// Whether the settings call a disk this host's own, whichever VM has it. Cancel safe.
    pub(crate) async fn is_own_disk(&self, path: &Path) -> Result<bool, StorageError> {
        self.supervisor.is_own_disk(path).await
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::ManagerConfig;
    use crate::vm::manager::tests::open_in;

    #[tokio::test]
    async fn a_named_folder_is_not_made_even_below_another() {
        let temp = tempfile::tempdir().unwrap();
        let config = open_in(&temp.path().join("first")).await.supervisor.config.clone();
        let config = ManagerConfig { state_dir: temp.path().join("state"), ..config };
        let named = vec![temp.path().to_owned(), temp.path().join("fast")];
        let vms = VmManager::open_with(config, None, named).await.unwrap().0;
        for (folder, is_made) in [("web/a", true), ("fast", false), ("fast/web", false)] {
            let folder = temp.path().join(folder);
            let found = vms.supervisor.nearest_folder(&folder).await.unwrap();
            assert_eq!(found != folder, is_made, "{folder:?}");
        }
    }

    #[test]
    fn folders_are_made_only_along_a_straight_path() {
        let temp = tempfile::tempdir().unwrap();
        assert_eq!(nearest(&temp.path().join("a/b")).unwrap(), temp.path());
        let crooked = temp.path().join("../a/b");
        assert_eq!(nearest(&crooked).unwrap(), crooked);
    }
}
