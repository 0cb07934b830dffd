//! All VMs of this host.

mod act;
mod adopt;
pub(crate) mod backend;
mod begin;
mod confine;
mod copies_seen;
mod definitions;
mod descriptors;
mod detach;
mod devices;
mod disk_sizes;
mod duties;
mod elsewhere;
mod end;
mod expected;
mod kept;
pub(crate) mod left;
mod local_disks;
mod moving_images;
pub(crate) mod post_copy;
mod replace;
mod replicas;
pub(crate) mod restarted;
mod resume;
mod shared;
mod shared_devices;
mod shields;
mod standstill;
mod supervisor;
pub(crate) mod table;
pub(super) mod unmanaged;

pub use adopt::{Adoption, DeadVm};
pub use duties::duties;
pub(crate) use end::Destruction;
pub(crate) use moving_images::end_mirrors;
pub(crate) use shared::DiskKind;
pub(crate) use supervisor::Supervisor;

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::join_all;
use rackferry_agent_core::{Preparation, start};
use rackferry_migrator::memory::Preallocate;
use rackferry_migrator::qmp::Qmp;
use tokio::sync::watch;

use super::error::blocking;
use super::{
    Act, LocalRole, Mark, MigrationId, QemuProcess, Side, StateDir, Status, Toolstack, Vm, VmError,
    VmState, VmSummary,
};
use crate::host::devices::HostDevices;
use crate::host::programs::Programs;
use crate::host::storage::Storage;
use crate::host::user::QemuUids;
use crate::policy::{Breach, Policy, Unseen};
use crate::spec::{Qemu, VmSpec};
use table::Taken;

/// What the VMs of a host need to know about it.
#[derive(Clone, Debug)]
pub struct ManagerConfig {
    /// Folder of everything that outlives the agent.
    pub state_dir: PathBuf,
    /// Bytes of memory all guests together may have.
    pub memory_ceiling_bytes: u64,
    /// QEMU for specs that name none.
    pub qemu: Qemu,
    /// What is done ahead with the memory of arriving VMs; `None`: nothing.
    pub preallocate: Option<Preallocate>,
    /// What specs may have on this host.
    pub policy: Policy,
    /// The users that QEMUs run as.
    pub qemu_uids: QemuUids,
    /// Devices that VMs can have.
    pub devices: HostDevices,
}

/// The VMs of this host. Clones share them.
#[derive(Clone, Debug)]
pub struct VmManager {
    supervisor: Arc<Supervisor>,
}

impl VmManager {
    /// Takes the state directory and adopts the VMs that run since an earlier agent.
    pub async fn open(config: ManagerConfig) -> Result<(Self, Adoption), VmError> {
        Self::open_with(config, None, Vec::new()).await
    }

    /// Like [`Self::open`], on a host with domains to manage, or with folders of local disks.
    pub(crate) async fn open_with(
        config: ManagerConfig,
        toolstack: Option<Arc<dyn Toolstack>>,
        local_disks: Vec<PathBuf>,
    ) -> Result<(Self, Adoption), VmError> {
        let path = config.state_dir.clone();
        let state = blocking(move || StateDir::open(&path)).await?;
        let supervisor = Arc::new(Supervisor::new(config, Arc::new(state), toolstack, local_disks));
        let adoption = adopt::adopt_all(&supervisor).await?;
        let weak = Arc::downgrade(&supervisor);
        tokio::spawn(super::logs::keep_small(move || Some(weak.upgrade()?.table.logs())));
        Ok((Self { supervisor }, adoption))
    }

    /// Starts a VM and lets it run; one with an `[attach]` section is attached to instead.
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// The name is taken, it does not fit, QEMU does not take it. Nothing is left behind.
    pub async fn start(&self, spec: VmSpec, generation: u64) -> Result<Arc<Vm>, VmError> {
        let attached = self.supervisor.backend(&spec)?.runs_already(&spec);
        let status = Status::new(LocalRole::owned(generation), attached);
        self.detached(async move |supervisor| {
            let vm = supervisor.add(spec, status).await?;
            supervisor.set_elsewhere(vm.name(), false).await;
            Ok(vm)
        })
        .await
    }

    /// Makes everything ready for a VM to arrive: memory, and a QEMU that listens at
    /// [`Vm::arrival_socket`]. If this migration's VM is there already, that is it.
    ///
    /// Cancel safe: once polled it is carried out.
    pub async fn prepare_incoming(
        &self,
        spec: VmSpec,
        migration: MigrationId,
        generation: u64,
    ) -> Result<Arc<Vm>, VmError> {
        let mark = Mark { migration, generation, side: Side::Target };
        self.prepare(spec, LocalRole::incoming(mark)).await
    }

