//! One VM of this host with its process, monitor and memory.

pub(super) mod devices;
mod files;
mod lost;
pub(crate) mod memory;
pub(super) mod paused;
pub(super) mod saved_settings;
mod seals;
mod summary;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use rackferry_agent_core::Facts;
use rackferry_agent_core::adopt::classify;
use rackferry_agent_core::silent::Known;
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator::qmp::{Accelerator, QemuVersion, Qmp};
use rackferry_migrator::socket::StreamSocket;
use rackferry_migrator::vm::{ArrivingVm, LeavingVm};
use rackferry_text::causes;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::driver::{Driver, Event, SessionSetup};
use super::error::Named;
use super::state_dir::note;
use super::{
    DriverError, QemuProcess, Role, Status, VmDir, VmError, VmState, Writing, foreign_managers,
};
use crate::host::storage::version::{Compared, Version};
use crate::metrics::Fallback;
use crate::spec::VmSpec;
use devices::Given;
use memory::Memory;
pub use summary::VmSummary;

/// How long a QEMU may take to tell its state before that is unknown: messages to the coordinator
/// wait for lists.
pub(super) const OBSERVE_LIMIT: Duration = Duration::from_millis(300);
/// A monitor whose QEMU has ended closes within this.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// A VM. Its QEMU lives on when this is dropped.
#[derive(Debug)]
pub struct Vm {
    spec: VmSpec,
    dir: VmDir,
    machine: String,
    process: Option<Arc<QemuProcess>>,
    pub(super) driver: Arc<dyn Driver>,
    pub(super) memory: Memory,
    /// What `status.json` says. Held for a copy only.
    status: Mutex<Status>,
    /// Held while `status.json` is replaced, by threads that may block.
    status_writer: Mutex<()>,
    /// What its QEMU is known to do. Held for a copy only.
    known: Mutex<Known>,
    /// This agent has let it run, or an earlier one may have.
    let_run: Arc<AtomicBool>,
    /// QEMU's word for its shutdown, after which it lives on with `-no-shutdown`. Held for a copy
    /// only.
    shutdown: Mutex<Option<String>>,
    /// The VM was to run here, and nobody can tell whether it did.
    in_doubt: AtomicBool,
    /// Its last migration may have failed because of its multifd channels.
    channels_failed: AtomicBool,
    /// Its pauses are for checkpoints, so it counts as running.
    is_replicated: AtomicBool,
    /// Held while devices are plugged in or released.
    pub(super) devices_change: tokio::sync::Mutex<()>,
    /// A session moves it without its devices. Not written down: a session ends with its agent.
    pub(super) without_devices: AtomicBool,
    /// Why the last attempt to attach its devices has failed.
    device_failure: Mutex<Option<String>>,
    /// How often its guest was shut down for a move.
    pub(super) shut_downs: AtomicU64,
    /// The files that were compared by their contents for its arrival. Not written down: a session
    /// ends with its agent.
    compared: Mutex<Vec<Compared>>,
    /// The versions of its local images when a migration stopped it. Held while they are looked up.
    seals: tokio::sync::Mutex<Vec<Version>>,
    dead: watch::Sender<bool>,
    changes: watch::Sender<u64>,
    watcher: OnceLock<AbortOnDropHandle<()>>,
}

/// What a [`Vm`] is made of.
pub(crate) struct Parts {
    pub(crate) spec: VmSpec,
    pub(crate) dir: VmDir,
    pub(crate) machine: String,
    pub(crate) process: Option<QemuProcess>,
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) memory: Memory,
    pub(crate) status: Status,
    /// What its QEMU was last seen to do.
    pub(crate) state: VmState,
    /// The VM may have been let run already.
    pub(crate) let_run: bool,
    /// Raised with every change worth a report.
    pub(crate) changes: watch::Sender<u64>,
}

impl Vm {
    pub(crate) fn new(parts: Parts) -> Arc<Self> {
        let vm = Arc::new(Self {
            spec: parts.spec,
            dir: parts.dir,
            machine: parts.machine,
            process: parts.process.map(Arc::new),
            driver: parts.driver,
            memory: parts.memory,
            status: Mutex::new(parts.status),
            status_writer: Mutex::new(()),
            known: Mutex::new(Known::new(parts.state)),
            let_run: Arc::new(AtomicBool::new(parts.let_run)),
            shutdown: Mutex::default(),
            in_doubt: AtomicBool::new(false),
            channels_failed: AtomicBool::new(false),
            is_replicated: AtomicBool::new(false),
            devices_change: tokio::sync::Mutex::default(),
            without_devices: AtomicBool::new(false),
            device_failure: Mutex::default(),
            shut_downs: AtomicU64::new(0),
            compared: Mutex::default(),
            seals: tokio::sync::Mutex::default(),
            dead: watch::Sender::new(false),
            changes: parts.changes,
            watcher: OnceLock::new(),
        });
        let events = vm.driver.events();
        let watcher = tokio::spawn(watch_vm(Arc::downgrade(&vm), vm.process.clone(), events));
        let _ = vm.watcher.set(AbortOnDropHandle::new(watcher));
        vm
    }

