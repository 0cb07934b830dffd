//! The state behind a [`VmManager`](super::VmManager).

use std::collections::HashMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;

use super::ManagerConfig;
use super::disk_sizes::Sizes;
use super::post_copy::PostCopies;
use super::table::{Entry, Table};
use super::unmanaged::{Managed, Unmanaged};
use crate::disks::{Disks, unfinished};
use crate::host::problems::Problems;
use crate::host::programs::Programs;
use crate::host::storage::Storage;
use crate::metrics::Fallback;
use crate::policy::{Breach, Unseen};
use crate::spec::VmSpec;
use crate::vm::error::{NO_LIBVIRT, blocking};
use crate::vm::{Direct, StateDir, Toolstack, VmBackend, VmError, left_images};

/// Starts, adopts and ends VMs. Its work is not cancel safe, so the manager runs it in tasks.
#[derive(Debug)]
pub(crate) struct Supervisor {
    pub config: ManagerConfig,
    pub state: Arc<StateDir>,
    pub storage: Storage,
    pub disks: Disks,
    pub table: Table,
    pub(super) programs: Programs,
    pub(super) unmanaged: Unmanaged,
    pub(super) disk_sizes: Sizes,
    pub(super) post_copies: PostCopies,
    /// `None` without `[libvirt]` in the settings.
    pub(super) toolstack: Option<Arc<dyn Toolstack>>,
    /// Folders whose disks are copied along with VMs that are no domains.
    pub(super) local_disks: Vec<PathBuf>,
    pub left_images: left_images::Shared,
    pub problems: Problems,
}

impl Supervisor {
    pub(super) fn new(
        config: ManagerConfig,
        state: Arc<StateDir>,
        toolstack: Option<Arc<dyn Toolstack>>,
        local_disks: Vec<PathBuf>,
    ) -> Self {
        let storage = Storage::default();
        Self {
            disks: Disks::new(config.state_dir.clone(), storage.clone(), config.policy.clone()),
            programs: Programs::new(config.qemu_uids),
            config,
            state,
            storage,
            table: Table::default(),
            unmanaged: Unmanaged::default(),
            disk_sizes: Sizes::default(),
            post_copies: PostCopies::default(),
            toolstack,
            local_disks,
            left_images: left_images::Shared::default(),
            problems: Problems::default(),
        }
    }

    pub(super) fn backend(&self, spec: &VmSpec) -> Result<&dyn VmBackend, VmError> {
        if !spec.is_domain() {
            return Ok(&Direct);
        }
        let missing = || VmError::Domain { name: spec.name().to_owned(), why: NO_LIBVIRT.into() };
        Ok(self.toolstack.as_deref().ok_or_else(missing)?)
    }

    pub(super) async fn breaches(&self, spec: &VmSpec) -> Result<Vec<Breach>, Unseen> {
        self.config.policy.breaches(spec, &self.config.qemu, &self.storage).await
    }

    pub(super) fn managed(&self) -> Managed {
        let mut managed = Managed::default();
        for (name, entry) in self.table.lock().iter() {
            match &entry.vm {
                Some(vm) => managed.pids.extend(vm.status().process.map(|process| process.pid)),
                None if entry.reserved > 0 => managed.folders.push(self.state.vm(name)),
                None => {}
            }
        }
        managed
    }

    pub(super) fn free_bytes(&self, table: &HashMap<String, Entry>) -> u64 {
        let used = table.values().map(Entry::counted_bytes).sum();
        self.config.memory_ceiling_bytes.saturating_sub(used)
    }

    pub async fn remove_dir(&self, name: &str) -> Result<(), VmError> {
        self.remove_copies(name).await?;
        self.of_folder(name, StateDir::remove).await
    }

    /// Removes the copies of disks that a VM has not run from, before its folder goes.
    pub(super) async fn remove_copies(&self, name: &str) -> Result<(), VmError> {
        let dir = self.state.vm(name);
        let remove = move || {
            let status = || dir.read_status().map_err(std::io::Error::other);
            Ok(dir.copies().remove_unused(|| Ok(status()?.standing.may_have_run(true))))
        };
        let unknown = match blocking(remove).await? {
            Ok(spared) => {
                for (path, why) in spared {
                    self.disks.spare(name, &path, why).await;
                }
                return Ok(());
            }
            Err(unknown) => unknown,
        };
        if self.table.standing(name).is_some_and(|standing| standing.may_have_run(true)) {
            return Ok(());
        }
        // Without the record, any local disk of the VM may be a copy.
        Fallback::LeftImageStays.report(name, &unknown);
        let spec = self.state.vm(name).read_spec().ok().and_then(|it| VmSpec::parse(&it).ok());
        let Some(spec) = spec else { return Ok(()) };
        let backend = self.backend(&spec)?;
        for disk in Vec::from_iter(spec.writable()) {
            if backend.may_copy(self, &spec, &disk.path) {
                self.disks.spare(name, &disk.path, &unknown).await;
                self.disks.spare(name, &unfinished(&disk.path), &unknown).await;
            }
        }
        Ok(())
    }

    /// Does something to the folder of a VM, where that may block.
    pub(super) async fn of_folder(
        &self,
        name: &str,
        work: impl FnOnce(&StateDir, &str) -> Result<(), VmError> + Send + 'static,
    ) -> Result<(), VmError> {
        let state = Arc::clone(&self.state);
        let name = name.to_owned();
        blocking(move || work(&state, &name)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::devices::HostDevices;
    use crate::host::user::QemuUids;
    use crate::policy::Policy;
    use crate::spec::Qemu;

    #[test]
    fn two_vms_do_not_both_get_the_room_for_one() {
        const ROOM: u64 = 64 << 20;
        let folder = tempfile::tempdir().unwrap();
        let state = Arc::new(StateDir::open(folder.path()).unwrap());
        let config = ManagerConfig {
            state_dir: folder.path().to_owned(),
            memory_ceiling_bytes: ROOM,
            qemu: Qemu::default(),
            policy: Policy::default(),
            preallocate: None,
            qemu_uids: QemuUids::default(),
            devices: HostDevices::default(),
        };
        let spec = |name| VmSpec::parse(&format!("name = 'vm{name}'\nmemory = '64MiB'")).unwrap();
        let specs: Vec<_> = (0..4).map(spec).collect();
        for _ in 0..500 {
            let supervisor = Supervisor::new(config.clone(), state.clone(), None, Vec::new());
            let start = std::sync::Barrier::new(specs.len());
            let reserve = |spec| {
                start.wait();
                supervisor.reserve(spec, false).is_ok()
            };
            let got = std::thread::scope(|scope| {
                let all: Vec<_> = specs.iter().map(|spec| scope.spawn(|| reserve(spec))).collect();
                all.into_iter().map(|one| one.join().unwrap()).collect::<Vec<_>>()
            });
            assert_eq!(got.iter().filter(|got| **got).count(), 1);
        }
    }
}