    /// Starts a QEMU that waits for its migration stream.
    pub(crate) async fn prepare(
        &self,
        spec: VmSpec,
        standing: LocalRole,
    ) -> Result<Arc<Vm>, VmError> {
        let status = Status::new(standing, false);
        self.detached(async move |supervisor| supervisor.add(spec, status).await).await
    }

    /// For backends, which add and remove VMs.
    pub(crate) fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// The VM of this name.
    pub fn get(&self, name: &str) -> Result<Arc<Vm>, VmError> {
        self.supervisor.table.get(name).ok_or_else(|| VmError::Unknown { name: name.to_owned() })
    }

    /// What is written down about the VM of this name, also if it is dead or its QEMU does not
    /// answer.
    #[must_use]
    pub fn standing(&self, name: &str) -> Option<LocalRole> {
        self.supervisor.table.standing(name)
    }

    /// All VMs that this agent manages, in no order.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Vm>> {
        self.supervisor.table.all()
    }

    /// All VMs, by name, each with its state. Takes at most about 300 ms. Cancel safe.
    pub async fn list(&self) -> Vec<VmSummary> {
        let vms = self.all();
        let left: Vec<_> =
            self.supervisor.table.lock().values().filter_map(|e| e.left.clone()).collect();
        let mut list = join_all(vms.iter().map(|vm| vm.summary())).await;
        list.extend(left);
        list.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        list
    }

    /// The VMs that an error of a disk has paused. Cancel safe.
    pub(crate) async fn disk_errors(&self) -> Vec<String> {
        let check = |vm: Arc<Vm>| async move {
            vm.driver.has_disk_error().await.then(|| vm.name().to_owned())
        };
        join_all(self.all().into_iter().map(check)).await.into_iter().flatten().collect()
    }

    /// What [`VmManager::list`] has of one VM.
    pub(crate) async fn summary(&self, name: &str) -> Option<VmSummary> {
        match self.supervisor.table.get(name) {
            Some(vm) => Some(vm.summary().await),
            None => self.supervisor.table.left(name),
        }
    }

    /// Everything of a spec that the host's policy does not let it have. Cancel safe.
    pub async fn breaches(&self, spec: &VmSpec) -> Result<Vec<Breach>, Unseen> {
        self.supervisor.breaches(spec).await
    }

    /// The way to files that other hosts share.
    #[must_use]
    pub fn storage(&self) -> &Storage {
        &self.supervisor.storage
    }

    /// The QEMU programs of this host, and what they support.
    #[must_use]
    pub fn programs(&self) -> &Programs {
        &self.supervisor.programs
    }

    /// Bytes still free for guests.
    #[must_use]
    pub fn memory_free_bytes(&self) -> u64 {
        self.supervisor.free_bytes(&self.supervisor.table.lock())
    }

    /// Whether memory is promised to the VM of this name. That begins before its QEMU is started.
    #[must_use]
    pub fn has_memory_for(&self, name: &str) -> bool {
        self.supervisor.table.lock().get(name).is_some_and(|entry| entry.counted_bytes() > 0)
    }

    /// Rises whenever [`VmManager::list`] may have changed.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.supervisor.table.changes.subscribe()
    }

    /// Does something to the VM of a migration, if the rules allow it as the VM is now. Gives false
    /// if there is none, so may be repeated.
    ///
    /// Cancel safe: once polled it is carried out.
    pub async fn act(&self, act: &Act) -> Result<bool, VmError> {
        let act = act.clone();
        self.detached(async move |supervisor| supervisor.act(&act).await).await
    }

    /// Name of the VM that something is to be done to.
    #[must_use]
    pub fn concerned(&self, act: &Act) -> Option<String> {
        self.supervisor.table.concerned(act)
    }

    /// Ends a VM: the wish of its operator, never part of a migration. No error if there is none.
    /// `force` ends it even if it takes part in a migration.
    ///
    /// Cancel safe: once polled it is carried out.
    pub async fn destroy(&self, name: &str, force: bool) -> Result<(), VmError> {
        self.destroy_as(name, Destruction { force, unless_running: false }).await
    }

    /// As [`Self::destroy`], with all of the operator's conditions.
    pub(crate) async fn destroy_as(&self, name: &str, how: Destruction) -> Result<(), VmError> {
        let name = name.to_owned();
        self.detached(async move |supervisor| {
            // With the name taken: a migration cannot begin meanwhile.
            match supervisor.table.take(&name).await {
                None => Ok(()),
                Some((_busy, taken)) => supervisor.destroy(&taken, how).await,
            }
        })
        .await
    }

    /// Lets a VM run on that is paused: the wish of its operator, never part of a migration. One
    /// that runs is left so.
    ///
    /// Cancel safe: once polled it is carried out.
    pub async fn resume(&self, name: &str) -> Result<(), VmError> {
        let name = name.to_owned();
        self.detached(async move |supervisor| {
            let taken = supervisor.table.take(&name).await;
            if supervisor.replica_note(&name)?.is_some_and(|note| note.is_handed_over()) {
                return Err(VmError::HandedOver { name });
            }
            match &taken {
                Some((_busy, Taken::Vm(vm))) => {
                    let facts = vm.last_facts();
                    if facts.standing.mark.is_some() {
                        supervisor.outside_post_copy(&facts)?;
                    }
                    resume::resume(vm).await
                }
                Some((_, Taken::Left(left))) if left.run_state != VmState::Dead => {
                    Err(VmError::Unreachable { name })
                }
                _ => Err(VmError::Unknown { name }),
            }
        })
        .await
    }

    /// Removes what is left of a VM that is dead and takes part in no migration. No error if there
    /// is none.
    ///
    /// Cancel safe: once polled it is carried out.
    pub async fn forget(&self, name: &str) -> Result<(), VmError> {
        let name = name.to_owned();
        self.detached(async move |supervisor| {
            let Some((_busy, taken)) = supervisor.table.take(&name).await else { return Ok(()) };
            let facts = taken.facts().await;
            if start(Some(&facts)) != Preparation::Replace {
                return Err(VmError::NotDead { name });
            }
            if let Taken::Vm(vm) = &taken {
                supervisor.end_process(vm, end::Ending::Killed).await?;
            }
            if !facts.standing.destroyed {
                // The coordinator has freed it for other hosts.
                supervisor.note_departed(&name).await;
            }
            supervisor.remove(&name).await
        })
        .await
    }

    /// Whether this host has a policy, which is enforced.
    #[must_use]
    pub fn has_policy(&self) -> bool {
        self.supervisor.config.policy.is_enforced
    }

    /// The installation of this agent.
    #[must_use]
    pub fn installation(&self) -> &str {
        self.supervisor.state.installation()
    }

    /// Runs `work` in a task, so that a caller that goes away does not leave it half done.
    pub(crate) async fn detached<T: Send + 'static, F>(
        &self,
        work: impl FnOnce(Arc<Supervisor>) -> F,
    ) -> Result<T, VmError>
    where
        F: Future<Output = Result<T, VmError>> + Send + 'static,
    {
        tokio::spawn(work(Arc::clone(&self.supervisor))).await.unwrap_or(Err(VmError::Ending))
    }
}

