//! Who runs a VM's QEMU: the agent, or libvirt (decision 85).

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use rackferry_agent_core::Step;
use rackferry_libvirt::disks::{PoolError, Volume};
use rackferry_libvirt::functions::Pool;
use rackferry_migrator::qmp::Qmp;

use super::begin::arranged;
use super::process_behind;
use crate::host::storage::{Storage, StorageError};
use crate::spec::{Device, VmSpec};
use crate::vm::driver::{ANSWER_LIMIT, Driver, of_qemu};
use crate::vm::error::Named;
use crate::vm::{QemuProcess, Status, Supervisor, Vm, VmDir, VmError};

/// The backend of QEMUs whose monitor is the agent's. Each layer implements its trait for it.
#[derive(Debug)]
pub(crate) struct Direct;

/// Both implementations of one layer's trait.
#[derive(Clone, Debug)]
pub(crate) struct Backends<T> {
    pub direct: T,
    pub libvirt: T,
}

impl<T> Backends<T> {
    pub fn of(&self, spec: &VmSpec) -> &T {
        if spec.is_domain() { &self.libvirt } else { &self.direct }
    }
}

/// The QEMU of a VM that is being adopted.
pub(crate) struct Connected {
    pub driver: Arc<dyn Driver>,
    /// The name of the memfd through which the agent may use guest memory.
    pub memfd: Option<String>,
}

/// What a new agent finds of a VM's QEMU before it asks the monitor.
pub(crate) enum Sought {
    Found(QemuProcess),
    /// It may run, but its process is not known.
    Unseen,
    Gone,
}

/// What depends on who runs a VM's QEMU, before the VM has its [`Driver`] and afterwards.
#[async_trait]
pub(crate) trait VmBackend: Debug + Send + Sync {
    /// Whether others have started the VM, so that the agent only takes it over.
    fn runs_already(&self, spec: &VmSpec) -> bool;

    /// The devices that the VM gets from the agent's settings.
    fn host_devices<'a>(&self, spec: &'a VmSpec) -> &'a [Device];

    /// Whether a disk at this path may be copied along with its VM.
    fn may_copy(&self, supervisor: &Supervisor, spec: &VmSpec, path: &Path) -> bool;

    /// Whether the copy of a disk includes its bases, instead of naming them.
    fn merges_bases(&self) -> bool;

    /// Makes the VM's folder, and starts its QEMU or takes it over. Called with the name taken.
    async fn launch(
        &self,
        supervisor: &Supervisor,
        spec: VmSpec,
        status: Status,
        confined: bool,
    ) -> Result<Arc<Vm>, VmError>;

    /// Looks for the QEMU of a VM that others have started, and whose status names no process.
    async fn seek(&self, _spec: &VmSpec, _dir: &VmDir) -> Result<Sought, VmError> {
        Ok(Sought::Unseen)
    }

    /// Reaches the QEMU of a VM that an earlier agent has left.
    async fn adopt(
        &self,
        spec: &VmSpec,
        dir: &VmDir,
        status: &Status,
    ) -> Result<Connected, VmError>;

    /// The process of an adopted VM whose status names none.
    fn find_process(&self, _driver: &dyn Driver) -> Result<Option<QemuProcess>, VmError> {
        Ok(None)
    }

    /// The machine type of an adopted VM, and its spec with what an earlier agent has not saved.
    async fn examine(
        &self,
        _driver: &dyn Driver,
        spec: VmSpec,
        _status: &Status,
    ) -> Result<(String, VmSpec), VmError> {
        Ok((spec.machine().to_owned(), spec))
    }

    /// Removes what could start the VM again, after `step` has ended its QEMU. `vm` is `None` if it
    /// was never adopted. Called with the name taken.
    async fn clean_up(
        &self,
        _supervisor: &Supervisor,
        _name: &str,
        _vm: Option<&Vm>,
        _step: Step,
    ) -> Result<(), VmError> {
        Ok(())
    }

    /// Keeps a VM that its operator detaches from being taken over again.
    async fn detach(&self, _supervisor: &Supervisor, _name: &str) -> Result<(), VmError> {
        Ok(())
    }
}

