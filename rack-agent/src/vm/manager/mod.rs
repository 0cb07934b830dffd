//! All VMs of this host.

mod act;
mod adopt;
mod begin;
mod confine;
mod definitions;
mod descriptors;
mod detach;
mod devices;
mod disk_sizes;
mod disks;
mod domain;
mod duties;
mod elsewhere;
mod end;
mod kept;
mod left;
mod replace;
mod replicas;
mod restarted;
mod resume;
pub(super) mod unmanaged;

pub use adopt::{Adoption, DeadVm};
pub use duties::duties;
pub(crate) use replicas::{NotedDomain, ReplicaNote};

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use rackferry_agent_core::{Preparation, start};
use rackferry_migrator::memory::Preallocate;
use rackferry_migrator::qmp::Qmp;
use tokio::sync::{OwnedMutexGuard, watch};

use super::driver::libvirt::remove_unused;
use super::error::blocking;
use super::{
    Act, Libvirt, LocalRole, Mark, MigrationId, QemuProcess, Side, StateDir, Status, Vm, VmError,
    VmState, VmSummary,
};
use crate::host::devices::{HostDevices, key};
use crate::host::programs::Programs;
use crate::host::storage::Storage;
use crate::host::user::QemuUids;
use crate::policy::{Breach, Policy, Unseen};
use crate::spec::{Qemu, VmSpec};

use disk_sizes::Sizes;
use unmanaged::{Managed, Unmanaged};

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
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: ManagerConfig,
    state: Arc<StateDir>,
    storage: Storage,
    programs: Programs,
    /// Held for look-ups only, never while waiting.
    table: Mutex<HashMap<String, Entry>>,
    changes: watch::Sender<u64>,
    unmanaged: Unmanaged,
    disk_sizes: Sizes,
    /// If domains are managed.
    libvirt: Option<Libvirt>,
}

/// A name in use.
#[derive(Debug, Default)]
struct Entry {
    /// Held by the task that starts or ends a VM of this name.
    busy: Arc<tokio::sync::Mutex<()>>,
    vm: Option<Arc<Vm>>,
    /// Left by an earlier agent. Its QEMU does not answer: it may run, so it must not be taken for
    /// gone. Or it is dead, and only its folder is there.
    left: Option<VmSummary>,
    /// Bytes promised to the VM, from before it is started.
    reserved: u64,
    /// The uid of its QEMU, from before it is started.
    uid: Option<u32>,
    /// Devices of this host that it has, from before it is started.
    devices: Vec<String>,
}

/// A name that was taken, so that no other task does anything to its VM.
#[derive(Debug)]
enum Taken {
    Vm(Arc<Vm>),
    /// What an earlier agent left: it is dead, or its QEMU does not answer.
    Left(Box<VmSummary>),
}

impl Entry {
    fn counted_bytes(&self) -> u64 {
        if self.is_dead() { 0 } else { self.reserved }
    }

    fn is_dead(&self) -> bool {
        self.vm.as_ref().is_some_and(|vm| vm.is_dead())
    }
}

impl VmManager {
    /// Takes the state directory and adopts the VMs that run since an earlier agent.
    pub async fn open(config: ManagerConfig) -> Result<(Self, Adoption), VmError> {
        Self::open_with(config, None).await
    }

    /// The same, on a host whose libvirt has domains to manage.
    pub async fn open_with(
        config: ManagerConfig,
        libvirt: Option<Libvirt>,
    ) -> Result<(Self, Adoption), VmError> {
        let path = config.state_dir.clone();
        let state = blocking(move || StateDir::open(&path)).await?;
        let inner = Arc::new(Inner {
            programs: Programs::new(config.qemu_uids),
            config,
            state: Arc::new(state),
            storage: Storage::default(),
            table: Mutex::default(),
            changes: watch::Sender::new(0),
            unmanaged: Unmanaged::default(),
            disk_sizes: Sizes::default(),
            libvirt,
        });
        let adoption = adopt::adopt_all(&inner).await?;
        let weak = Arc::downgrade(&inner);
        tokio::spawn(super::logs::keep_small(move || Some(weak.upgrade()?.logs())));
        Ok((Self { inner }, adoption))
    }