    #[must_use]
    pub fn name(&self) -> &str {
        self.spec.name()
    }

    /// Its spec, with the machine type QEMU really made.
    #[must_use]
    pub fn spec(&self) -> &VmSpec {
        &self.spec
    }

    /// The VM's QEMU; `None` if it was started outside of Rackferry and cannot be told from its
    /// socket.
    #[must_use]
    pub fn process(&self) -> Option<&QemuProcess> {
        self.process.as_deref()
    }

    /// Refuses an attached VM that belongs to a manager with a database of its own: earlier agents
    /// have attached those.
    pub fn has_no_other_manager(&self) -> Result<(), VmError> {
        let process = self.process().filter(|_| self.status().attached);
        foreign_managers::refuse(self.name(), process.map(|process| process.id().pid))
    }

    /// Its QEMU's monitor; using a domain's taints the domain. Not to be kept for long: a lost
    /// connection is replaced by a new one here.
    #[must_use]
    pub fn monitor(&self) -> Qmp {
        self.driver.monitor()
    }

    /// Its operator has ended its QEMU.
    pub(crate) fn has_quit(&self) -> bool {
        self.shutdown_reason().as_deref() == Some("host-qmp-quit") || self.driver.has_quit()
    }

    pub(crate) fn driver(&self) -> &dyn Driver {
        &*self.driver
    }

    /// Checks that it can begin a migration; its QEMU's version, and what runs its CPUs.
    pub async fn check_source(&self) -> Result<(QemuVersion, Accelerator), DriverError> {
        Ok((self.driver.version(), self.driver.check_source().await?))
    }

    /// Its memory, if the agent owns it and QEMU lives.
    #[must_use]
    pub fn memory(&self) -> Option<Arc<GuestMemory>> {
        self.memory.get()
    }

    /// Socket of its migration stream when it leaves: the session listens there.
    #[must_use]
    pub fn departure_socket(&self) -> StreamSocket {
        self.dir.departure_socket(self.status().uid)
    }

    /// The VM as the session drives it that sends it.
    pub fn leaving(&self) -> Result<Arc<dyn LeavingVm>, VmError> {
        let socket = self.reaches_agent().then(|| self.departure_socket());
        self.driver.leave(self.session_setup(socket)).of_vm(self.name())
    }

    /// The VM as the session drives it that receives it.
    pub fn arriving(&self) -> Result<Arc<dyn ArrivingVm>, VmError> {
        self.driver.arrive(self.session_setup(Some(self.arrival_socket()))).of_vm(self.name())
    }

    fn session_setup(&self, socket: Option<StreamSocket>) -> SessionSetup {
        let is_off = self.spec.moves_off();
        let is_paused = self.stays_paused();
        SessionSetup { socket, log: self.dir.log(), is_off, is_paused, let_run: self.let_run() }
    }

    /// Its QEMU answers within this time. Cancel safe.
    pub async fn answers(&self, limit: Duration) -> bool {
        self.driver.look(limit).await.is_ok()
    }

    /// Its QEMU can connect to sockets of this agent. One that others have started as another user
    /// passes no folder of it.
    pub(super) fn reaches_agent(&self) -> bool {
        let same_user = |process: &QemuProcess| process.other_uid().is_none();
        !self.status().attached || self.process().is_some_and(same_user)
    }

    /// Its QEMU can send by multifd channels. Devices would put their state there, too.
    pub fn takes_channels(&self) -> bool {
        self.driver.opens_channels(self) && self.spec().migrating_devices() == 0
    }

    /// Returns what was noted before.
    pub fn note_channels_failed(&self, have_failed: bool) -> bool {
        self.channels_failed.swap(have_failed, Ordering::Relaxed)
    }

    /// Writes down how its QEMU migrates as its operator has set it, before a move sets other
    /// things.
    pub async fn keep_settings(&self) -> Result<(), VmError> {
        saved_settings::keep(&*self.driver, self.name(), &self.dir).await
    }

