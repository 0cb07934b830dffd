//! Devices of the host in a VM. A VM releases those that do not migrate before it moves, and gets
//! others of their kinds at its target.
//!
//! Invariant: a VM that belongs here and takes part in no migration has all its devices, and does
//! not stay shut down for want of them. What a VM has is only known to its QEMU; so whoever is
//! killed, the next look there tells what is left to do.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rackferry_migrator::qmp::{Qmp, QmpError, RunState};
use rackferry_text::causes;
use tokio::sync::MutexGuard;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::host::devices::vfio;
use crate::spec::{Device, VmSpec};
use crate::vm::error::Named;
use crate::vm::{DriverError, Status, Vm, VmError};

/// A guest that runs releases its devices within this.
pub const RELEASE_LIMIT: Duration = Duration::from_secs(30);
/// A guest shuts down within this.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(300);
/// Some guests take only a second press of the power button: the first one wakes them, or comes too
/// early.
const PRESS_EVERY: Duration = Duration::from_secs(30);
/// A guest that shuts down so long after its move began does so by itself.
const LATE_LIMIT: Duration = Duration::from_secs(900);
/// Pause before a device that could not be plugged in is tried again.
const AGAIN: Duration = Duration::from_secs(10);

/// The devices that a VM was given on this host, in the order of its spec.
#[derive(Clone, Copy, Debug)]
pub(in crate::vm) struct Given<'a> {
    status: &'a Status,
    spec: &'a VmSpec,
    /// Which of them are meant.
    which: fn(&Device) -> bool,
}

fn id(n: usize) -> String {
    format!("device{n}")
}

/// Whether a VM that does not run was shut down for its move, or before its first start. One in
/// another state has a guest that would lose what it has not written: it is never reset.
fn is_off(spec: &VmSpec, state: &RunState) -> bool {
    let off = matches!(state, RunState::Prelaunch | RunState::Shutdown | RunState::PostMigrate);
    spec.moves_off() && off
}

/// Whether an id is that of a device of the host.
pub fn is_of_host(id: &str) -> bool {
    id.strip_prefix("device").is_some_and(|n| n.parse::<usize>().is_ok())
}

impl<'a> Given<'a> {
    /// What is written down of a VM with this spec.
    pub(in crate::vm) fn of(status: &'a Status, spec: &'a VmSpec) -> Self {
        Self { status, spec, which: |_| true }
    }

    /// Only those that migrate with the VM.
    pub(in crate::vm) fn migrating(self) -> Self {
        Self { which: |device| device.migrates, ..self }
    }

    /// Only those that are detached for a move.
    fn detached(self) -> Self {
        Self { which: |device| !device.migrates, ..self }
    }

    /// Each with its number, and what the spec says of it.
    fn each(self) -> impl Iterator<Item = (usize, (&'a String, &'a Device))> {
        let all = self.status.devices.iter().zip(self.spec.devices()).enumerate();
        all.filter(move |(_, (_, wanted))| (self.which)(wanted))
    }

    /// Those that the VM has.
    async fn present(self, qmp: &Qmp) -> Result<Vec<String>, QmpError> {
        if self.each().next().is_none() {
            return Ok(Vec::new());
        }
        let all = qmp.devices().await?;
        Ok(self.each().map(|(n, _)| id(n)).filter(|id| all.contains(id)).collect())
    }

    /// Plugs in what the VM lacks. Gives the first failure when all were tried.
    pub(in crate::vm) async fn plug(self, qmp: &Qmp) -> Result<(), DriverError> {
        let present = self.present(qmp).await?;
        let mut plugged = Ok(());
        let lacking: Vec<_> = self.each().filter(|(n, _)| !present.contains(&id(*n))).collect();
        for (n, (device, wanted)) in lacking {
            if let Some(process) = &self.status.process {
                let user = vfio::User {
                    pid: process.pid,
                    uid: self.status.uid,
                    memory_bytes: self.spec.memory_bytes(),
                    mac: wanted.mac.as_ref().map(|mac| mac.get_ref().as_str()),
                    vlan: wanted.vlan.as_ref().map(|vlan| *vlan.get_ref()),
                };
                // QEMU would not notice a function that is outside its VLAN.
                if let Err(error) = vfio::lend(device, &user).await {
                    let why = format!("cannot set up {device}: {error}");
                    plugged = plugged.and(Err(DriverError::State(why)));
                    continue;
                }
            }
            let added = qmp.plug(&id(n), &format!("port{n}"), device).await;
            plugged = plugged.and(added.map_err(Into::into));
        }
        plugged
    }

