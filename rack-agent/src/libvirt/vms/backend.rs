//! libvirt as the manager of VMs sees it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use rackferry_agent_core::{Step, definition};
use rackferry_libvirt::disks::{PoolError, Volume};
use rackferry_libvirt::functions::Pool;
use rackferry_libvirt::wire::call;
use tracing::warn;

use super::find_domain;
use crate::host::storage::{Storage, StorageError};
use crate::libvirt::definitions::has_late_bar;
use crate::libvirt::left_images::volume::note_arrived;
use crate::libvirt::{Libvirt, pid};
use crate::metrics::Fallback;
use crate::spec::{Device, VmSpec};
use crate::vm::error::of_domain;
use crate::vm::manager::backend::{Connected, Sought};
use crate::vm::{
    QemuProcess, Role, Status, Supervisor, Toolstack, Vm, VmBackend, VmDir, VmError, VmState,
};

#[async_trait]
impl VmBackend for Libvirt {
    fn runs_already(&self, _spec: &VmSpec) -> bool {
        true
    }

    fn host_devices<'a>(&self, _spec: &'a VmSpec) -> &'a [Device] {
        // libvirt chooses them from its pools.
        &[]
    }

    fn may_copy(&self, _supervisor: &Supervisor, _spec: &VmSpec, path: &Path) -> bool {
        self.is_local(path)
    }

    fn merges_bases(&self) -> bool {
        false
    }

    async fn launch(
        &self,
        supervisor: &Supervisor,
        spec: VmSpec,
        status: Status,
        _confined: bool,
    ) -> Result<Arc<Vm>, VmError> {
        self.launcher(supervisor).take_domain(spec, status).await
    }

    /// The last agent has died while it took the domain over, which may have ended or left since.
    async fn seek(&self, spec: &VmSpec, dir: &VmDir) -> Result<Sought, VmError> {
        let sought = async {
            let client = self.connect().await?;
            let domain = find_domain(&client, spec.name(), dir).await?;
            let active = client.call(call::list_active()).await?;
            let Some(domain) = domain.filter(|it| active.iter().any(|one| one.uuid == it.uuid))
            else {
                return Ok(Sought::Gone);
            };
            let process = pid(&domain).map(QemuProcess::of_pid).transpose()?.flatten();
            anyhow::Ok(process.map_or(Sought::Unseen, Sought::Found))
        };
        sought.await.map_err(of_domain(spec.name()))
    }

    async fn adopt(
        &self,
        spec: &VmSpec,
        dir: &VmDir,
        _status: &Status,
    ) -> Result<Connected, VmError> {
        // Earlier agents have noted the memfds of domains, which QEMU may have mapped privately.
        Ok(Connected { driver: self.domain_driver(spec, dir).await?, memfd: None })
    }

    async fn clean_up(
        &self,
        supervisor: &Supervisor,
        name: &str,
        vm: Option<&Vm>,
        step: Step,
    ) -> Result<(), VmError> {
        let definitions = self.definitions(supervisor);
        let is_confirmed = vm.and_then(|vm| self.driver(vm)).is_some_and(|it| it.is_confirmed());
        if is_confirmed {
            // libvirt has ended it as migrated, and has given its files the right owners.
            definitions.forget_owners(name).await.map_err(of_domain(name))?;
        }
        if step == Step::Quit && !definitions.is_held(name) {
            // An agent of an earlier version has begun its migration.
            let held = async {
                let client = self.connect().await?;
                let dir = supervisor.state.vm(name);
                let Some(domain) = find_domain(&client, name, &dir).await? else {
                    return Ok(());
                };
                definitions.hold_late(name, &domain).await
            };
            held.await.map_err(of_domain(name))?;
        }
        supervisor.withdraw_definition(name).await?;
        if step == Step::Quit {
            let seals = match vm.filter(|_| is_confirmed) {
                Some(vm) => Some(vm.seals_of_stop().await),
                None => None,
            };
            self.leave_images(supervisor, name, seals).await;
        } else {
            Box::pin(self.undo_volumes(supervisor, name)).await;
        }
        Ok(())
    }

    async fn detach(&self, supervisor: &Supervisor, name: &str) -> Result<(), VmError> {
        supervisor.leave_alone(name).await
    }
}