/// The QEMU that listens at the monitor, if it is one.
fn process_behind(qmp: &Qmp) -> Result<Option<QemuProcess>, VmError> {
    let Some(pid) = qmp.peer_pid() else { return Ok(None) };
    Ok(QemuProcess::of_pid(pid)?.filter(QemuProcess::is_qemu))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::vm::{What, Writing};

    /// A host without VMs, whose state and images are in this folder.
    pub(crate) async fn open_in(folder: &std::path::Path) -> VmManager {
        let config = ManagerConfig {
            state_dir: folder.join("state"),
            memory_ceiling_bytes: 0,
            qemu: Default::default(),
            preallocate: None,
            policy: crate::policy::Policy { paths: vec![folder.to_owned()], ..Default::default() },
            qemu_uids: Default::default(),
            devices: Default::default(),
        };
        VmManager::open(config).await.unwrap().0
    }

    fn sendable<T: Send>(_: T) {}

    /// Sessions run in tasks; an async fn stops being `Send` without a word.
    #[test]
    fn futures_can_be_spawned() {
        fn check(vms: &VmManager, vm: &Arc<Vm>, spec: VmSpec, config: ManagerConfig) {
            sendable(VmManager::open(config));
            sendable(vms.start(spec.clone(), 1));
            let act = Act { migration: MigrationId(1), what: What::Discard };
            sendable(vms.prepare_incoming(spec, MigrationId(1), 1));
            sendable(vms.list());
            sendable(vms.act(&act));
            sendable(vms.destroy("", false));
            sendable(vm.write(Writing::Unmarked));
            sendable(vm.summary());
            sendable(vm.died());
        }
        let _ = check;
    }
}