    /// Starts a VM and lets it run; one with an `[attach]` section is attached to instead.
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// The name is taken, it does not fit, QEMU does not take it. Nothing is left behind.
    pub async fn start(&self, spec: VmSpec, generation: u64) -> Result<Arc<Vm>, VmError> {
        let status = Status {
            standing: LocalRole::owned(generation),
            process: None,
            memfd: None,
            attached: spec.attach().is_some() || spec.is_domain(),
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        };
        self.detached(async move |inner| {
            let vm = inner.add(spec, status).await?;
            inner.set_elsewhere(vm.name(), false).await;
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
        let status = Status {
            standing,
            process: None,
            memfd: None,
            attached: false,
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        };
        self.detached(async move |inner| inner.add(spec, status).await).await
    }

    /// The VM of this name.
    pub fn get(&self, name: &str) -> Result<Arc<Vm>, VmError> {
        self.inner.get(name).ok_or_else(|| VmError::Unknown { name: name.to_owned() })
    }

    /// What is written down about the VM of this name, also if it is dead or its QEMU does not
    /// answer.
    #[must_use]
    pub fn standing(&self, name: &str) -> Option<LocalRole> {
        self.inner.standing(name)
    }

    /// All VMs that this agent manages, in no order.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Vm>> {
        self.inner.table().values().filter_map(|entry| entry.vm.clone()).collect()
    }

    /// All VMs, by name, each with its state. Takes at most about 300 ms. Cancel safe.
    pub async fn list(&self) -> Vec<VmSummary> {
        let vms: Vec<_> = self.inner.table().values().filter_map(|e| e.vm.clone()).collect();
        let left: Vec<_> = self.inner.table().values().filter_map(|e| e.left.clone()).collect();
        let mut list = join_all(vms.iter().map(|vm| vm.summary())).await;
        list.extend(left);
        list.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        list
    }

    /// The VMs that an error of a disk has paused. Cancel safe.
    pub(crate) async fn disk_errors(&self) -> Vec<String> {
        let check =
            |vm: Arc<Vm>| async move { vm.has_disk_error().await.then(|| vm.name().to_owned()) };
        join_all(self.all().into_iter().map(check)).await.into_iter().flatten().collect()
    }

    /// What [`VmManager::list`] has of one VM.
    pub(crate) async fn summary(&self, name: &str) -> Option<VmSummary> {
        match self.inner.get(name) {
            Some(vm) => Some(vm.summary().await),
            None => self.inner.left(name),
        }
    }

    /// Everything of a spec that the host's policy does not let it have. Cancel safe.
    pub async fn breaches(&self, spec: &VmSpec) -> Result<Vec<Breach>, Unseen> {
        self.inner.breaches(spec).await
    }

    /// The way to files that other hosts share.
    #[must_use]
    pub fn storage(&self) -> &Storage {
        &self.inner.storage
    }

    /// The QEMU programs of this host, and what they support.
    #[must_use]
    pub fn programs(&self) -> &Programs {
        &self.inner.programs
    }

    /// Bytes still free for guests.
    #[must_use]
    pub fn memory_free_bytes(&self) -> u64 {
        self.inner.memory_free_bytes()
    }

    /// Rises whenever [`VmManager::list`] may have changed.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// Does something to the VM of a migration, if the rules allow it as the VM is now. Gives false
    /// if there is none, so may be repeated.
    ///
    /// Cancel safe: once polled it is carried out.
    pub async fn act(&self, act: &Act) -> Result<bool, VmError> {
        let act = act.clone();
        self.detached(async move |inner| inner.act(&act).await).await
    }

    /// Name of the VM that something is to be done to.
    #[must_use]
    pub fn concerned(&self, act: &Act) -> Option<String> {
        self.inner.concerned(act)
    }

    /// Ends a VM: the wish of its operator, never part of a migration. No error if there is none.
    /// `force` ends it even if it takes part in a migration.
    ///
    /// Cancel safe: once polled it is carried out.
    pub async fn destroy(&self, name: &str, force: bool) -> Result<(), VmError> {
        let name = name.to_owned();
        self.detached(async move |inner| {
            // With the name taken: a migration cannot begin meanwhile.
            match inner.take(&name).await? {
                None => Ok(()),
                Some((_busy, taken)) => inner.destroy(&taken, force).await,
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
        self.detached(async move |inner| {
            let taken = inner.take(&name).await?;
            if inner.replica_note(&name)?.is_some_and(|note| note.is_handed_over) {
                return Err(VmError::HandedOver { name });
            }
            match &taken {
                Some((_busy, Taken::Vm(vm))) => resume::resume(vm).await,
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
        self.detached(async move |inner| {
            let Some((_busy, taken)) = inner.take(&name).await? else { return Ok(()) };
            let facts = match &taken {
                Taken::Vm(vm) => vm.facts().await,
                Taken::Left(left) => left::facts(left),
            };
            if start(Some(&facts)) != Preparation::Replace {
                return Err(VmError::NotDead { name });
            }
            if let Taken::Vm(vm) = &taken {
                inner.end_process(vm, end::Ending::Killed).await?;
            }
            if !facts.standing.destroyed {
                // The coordinator has freed it for other hosts.
                inner.set_elsewhere(&name, true).await;
            }
            inner.remove(&name).await
        })
        .await
    }

    /// Whether this host has a policy, which is enforced.
    #[must_use]
    pub fn has_policy(&self) -> bool {
        self.inner.config.policy.is_enforced
    }

    /// The installation of this agent.
    #[must_use]
    pub fn installation(&self) -> &str {
        self.inner.state.installation()
    }

    /// Runs `work` in a task, so that a caller that goes away does not leave it half done.
    async fn detached<T: Send + 'static, F>(
        &self,
        work: impl FnOnce(Arc<Inner>) -> F,
    ) -> Result<T, VmError>
    where
        F: Future<Output = Result<T, VmError>> + Send + 'static,
    {
        tokio::spawn(work(Arc::clone(&self.inner))).await.unwrap_or(Err(VmError::Ending))
    }
}

impl Inner {
    fn table(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        // Nothing panics under this lock.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn breaches(&self, spec: &VmSpec) -> Result<Vec<Breach>, Unseen> {
        self.config.policy.breaches(spec, &self.config.qemu, &self.storage).await
    }

    /// Logs that grow with what QEMUs write.
    fn logs(&self) -> Vec<PathBuf> {
        let table = self.table();
        let vms = table.values().filter_map(|entry| entry.vm.as_ref());
        vms.flat_map(|vm| [Some(vm.dir().log()), vm.spec().serial_log(vm.dir().path())])
            .flatten()
            .collect()
    }

    fn get(&self, name: &str) -> Option<Arc<Vm>> {
        self.table().get(name)?.vm.clone()
    }

    fn standing(&self, name: &str) -> Option<LocalRole> {
        let table = self.table();
        let Entry { vm, left, .. } = table.get(name)?;
        let left = left.as_ref().map(|left| left.standing);
        vm.as_ref().map(|vm| vm.status().standing).or(left)
    }

    fn managed(&self) -> Managed {
        let mut managed = Managed::default();
        for (name, entry) in self.table().iter() {
            match &entry.vm {
                Some(vm) => managed.pids.extend(vm.status().process.map(|process| process.pid)),
                None if entry.reserved > 0 => managed.folders.push(self.state.vm(name)),
                None => {}
            }
        }
        managed
    }

    fn memory_free_bytes(&self) -> u64 {
        self.free_bytes(&self.table())
    }

    fn free_bytes(&self, table: &HashMap<String, Entry>) -> u64 {
        let used = table.values().map(Entry::counted_bytes).sum();
        self.config.memory_ceiling_bytes.saturating_sub(used)
    }

    /// Devices that VMs have, or are to have.
    fn used_devices(&self) -> BTreeSet<String> {
        used_devices(&self.table())
    }

    fn insert(&self, name: &str, bytes: u64, vm: Option<Arc<Vm>>) {
        let mut table = self.table();
        let entry = table.entry(name.to_owned()).or_default();
        entry.reserved = bytes;
        let status = vm.as_ref().map(|vm| vm.status());
        entry.uid = status.as_ref().and_then(|status| status.uid);
        entry.devices = status.map(|status| status.devices).unwrap_or_default();
        entry.vm = vm;
        entry.left = None;
        drop(table);
        self.changed();
    }

    fn changed(&self) {
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    async fn busy(&self, name: &str) -> OwnedMutexGuard<()> {
        let busy = Arc::clone(&self.table().entry(name.to_owned()).or_default().busy);
        busy.lock_owned().await
    }

    /// The VM, once no other task starts or ends it.
    async fn take(&self, name: &str) -> Result<Option<(OwnedMutexGuard<()>, Taken)>, VmError> {
        if !self.table().contains_key(name) {
            return Ok(None);
        }
        let busy = self.busy(name).await;
        if let Some(left) = self.left(name) {
            return Ok(Some((busy, Taken::Left(Box::new(left)))));
        }
        match self.get(name) {
            Some(vm) => Ok(Some((busy, Taken::Vm(vm)))),
            None => {
                self.forget_unused(name, busy);
                Ok(None)
            }
        }
    }

    /// Gives back what was reserved for a VM that has not come. What is left of a dead one of its
    /// name stays.
    fn vacate(&self, name: &str) {
        if let Some(entry) = self.table().get_mut(name) {
            (entry.reserved, entry.uid, entry.devices) = (0, None, Vec::new());
        }
        self.changed();
    }

    /// Drops a name that no VM and no task uses.
    fn forget_unused(&self, name: &str, busy: OwnedMutexGuard<()>) {
        let mut table = self.table();
        drop(busy);
        let unused = |entry: &Entry| {
            let empty = entry.vm.is_none() && entry.left.is_none() && entry.reserved == 0;
            empty && Arc::strong_count(&entry.busy) == 1
        };
        if table.get(name).is_some_and(unused) {
            table.remove(name);
        }
    }

    async fn remove_dir(&self, name: &str) -> Result<(), VmError> {
        let remove = |state: &StateDir, name: &str| {
            remove_unused(&state.vm(name));
            state.remove(name)
        };
        self.of_folder(name, remove).await
    }

    /// Does something to the folder of a VM, where that may block.
    async fn of_folder(
        &self,
        name: &str,
        work: impl FnOnce(&StateDir, &str) -> Result<(), VmError> + Send + 'static,
    ) -> Result<(), VmError> {
        let (state, name) = (Arc::clone(&self.state), name.to_owned());
        blocking(move || work(&state, &name)).await
    }
}

/// Devices that VMs have, or are to have.
fn used_devices(table: &HashMap<String, Entry>) -> BTreeSet<String> {
    let living = table.values().filter(|entry| !entry.is_dead());
    living.flat_map(|entry| entry.devices.iter().map(|device| key(device))).collect()
}

/// The QEMU that listens at the monitor, if it is one.
fn process_behind(qmp: &Qmp) -> Result<Option<QemuProcess>, VmError> {
    let Some(pid) = qmp.peer_pid() else { return Ok(None) };
    Ok(QemuProcess::of_pid(pid)?.filter(QemuProcess::is_qemu))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::{What, Writing};

    fn sendable<T: Send>(_: T) {}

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
            let (table, changes) = (Mutex::default(), watch::Sender::new(0));
            let (config, state, storage) = (config.clone(), state.clone(), Storage::default());
            let (unmanaged, disk_sizes) = Default::default();
            let libvirt = None;
            let programs = Programs::new(config.qemu_uids);
            let inner = Inner {
                programs,
                config,
                state,
                storage,
                table,
                unmanaged,
                disk_sizes,
                changes,
                libvirt,
            };
            let start = std::sync::Barrier::new(specs.len());
            let reserve = |spec| {
                start.wait();
                inner.reserve(spec, false).is_ok()
            };
            let got = std::thread::scope(|scope| {
                let all: Vec<_> = specs.iter().map(|spec| scope.spawn(|| reserve(spec))).collect();
                all.into_iter().map(|one| one.join().unwrap()).collect::<Vec<_>>()
            });
            assert_eq!(got.iter().filter(|got| **got).count(), 1);
        }
    }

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