#[async_trait]
impl Toolstack for Libvirt {
    async fn restore_definition(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()> {
        if let Err(why) = note_arrived(supervisor, name) {
            Fallback::LeftImageStays.report(name, format!("{why:#}"));
        }
        self.definitions(supervisor).restore(name).await
    }

    async fn set_barred(
        &self,
        supervisor: &Supervisor,
        name: &str,
        is_barred: bool,
    ) -> anyhow::Result<()> {
        self.definitions(supervisor).set_barred(name, is_barred).await
    }

    async fn restore_definitions(&self, supervisor: &Supervisor) {
        self.hold_adopted(supervisor).await;
        self.hold_barred(supervisor).await;
        for name in self.definitions(supervisor).held() {
            let is_kept =
                supervisor.table.standing(&name).is_some_and(|vm| definition::is_kept(&vm));
            if is_kept && let Some(_taken) = supervisor.table.take(&name).await {
                supervisor.restore_definition(&name).await;
            }
        }
    }

    async fn remove_definition(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()> {
        let definitions = self.definitions(supervisor);
        if supervisor.table.standing(name).is_some_and(|vm| vm.role == Role::Incoming) {
            definitions.await_accepted(name).await?;
        }
        definitions.remove(name).await
    }

    async fn restore_owners(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()> {
        self.definitions(supervisor).restore_owners(name).await
    }

    async fn reclaim_files(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()> {
        self.definitions(supervisor).owners(name)?.restore(name, &supervisor.storage).await;
        Ok(())
    }

    fn daemon(&self) -> Option<u32> {
        let file = Path::new(crate::libvirt::PIDS).join("driver.pid");
        std::fs::read_to_string(file).ok()?.trim().parse().ok()
    }

    fn pid_file(&self, xml: &str) -> anyhow::Result<PathBuf> {
        let name = rackferry_libvirt::identity::domain(xml)?.name;
        Ok(Path::new(crate::libvirt::PIDS).join(format!("{name}.pid")))
    }

    fn pools(&self) -> Vec<Pool> {
        self.pools.lock().clone()
    }

    fn own_folders(&self) -> &[PathBuf] {
        self.local_disks()
    }

    async fn is_own(&self, storage: &Storage, path: &Path) -> Result<bool, StorageError> {
        storage.is_own(self.local_disks(), path).await
    }

    async fn volume_path(&self, volume: &Volume, is_new: bool) -> Result<PathBuf, PoolError> {
        let client =
            self.connect().await.map_err(|error| PoolError::Libvirt(volume.clone(), error))?;
        if is_new { volume.new_path(&client).await } else { volume.path(&client).await }
    }
}

impl Libvirt {
    /// Holds the definitions of domains that an agent of an earlier version has stopped for good.
    async fn hold_adopted(&self, supervisor: &Supervisor) {
        let definitions = self.definitions(supervisor);
        let is_due =
            |vm: &Vm| vm.last_facts().state == VmState::MovedOut && !definitions.is_held(vm.name());
        for vm in supervisor.table.all().into_iter().filter(|vm| is_due(vm)) {
            let Some(driver) = self.driver(&vm) else { continue };
            let name = vm.name();
            let Some(_taken) = supervisor.table.take(name).await else { continue };
            if vm.is_dead() || vm.status().standing.mark.is_none() || !is_due(&vm) {
                continue;
            }
            let held = async {
                definitions.hold(name, driver.domain()).await?;
                definitions.save_owners(name, Vec::new()).await
            };
            if let Err(error) = held.await {
                warn!(vm = name, error = format!("{error:#}"), "its definition is not held");
            }
        }
    }

    /// Holds each definition again that has a bar although its domain belongs here, so that the bar
    /// is lifted. libvirt completes a slow define even after the rollback, and an operator's change
    /// writes back the definition that it has begun with.
    async fn hold_barred(&self, supervisor: &Supervisor) {
        let definitions = self.definitions(supervisor);
        let has_stayed = |vm: &Vm| !vm.is_dead() && definition::is_kept(&vm.status().standing);
        for vm in supervisor.table.all().into_iter().filter(|vm| has_stayed(vm)) {
            let Some(driver) = self.driver(&vm) else { continue };
            let name = vm.name();
            let held = async {
                if has_late_bar(driver.domain(), vm.status().standing.generation > 0).await?
                    && let Some(_taken) = supervisor.table.take(name).await
                    && has_stayed(&vm)
                    && !definitions.is_held(name)
                {
                    definitions.hold_late(name, driver.domain()).await?;
                }
                anyhow::Ok(())
            };
            if let Err(error) = held.await {
                warn!(vm = name, error = format!("{error:#}"), "its definition may keep a bar");
            }
        }
    }
}