#[async_trait]
impl VmBackend for Direct {
    fn runs_already(&self, spec: &VmSpec) -> bool {
        spec.attach().is_some()
    }

    fn host_devices<'a>(&self, spec: &'a VmSpec) -> &'a [Device] {
        spec.devices()
    }

    fn may_copy(&self, supervisor: &Supervisor, spec: &VmSpec, path: &Path) -> bool {
        // The block nodes of a QEMU that others have started are not known.
        spec.attach().is_none()
            && supervisor.local_disks.iter().any(|folder| path.starts_with(folder))
    }

    fn merges_bases(&self) -> bool {
        true
    }

    async fn launch(
        &self,
        supervisor: &Supervisor,
        spec: VmSpec,
        status: Status,
        confined: bool,
    ) -> Result<Arc<Vm>, VmError> {
        if status.attached {
            supervisor.attach(spec, status).await
        } else {
            supervisor.boot(spec, status, confined, &[]).await
        }
    }

    async fn adopt(
        &self,
        spec: &VmSpec,
        dir: &VmDir,
        status: &Status,
    ) -> Result<Connected, VmError> {
        let socket = match spec.attach().filter(|_| status.attached) {
            Some(attach) => attach.qmp.clone(),
            None => dir.qmp_socket(),
        };
        let qmp = Qmp::connect_within(&socket, ANSWER_LIMIT).await.of_vm(spec.name())?;
        let qmp = if status.attached { qmp } else { qmp.naming(spec.fd_sets()) };
        Ok(Connected { driver: of_qemu(qmp), memfd: status.memfd.clone() })
    }

    fn find_process(&self, driver: &dyn Driver) -> Result<Option<QemuProcess>, VmError> {
        process_behind(&driver.monitor())
    }

    async fn examine(
        &self,
        driver: &dyn Driver,
        spec: VmSpec,
        status: &Status,
    ) -> Result<(String, VmSpec), VmError> {
        let qmp = driver.monitor();
        let machine = qmp.machine_type().await.of_vm(spec.name())?;
        Ok((machine, if status.attached { arranged(spec, &qmp).await } else { spec }))
    }
}

/// A backend that has definitions, disks and devices of its own, which exist without a VM: libvirt.
#[async_trait]
pub(crate) trait Toolstack: VmBackend {
    /// Restores the autostart that a migration or a pair holds under this name.
    async fn restore_definition(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()>;

    /// Sets whether the definition that a pair holds under this name refuses to start.
    async fn set_barred(
        &self,
        supervisor: &Supervisor,
        name: &str,
        is_barred: bool,
    ) -> anyhow::Result<()>;

    /// Restores autostart wherever that is overdue: libvirt was down, or an agent was killed.
    async fn restore_definitions(&self, supervisor: &Supervisor);

    /// Removes the definition that is held under this name.
    async fn remove_definition(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()>;

    /// Gives the shared files of a held definition back to the other host's QEMU.
    async fn restore_owners(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()>;

    /// Gives the shared files of a held definition back to the QEMU here.
    async fn reclaim_files(&self, supervisor: &Supervisor, name: &str) -> anyhow::Result<()>;

    /// The process that starts its QEMUs, or last did.
    fn daemon(&self) -> Option<u32>;

    /// The file that exists while the domain of this XML has a QEMU.
    fn pid_file(&self, xml: &str) -> anyhow::Result<PathBuf>;

    /// The networks that hand out virtual functions, as last seen.
    fn pools(&self) -> Vec<Pool>;

    /// The folders that the settings call this host's own.
    fn own_folders(&self) -> &[PathBuf];

    /// Whether a disk is this host's own, or would be if it were made. Shared storage that is
    /// mounted or linked below a local folder is not, nor is a block device. Cancel safe.
    async fn is_own(&self, storage: &Storage, path: &Path) -> Result<bool, StorageError>;

    /// Where a volume is, or would be if it `is_new`.
    async fn volume_path(&self, volume: &Volume, is_new: bool) -> Result<PathBuf, PoolError>;
}