    /// Limits its guest's disk writes until [`Vm::give_settings_back`].
    pub async fn limit_writes(&self, bytes_per_second: u64) -> Result<(), VmError> {
        saved_settings::limit_writes(&*self.driver, self.name(), &self.dir, bytes_per_second).await
    }

    /// Gives its QEMU back what [`Vm::keep_settings`] has written down. If that fails it is tried
    /// again after the next move, and by the next agent.
    pub async fn give_settings_back(&self) {
        if let Err(error) = saved_settings::give_back(&*self.driver, self.name(), &self.dir).await {
            warn!(vm = self.name(), %error, "cannot restore QEMU's own migration settings");
        }
    }

    /// Socket of its migration stream when it arrives: QEMU listens there.
    #[must_use]
    pub fn arrival_socket(&self) -> StreamSocket {
        self.dir.arrival_socket(self.status().uid)
    }

    /// Its folder in the state directory.
    #[must_use]
    pub fn dir(&self) -> &VmDir {
        &self.dir
    }

    /// What is written down about it.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status.lock().clone()
    }

    /// True once its QEMU is known to be gone.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        *self.dead.borrow()
    }

    /// To be set before QEMU is told to let the guest run.
    #[must_use]
    pub fn let_run(&self) -> Arc<AtomicBool> {
        self.let_run.clone()
    }

    /// Its guest may have run on this host.
    pub(super) fn may_have_run(&self) -> bool {
        // An order to resume a dead domain sets the flag for a moment.
        let is_unsent = self.is_dead() && note::never_resumed(&self.dir);
        self.status().standing.may_have_run(self.let_run.load(Ordering::SeqCst) && !is_unsent)
    }

    /// True if its guest powered itself off: known as soon as it is known to be dead.
    #[must_use]
    pub fn powered_off(&self) -> bool {
        self.shutdown_reason().as_deref() == Some("guest-shutdown")
    }

    /// Why its QEMU ended or is about to, in QEMU's own word, e.g. `guest-panic`. None if it was
    /// not told: QEMU was killed.
    #[must_use]
    pub fn shutdown_reason(&self) -> Option<String> {
        self.shutdown.lock().clone()
    }

    fn heard(&self, event: &Event) {
        match event {
            Event::Shutdown(reason) => {
                info!(vm = self.name(), reason, "QEMU shuts down");
                *self.shutdown.lock() = Some(reason.clone());
            }
            Event::Resumed => *self.shutdown.lock() = None,
            _ => {}
        }
    }

    /// The VM belongs here, and no session moves it without its devices.
    pub(crate) fn is_settled(&self) -> bool {
        let is_here = self.status().standing.role == Role::Run && !self.is_dead();
        is_here && !self.without_devices.load(Ordering::SeqCst)
    }

    /// Why it lacks a device that it should have by now.
    pub(crate) fn device_failure(&self) -> Option<String> {
        self.device_failure.lock().clone().filter(|_| self.is_settled())
    }

    /// Keeps the outcome of an attempt to attach its devices.
    pub(crate) fn set_device_failure(&self, why: Option<String>) {
        *self.device_failure.lock() = why;
    }

    /// Waits until its QEMU is gone. Cancel safe.
    pub async fn died(&self) {
        // The sender lives in self.
        let _ = self.dead.subscribe().wait_for(|dead| *dead).await;
    }

    /// Changes what is written down about it. Durable when this returns.
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// The state directory cannot be written; what is a fact holds all the same, as long as this
    /// agent lives.
    pub async fn write(self: &Arc<Self>, writing: Writing) -> Result<(), VmError> {
        let vm = Arc::clone(self);
        let update = move || {
            let _writer = vm.status_writer.lock();
            let mut status = vm.status();
            writing.apply(&mut status.standing);
            let written = vm.dir.write_status(&status);
            if writing.is_fact() || written.is_ok() {
                *vm.status.lock() = status;
                vm.changed();
            }
            written
        };
        spawn_blocking(update).await.unwrap_or(Err(VmError::Ending))
    }

    /// What is written down, and what it does now. Cancel safe.
    pub async fn facts(&self) -> Facts {
        let state = self.run_state().await;
        Facts { state, ..self.last_facts() }
    }

    /// What is written down, and what it was last known to do.
    #[must_use]
    pub fn last_facts(&self) -> Facts {
        let state = if self.is_dead() { VmState::Dead } else { self.known.lock().last() };
        let name = self.name().to_owned();
        let standing = self.status().standing;
        let post_copy = self.dir.post_copy(state);
        Facts { name, standing, state, may_have_run: self.may_have_run(), post_copy }
    }

    /// Notes what a session or an act knows of its QEMU, which may not answer any more.
    pub fn note(&self, state: VmState) {
        self.known.lock().note(state);
    }

    /// What it does now; unknown if QEMU does not answer within 300 ms, unless it has stopped for
    /// good. Cancel safe.
    pub async fn run_state(&self) -> VmState {
        if self.is_dead() {
            return VmState::Dead;
        }
        let asked = self.known.lock().asked();
        let seen = self.driver.look(OBSERVE_LIMIT).await;
        if self.is_dead() {
            return VmState::Dead;
        }
        let role = self.status().standing.role;
        let answer = seen.ok().map(|seen| match classify(role, seen) {
            VmState::Paused if self.is_replicated.load(Ordering::Relaxed) => VmState::Running,
            state => state,
        });
        self.known.lock().answered(asked, answer)
    }

    pub(super) fn changed(&self) {
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Writes down that its guest has powered itself off, for the agents after this one.
    async fn keep_powered_off(self: &Arc<Self>) {
        if !self.powered_off() {
            return;
        }
        let vm = Arc::clone(self);
        let write = move || {
            let _writer = vm.status_writer.lock();
            let status = Status { powered_off: true, ..vm.status() };
            // Its folder may be gone by now.
            vm.dir.write_status(&status).ok().map(|()| *vm.status.lock() = status)
        };
        let _ = spawn_blocking(write).await;
    }

    /// Whether it was to run here, and nobody knows if it did.
    pub fn doubt(&self, is_in_doubt: bool) {
        self.in_doubt.store(is_in_doubt, Ordering::Relaxed);
    }

    /// See [`Vm::doubt`]. If it dies so, it stays on the list until a person has decided.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.in_doubt.load(Ordering::Relaxed)
    }

    /// Whether its pauses are for checkpoints.
    pub(crate) fn set_replicated(&self, is_replicated: bool) {
        if self.is_replicated.swap(is_replicated, Ordering::Relaxed) != is_replicated {
            self.changed();
        }
    }

    fn mark_dead(&self) {
        info!(vm = self.name(), log = self.dir.log_tail(), "QEMU ended");
        self.memory.release();
        self.dead.send_replace(true);
        self.changed();
    }
}