    /// Takes back what its QEMU does not use any more.
    pub(in crate::vm) async fn take_back(self) {
        for (_, (device, wanted)) in self.each().collect::<Vec<_>>() {
            vfio::take_back(device, wanted.mac.is_some(), wanted.vlan.is_some()).await;
        }
    }

    /// Makes a VM that was shut down for its move ready to boot. It boots without a device that
    /// cannot be plugged in: people can reach it then.
    pub(in crate::vm) async fn ready_to_boot(self, qmp: &Qmp, vm: &str) -> Result<(), QmpError> {
        if let Err(error) = self.plug(qmp).await {
            warn!(vm, error = %causes(&error), "the VM boots without a device");
        }
        qmp.reset().await?;
        qmp.outlives_guest(false).await
    }
}

impl Vm {
    /// No other task attaches or detaches its devices while this is held.
    pub async fn lock_devices(&self) -> MutexGuard<'_, ()> {
        self.devices_change.lock().await
    }

    /// Like [`Self::lock_devices`]; and the VM gets no device back before its move is over.
    pub async fn begin_release(&self) -> MutexGuard<'_, ()> {
        let alone = self.lock_devices().await;
        self.without_devices.store(true, Ordering::SeqCst);
        alone
    }

    /// Has the VM release its devices: its guest does while it runs, or shuts down before. Cancel
    /// safe: what is released comes back when the VM stays.
    pub(in crate::vm) async fn unplug_devices(self: &Arc<Self>) -> Result<(), VmError> {
        if self.spec().devices().iter().all(|device| device.migrates) {
            return Ok(());
        }
        let qmp = self.monitor();
        let _alone = self.begin_release().await;
        let status = self.status();
        let given = Given::of(&status, self.spec()).detached();
        let present = given.present(&qmp).await.of_vm(self.name())?;
        if self.spec().moves_off() {
            self.shut_down(&qmp).await?;
        }
        for id in &present {
            match qmp.unplug(id).await {
                // The guest is being asked since an earlier attempt.
                Err(QmpError::Refused { .. }) | Ok(()) => {}
                Err(error) => return Err(error).of_vm(self.name()),
            }
        }
        if self.spec().moves_off() {
            qmp.reset().await.of_vm(self.name())?;
        }
        let released = qmp.wait_unplugged(&present, RELEASE_LIMIT).await;
        if released.is_ok() {
            given.take_back().await;
            self.empty_memory().await;
            if !self.spec().moves_off() {
                // Bridges have learned its address at the card of the function: they drop what
                // comes for its virtio card.
                let _ = qmp.announce_self().await;
            }
        }
        released.map_err(|error| match error {
            QmpError::Timeout { .. } => VmError::NotReleased {
                name: self.name().to_owned(),
                kinds: self.kinds(&present),
                limit: RELEASE_LIMIT,
            },
            source => VmError::Qmp { name: self.name().to_owned(), source },
        })
    }

    /// Nothing reads the memory of a VM that is off again, and it would cross the core link. No
    /// device may use it any more.
    async fn empty_memory(&self) {
        // Huge pages that are given back may not be there for the VM if it stays.
        let memory = self.memory().filter(|memory| self.spec().moves_off() && !memory.is_huge());
        let Some(memory) = memory else { return };
        if let Ok(Err(error)) = spawn_blocking(move || memory.empty()).await {
            warn!(vm = self.name(), %error, "memory of a VM that is off is sent");
        }
    }

    fn kinds(&self, ids: &[String]) -> String {
        let kinds = self.spec().devices().iter().enumerate();
        let kinds = kinds.filter(|(n, _)| ids.contains(&id(*n)));
        kinds.map(|(_, device)| device.kind.get_ref().as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Kinds of the devices that its QEMU lacks; none if that does not answer.
    pub async fn lacks_devices(&self) -> String {
        let qmp = self.monitor();
        let status = self.status();
        let present = Given::of(&status, self.spec()).present(&qmp).await;
        let lacking = |present: &Vec<String>| {
            let all = (0..status.devices.len()).map(id);
            all.filter(|id| !present.contains(id)).collect::<Vec<_>>()
        };
        present.as_ref().map(|present| self.kinds(&lacking(present))).unwrap_or_default()
    }

    /// Has the guest shut down. Its QEMU stays.
    async fn shut_down(self: &Arc<Self>, qmp: &Qmp) -> Result<(), VmError> {
        self.ends_with_guest_later();
        qmp.outlives_guest(true).await.of_vm(self.name())?;
        info!(vm = self.name(), "the guest is shut down for its move");
        for _ in 0..SHUTDOWN_LIMIT.as_secs() / PRESS_EVERY.as_secs() {
            match qmp.run_state().await.of_vm(self.name())? {
                RunState::Shutdown => return Ok(()),
                state if state.is_live() => qmp.press_power_button().await.of_vm(self.name())?,
                state => return Err(VmError::DoesNotRun { name: self.name().to_owned(), state }),
            }
            match qmp.wait_run_state(PRESS_EVERY, |state| !state.is_live()).await {
                Ok(_) | Err(QmpError::Timeout { .. }) => {}
                Err(error) => return Err(error).of_vm(self.name()),
            }
        }
        Err(VmError::NotShutDown { name: self.name().to_owned(), limit: SHUTDOWN_LIMIT })
    }

    /// A guest that shuts down late, when its move was given up, boots again. From some time on it
    /// stays off.
    pub(in crate::vm) fn ends_with_guest_later(self: &Arc<Self>) {
        if !self.spec().moves_off() {
            return;
        }
        let vm = Arc::downgrade(self);
        let number = self.shut_downs.fetch_add(1, Ordering::SeqCst) + 1;
        tokio::spawn(async move {
            sleep(LATE_LIMIT).await;
            // A later move has its own time.
            let is_last = |vm: &Arc<Vm>| vm.shut_downs.load(Ordering::SeqCst) == number;
            if let Some(vm) = vm.upgrade().filter(|vm| vm.is_settled() && is_last(vm))
                && let Err(error) = vm.monitor().outlives_guest(false).await
                && !vm.is_dead()
            {
                warn!(vm = vm.name(), %error, "its QEMU will not end when its guest powers off");
            }
        });
    }

    /// Plugs in the devices of a VM that was shut down for its move and is about to boot. One that
    /// runs on gets them afterwards.
    pub async fn ready_to_boot(&self) -> Result<(), VmError> {
        if !self.spec().moves_off() {
            return Ok(());
        }
        let qmp = self.monitor();
        if !is_off(self.spec(), &qmp.run_state().await.of_vm(self.name())?) {
            return Ok(());
        }
        let status = self.status();
        Given::of(&status, self.spec()).ready_to_boot(&qmp, self.name()).await.of_vm(self.name())
    }

    /// Its move is over, and it is here: see [`Vm::complete`].
    pub(in crate::vm) fn has_devices_again(self: &Arc<Self>) {
        if self.without_devices.swap(false, Ordering::SeqCst) {
            self.changed();
        }
        self.complete();
    }

    /// Gives the VM the devices that it lacks, if it belongs here and takes part in no migration;
    /// one that was shut down for them boots. Tries until that is done. For domains
    /// `libvirt::functions` does.
    pub(in crate::vm) fn complete(self: &Arc<Self>) {
        if self.status().devices.is_empty() {
            return;
        }
        let vm = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(vm) = vm.upgrade() {
                let _alone = vm.devices_change.lock().await;
                if !vm.is_settled() {
                    return;
                }
                match vm.complete_now().await {
                    Ok(()) => return vm.set_device_failure(None),
                    // QEMU ends, or its monitor comes back.
                    Err(DriverError::Qmp(QmpError::Closed { .. })) => {}
                    Err(error) => {
                        warn!(vm = vm.name(), error = %causes(&error), "the VM lacks a device");
                        vm.set_device_failure(Some(causes(&error).to_string()));
                    }
                }
                drop(_alone);
                drop(vm);
                sleep(AGAIN).await;
            }
        });
    }

    async fn complete_now(&self) -> Result<(), DriverError> {
        let qmp = self.monitor();
        let status = self.status();
        let given = Given::of(&status, self.spec());
        let state = qmp.run_state().await?;
        if state.is_migration() && !qmp.migration_status().await?.status().is_failure() {
            // The coordinator says where it goes on.
            return Ok(());
        }
        if is_off(self.spec(), &state) {
            given.ready_to_boot(&qmp, self.name()).await?;
            qmp.let_run().await?;
            info!(vm = self.name(), "the VM boots where it was shut down for its move");
        }
        given.plug(&qmp).await
    }
}
