//! How much is copied with each VM.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use parking_lot::Mutex;
use tracing::debug;

use crate::host::storage::{STORAGE_LIMIT, StorageError, image};
use crate::spec::{DiskFormat, VmSpec};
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
    copied: Mutex<HashMap<String, Copied>>,
}

/// The images whose contents go along with a VM, and the bytes that each takes.
#[derive(Clone, Debug, Default)]
pub struct Copied {
    pub disks: Vec<(PathBuf, u64)>,
    pub bases: Vec<(PathBuf, u64)>,
    /// What the bases take that are merged into the copies. A domain's are not: they cross only if
    /// its target lacks them, which their sketches show.
    pub merged_bytes: u64,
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
    pub(crate) fn copied_disks(&self) -> HashMap<String, Copied> {
        self.supervisor.disk_sizes.copied.lock().clone()
    }

    /// What the disks of each VM take on storage that go along with it, bytes. Takes no longer than
    /// three calls into storage. Cancel safe.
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
        let copied = vms.iter().zip(disks).map(|(vm, paths)| {
            let sized = paths.iter().map(|path| (path.clone(), known[path]));
            let disks = sized.filter(|(_, takes)| *takes > 0).collect();
            with_bases(self, &vm.spec_toml, disks)
        });
        let copied = join_all(copied).await;
        let names = vms.iter().map(|vm| vm.name.clone());
        *self.supervisor.disk_sizes.copied.lock() = names.zip(copied.clone()).collect();
        let bytes = |(vm, copied): (&VmSummary, &Copied)| {
            let taken =
                copied.disks.iter().map(|(_, takes)| takes).sum::<u64>() + copied.merged_bytes;
            // The coordinator must not give outdated images back, even if their storage hangs or
            // their note cannot be read.
            let may_be_outdated = vm.run_state == VmState::Dead
                && self.supervisor.has_moving_images(&vm.name).unwrap_or(true);
            taken.max(u64::from(may_be_outdated))
        };
        vms.iter().zip(&copied).map(bytes).collect()
    }
}

async fn with_bases(vms: &VmManager, spec: &str, disks: Vec<(PathBuf, u64)>) -> Copied {
    let mut copied = Copied { disks, ..Copied::default() };
    if copied.disks.is_empty() {
        return copied;
    }
    let Ok(spec) = VmSpec::parse(spec) else { return copied };
    // A guest writes what it likes to the start of a raw disk.
    let overlays = spec.writable().filter(|it| {
        it.format() == DiskFormat::Qcow2 && copied.disks.iter().any(|(path, _)| *path == it.path)
    });
    let looks: Vec<_> = overlays.map(|disk| bases_of(vms, &disk.path)).collect();
    for (base, takes) in join_all(looks).await.into_iter().flatten() {
        if vms.supervisor.backend(&spec).is_ok_and(|backend| backend.merges_bases()) {
            copied.merged_bytes += takes;
            copied.bases.push((base, takes));
        } else if vms.may_copy(&spec, &base) {
            copied.bases.push((base, takes));
        }
    }
    copied
}

/// With the bytes that each takes. The VM's checks report a chain that cannot be read.
async fn bases_of(vms: &VmManager, overlay: &Path) -> Vec<(PathBuf, u64)> {
    let look = |overlay: &Path| {
        let sized = |base: PathBuf| fs::metadata(&base).map(|about| (base, about.blocks() * 512));
        image::chain(overlay)?.images.into_iter().map(sized).collect()
    };
    vms.storage().ask_within(STORAGE_LIMIT, overlay, look).await.unwrap_or_else(|why| {
        debug!(image = %overlay.display(), %why, "its bases are not counted");
        Vec::new()
    })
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