/// One task per VM, ended with it: reports its changes and its death.
async fn watch_vm(
    vm: Weak<Vm>,
    process: Option<Arc<QemuProcess>>,
    mut events: BoxStream<'static, Event>,
) {
    let mut is_closed = false;
    let gone = loop {
        let event = tokio::select! {
            gone = gone(process.as_deref()) => break gone,
            Some(event) = events.next() => event,
        };
        let Some(vm) = vm.upgrade() else { return };
        is_closed = event == Event::Closed || is_closed && event == Event::Changed;
        vm.heard(&event);
        if matches!(event, Event::Shutdown(_) | Event::Unplugged) {
            // Later than a move has waited for it, perhaps.
            vm.complete();
        }
        if !vm.is_replicated.load(Ordering::Relaxed) {
            vm.changed();
        }
    };
    let Some(vm) = vm.upgrade() else { return };
    if gone.is_ok() {
        // Nothing waits for this, because the storage may hang.
        let (name, copies) = (vm.name().to_owned(), vm.dir().copies());
        drop(spawn_blocking(move || {
            if let Err(error) = copies.seal_at_end() {
                Fallback::LeftImageStays.report(&name, error);
            }
        }));
    }
    // What it reported before it ended may not have been read yet.
    let last_events = async {
        while let Some(event) = events.next().await.filter(|event| *event != Event::Closed) {
            vm.heard(&event);
        }
    };
    // libvirt reports the end of a copy that a migration removes only when it has cleaned up.
    if !is_closed
        && timeout(LAST_WORDS, last_events).await.is_err()
        && vm.status().standing.mark.is_none()
    {
        warn!(
            vm = vm.name(),
            "the last events of its QEMU are missing: why it has ended may be unknown"
        );
    }
    match gone {
        Ok(()) => {
            Given::of(&vm.status(), vm.spec()).take_back().await;
            vm.driver.finished().await;
            vm.mark_dead();
            vm.keep_powered_off().await;
        }
        Err(error) => warn!(vm = vm.name(), error = %causes(&error), "cannot watch QEMU"),
    }
}

pub(super) async fn gone(process: Option<&QemuProcess>) -> Result<(), VmError> {
    match process {
        Some(process) => process.gone().await,
        None => std::future::pending().await,
    }
}
