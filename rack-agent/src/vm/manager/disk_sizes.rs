//! How much is copied with each domain.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use parking_lot::Mutex;

use crate::host::storage::StorageError;
use crate::spec::VmSpec;
use crate::vm::{VmManager, VmState, VmSummary};

/// What is known of the disks that go along. The locks are held for look-ups only.
#[derive(Debug, Default)]
pub struct Sizes {
    /// What each took on storage when that answered last, bytes.
    taken: Mutex<HashMap<PathBuf, u64>>,
    /// Those that are volumes of pools, by VM, as its last check or attempt has found them: specs
    /// do not name them.
    volumes: Mutex<HashMap<String, Vec<PathBuf>>>,
    /// Those that took any space at the last report, by VM.
    copied: Mutex<HashMap<String, Vec<PathBuf>>>,
}

impl Sizes {
    /// The volumes of these VMs; those of others are forgotten.
    fn volumes_of(&self, vms: &[VmSummary]) -> HashMap<String, Vec<PathBuf>> {
        let mut volumes = self.volumes.lock();
        volumes.retain(|name, _| vms.iter().any(|vm| vm.name == *name));
        volumes.clone()
    }

    /// Takes what storage says of all disks, and gives what is known of them.
    fn renew(&self, said: Vec<(PathBuf, Result<u64, StorageError>)>) -> HashMap<PathBuf, u64> {
        let mut last = self.taken.lock();
        let known = |(path, taken): (PathBuf, Result<u64, StorageError>)| {
            let bytes = match taken {
                Ok(bytes) => bytes,
                Err(StorageError::Failed(_)) => 0,
                Err(StorageError::Hangs | StorageError::Full) => {
                    last.get(&path).copied().unwrap_or_default()
                }
            };
            (path, bytes)
        };
        let known: HashMap<_, _> = said.into_iter().map(known).collect();
        last.clone_from(&known);
        known
    }
}

impl VmManager {
    /// These volumes go along with a domain.
    pub(crate) fn note_volumes(&self, vm: &str, paths: Vec<PathBuf>) {
        let mut volumes = self.supervisor.disk_sizes.volumes.lock();
        volumes.insert(vm.to_owned(), paths);
    }

    /// The disks that [`Self::copied_disk_bytes`] has last counted, by VM.
    pub(crate) fn copied_disks(&self) -> HashMap<String, Vec<PathBuf>> {
        self.supervisor.disk_sizes.copied.lock().clone()
    }

    /// What the disks of each VM take on storage that go along with it, bytes. Takes no longer than
    /// two calls into storage. Cancel safe.
    pub async fn copied_disk_bytes(&self, vms: &[VmSummary]) -> Vec<u64> {
        let mut volumes = self.supervisor.disk_sizes.volumes_of(vms);
        let of_vm = |vm: &VmSummary| {
            [along(self, &vm.spec_toml), volumes.remove(&vm.name).unwrap_or_default()].concat()
        };
        let disks: Vec<_> = vms.iter().map(of_vm).collect();
        let looks = disks.iter().flatten().cloned().map(|path| async move {
            let taken = taken(self, &path).await;
            (path, taken)
        });
        let known = self.supervisor.disk_sizes.renew(join_all(looks).await);
        let copied = vms.iter().zip(disks.clone()).map(|(vm, mut paths)| {
            paths.retain(|path| known[path] > 0);
            (vm.name.clone(), paths)
        });
        *self.supervisor.disk_sizes.copied.lock() = copied.collect();
        let bytes = |(vm, disks): (&VmSummary, &Vec<PathBuf>)| {
            let taken: u64 = disks.iter().filter_map(|path| known.get(path)).sum();
            // The coordinator must not give outdated images back, even if their storage hangs or
            // their note cannot be read.
            let may_be_outdated = vm.run_state == VmState::Dead
                && self.supervisor.has_moving_images(&vm.name).unwrap_or(true);
            taken.max(u64::from(may_be_outdated))
        };
        vms.iter().zip(&disks).map(bytes).collect()
    }
}

/// Nothing of shared storage below a local folder.
async fn taken(vms: &VmManager, path: &Path) -> Result<u64, StorageError> {
    if vms.is_own_disk(path).await? { vms.storage().taken(path).await } else { Ok(0) }
}

/// Disks of a spec that may go along with their domain.
fn along(vms: &VmManager, spec: &str) -> Vec<PathBuf> {
    let Ok(spec) = VmSpec::parse(spec) else { return Vec::new() };
    let needs = spec.needs();
    let disks = needs.disks.iter().filter(|path| vms.may_copy(&spec, path));
    disks.map(|path| path.to_path_buf()).collect()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn of_storage_that_does_not_answer_the_last_word_counts() {
        let sizes = Sizes::default();
        let say = |taken| sizes.renew(vec![("/srv/a".into(), taken)])[&PathBuf::from("/srv/a")];
        assert_eq!(say(Err(StorageError::Hangs)), 0);
        assert_eq!(say(Ok(7)), 7);
        assert_eq!(say(Err(StorageError::Hangs)), 7);
        assert_eq!(say(Err(StorageError::Full)), 7);
        assert_eq!(say(Err(StorageError::Failed(io::ErrorKind::NotFound.into()))), 0);
        assert_eq!(say(Err(StorageError::Hangs)), 0, "it is gone");
    }
}
