//! The driver of domains: libvirt runs their QEMUs.

pub mod abandoned;
mod abort;
mod arriving;
pub mod guards;
pub mod jobs;
pub mod leaving;
mod limits;
mod link;
mod seen;
mod stopped;
mod suspension;
mod withdrawal;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use rackferry_agent_core::MigrationId;
use rackferry_agent_core::adopt::Seen;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{Source, remotes};
use rackferry_libvirt::domain::port_socket;
use rackferry_libvirt::moves::Arrival;
use rackferry_libvirt::wire::call::{self, Cookie};
use rackferry_libvirt::wire::{Domain, DomainState, Lifecycle, Reason};
use rackferry_migrator::qmp::{Accelerator, Obstacle, QemuVersion, Qmp, QmpError};
use rackferry_migrator::vm::{ArrivingVm, LeavingVm};
use rackferry_model::control::GROUP_PORT;
use serde_json::{Value, json};
use tokio::time::timeout;
use tracing::warn;

use super::{Libvirt, functions, pid, qemu_version, running_qemu};
use crate::spec::VmSpec;
use crate::vm::driver::{Driver, Event, SessionSetup, may_crash};
use crate::vm::state_dir::note;
use crate::vm::{DriverError, Role, Vm, VmDir, VmError, identity};
use arriving::Arriving;
use guards::Guard;
use leaving::{Departs, Leaving, Stage};
use link::Link;

/// libvirt ends a QEMU step by step, and only it may.
const QUIT_LIMIT: Duration = Duration::from_secs(30);
/// libvirt reads and sets a setting within this, unless the domain has another job.
const SETTINGS_LIMIT: Duration = Duration::from_secs(10);
/// libvirt resumes a domain within this: a name that cannot be looked up costs seconds each time.
const RESUME_LIMIT: Duration = Duration::from_secs(60);
/// The only setting that a session changes and that outlasts it, by QEMU's name.
const DOWNTIME: &str = "downtime-limit";

/// Controls one domain.
#[derive(Debug)]
pub struct DomainDriver {
    libvirt: Libvirt,
    domain: Domain,
    /// Process id of the domain's QEMU.
    pid: Option<u32>,
    dir: VmDir,
    link: Link,
    version: QemuVersion,
    accelerator: Accelerator,
    memory_bytes: u64,
    /// The lock is held only to copy or replace the value.
    part: Mutex<Part>,
    /// Each migration that waits for its target has a clone.
    offers: Arc<()>,
    /// libvirt has ended its QEMU as migrated.
    is_confirmed: AtomicBool,
    /// This agent has begun a migration, and has not restored the domain's settings since.
    has_departed: AtomicBool,
    /// This agent has tried to latch the domain, which an earlier one has stopped.
    is_latch_seen_to: AtomicBool,
    /// Its QEMU was asked to end, and has not crashed.
    has_quit: Arc<AtomicBool>,
    /// One for all callers, so that their commands keep their order.
    monitor: OnceLock<Qmp>,
    /// The media that an arriving domain can do without.
    optional_media: OnceLock<Vec<Source>>,
}

/// What a domain does in a migration.
#[derive(Clone, Debug)]
enum Part {
    /// Nothing, as far as this agent knows.
    None,
    Leaves(Arc<Leaving>),
    Arrives(Arc<Arriving>),
    /// The domain was to arrive at an earlier agent: libvirt lets it run if that agent has said so,
    /// and kills it else.
    Orphaned,
}

impl DomainDriver {
    /// The driver of a domain that has a QEMU here.
    pub(crate) async fn new(
        libvirt: &Libvirt,
        client: Client,
        domain: Domain,
        spec: &VmSpec,
        dir: &VmDir,
    ) -> anyhow::Result<Arc<Self>> {
        let version = match running_qemu::version(&domain).await {
            Some(version) => version,
            // That of libvirt's default QEMU. It is unknown on a host without one.
            None => qemu_version(client.call(call::qemu_version()).await.unwrap_or_default()),
        };
        let standing = dir.read_status()?.standing;
        let arrives = standing.role == Role::Incoming;
        guards::adopt(&domain, dir, &standing)?;
        Ok(libvirt.register(Self {
            libvirt: libvirt.clone(),
            pid: pid(&domain),
            domain,
            dir: dir.clone(),
            link: Link::new(client).await?,
            version,
            accelerator: if spec.needs().kvm { Accelerator::Kvm } else { Accelerator::Emulation },
            memory_bytes: spec.memory_bytes(),
            part: Mutex::new(if arrives { Part::Orphaned } else { Part::None }),
            offers: Arc::default(),
            is_confirmed: AtomicBool::new(false),
            has_departed: AtomicBool::new(false),
            is_latch_seen_to: AtomicBool::new(false),
            has_quit: Arc::default(),
            monitor: OnceLock::new(),
            optional_media: OnceLock::new(),
        }))
    }

    /// Which domain it is.
    #[must_use]
    pub fn domain(&self) -> &Domain {
        &self.domain
    }

    /// Whether KVM runs its CPUs.
    #[must_use]
    pub fn has_kvm(&self) -> bool {
        self.accelerator == Accelerator::Kvm
    }

    /// Waits until the guard of its last migration has ended: that may be restoring its autostart.
    pub async fn await_last_guard(&self) {
        guards::status::await_end(&self.domain, &self.dir).await;
    }

    /// Starts the guard of a migration that has just locked the domain.
    #[must_use]
    pub fn keep_status(&self) -> Guard {
        guards::status::start(&self.domain, &self.dir)
    }

    /// Until the result is dropped, libvirt's job is this agent's and may send nothing. The target
    /// can take minutes, because it gets the domain's bases first.
    #[must_use]
    pub fn offered(&self) -> impl Send + use<> {
        self.offers.clone()
    }

    fn is_offered(&self) -> bool {
        Arc::strong_count(&self.offers) > 1
    }

    /// Its target is prepared.
    pub fn departs(&self, departs: Departs) -> Arc<Leaving> {
        self.has_departed.store(true, Ordering::SeqCst);
        let leaving = Arc::new(Leaving::new(self, departs));
        *self.part.lock() = Part::Leaves(leaving.clone());
        leaving
    }

    /// libvirt waits for its stream.
    pub(crate) fn arrives(&self, arrival: Arrival, optional_media: Vec<Source>) {
        self.optional_media.get_or_init(|| optional_media);
        let arriving = Arriving::new(self.domain.clone(), self.dir.clone(), arrival);
        *self.part.lock() = Part::Arrives(Arc::new(arriving));
    }

    /// The source's last cookie has come.
    pub fn hear(&self, cookie: Cookie) {
        if let Part::Arrives(arriving) = &*self.part.lock() {
            arriving.hear(cookie);
        }
    }

    /// Whether libvirt has ended its QEMU as migrated, and so has left shared files to the target.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::SeqCst)
    }

    /// Its part, without one that is over.
    fn current(&self) -> Part {
        let mut part = self.part.lock();
        if matches!(&*part, Part::Arrives(arriving) if arriving.runs()) {
            *part = Part::None;
        }
        part.clone()
    }

    /// Its QEMU has ended, and the domain has another one: libvirt's answers are about that, and it
    /// is not ours to end.
    fn is_replaced(&self) -> bool {
        pid(&self.domain).is_some_and(|now| Some(now) != self.pid)
    }

    fn saved(&self) -> Result<crate::vm::LocalRole, DriverError> {
        let status = self.dir.read_status();
        Ok(status.map_err(|error| DriverError::State(error.to_string()))?.standing)
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, DriverError>>,
) -> Result<T, DriverError> {
    timeout(limit, call).await.unwrap_or_else(|_| Err("libvirt does not answer".into()))
}

#[async_trait]
impl Driver for DomainDriver {
    fn version(&self) -> QemuVersion {
        self.version
    }

    fn uuid(&self) -> Option<String> {
        Some(identity::uuid(&self.domain))
    }

    fn monitor(&self) -> Qmp {
        self.monitor.get_or_init(|| self.link.monitor(&self.domain, self.pid, self.version)).clone()
    }

    async fn description(&self, _: &Vm) -> Result<String, DriverError> {
        Ok(self.libvirt.connect().await?.call(call::migratable_xml(&self.domain)).await?)
    }

    async fn written_network_disks(&self, vm: &Vm) -> anyhow::Result<Vec<String>> {
        let all = remotes(&self.description(vm).await?)?;
        Ok(all.iter().filter(|it| it.is_written).map(ToString::to_string).collect())
    }

    fn has_managed_owners(&self) -> bool {
        true
    }

    async fn group_socket(&self, _: &Vm) -> Result<Option<PathBuf>, DriverError> {
        let client = self.libvirt.connect().await?;
        Ok(port_socket(&super::xml::live(&client, &self.domain).await?, GROUP_PORT))
    }

    async fn moves_paused(&self, _: &Vm) -> bool {
        let state = timeout(SETTINGS_LIMIT, self.link.call(call::state(&self.domain))).await;
        matches!(state, Ok(Ok(DomainState::Paused(Reason::Operator))))
            && !may_crash(self.version, self.pid)
    }

    async fn has_disk_error(&self) -> bool {
        const IO_ERROR: i32 = 5;
        let state = timeout(SETTINGS_LIMIT, self.link.call(call::state(&self.domain))).await;
        matches!(state, Ok(Ok(DomainState::Paused(Reason::Other(IO_ERROR)))))
    }

    async fn look(&self, limit: Duration) -> Result<Seen, DriverError> {
        within(limit, self.seen()).await
    }

    async fn is_stopped_by_move(&self) -> Result<bool, DriverError> {
        within(SETTINGS_LIMIT, async {
            let client = self.link.client().await?;
            client.wait_for_commands(&self.domain).await?;
            Ok(match client.call(call::state(&self.domain)).await? {
                DomainState::Running | DomainState::Off(_) => false,
                _ if self.has_first_lock() => true,
                state => {
                    let is_sent = state == DomainState::Paused(Reason::Migration)
                        || self.source(state, None).await?.qemu_agrees;
                    // libvirt shows no trace of `virsh reset`, which may have changed the memory.
                    is_sent && self.monitor().run_state().await?.is_migration()
                }
            })
        })
        .await
    }

    fn prepare_to_leave(&self, migration: MigrationId) -> Result<(), DriverError> {
        let noted = note::mark_stream_incomplete(&self.dir, migration);
        noted.map_err(|error| DriverError::State(error.to_string()))
    }

    async fn guard_stopped(&self) -> Result<(), DriverError> {
        within(SETTINGS_LIMIT, self.guard_again()).await
    }

    async fn unguard_stopped(&self) -> Result<(), DriverError> {
        within(SETTINGS_LIMIT, self.unguard_left()).await
    }

    async fn expect_missing_pages(&self) -> anyhow::Result<()> {
        let Part::Arrives(arriving) = self.current() else {
            anyhow::bail!("libvirt does not wait for the domain");
        };
        arriving.keep_monitor().await.context("cannot start the guard of its monitor")
    }

    fn events(&self) -> BoxStream<'static, Event> {
        let has_quit = self.has_quit.clone();
        let events = self.link.events(&self.domain).flat_map(move |what| {
            match what {
                Some(Lifecycle::ShutsDown | Lifecycle::Ended) => {
                    has_quit.store(true, Ordering::SeqCst)
                }
                // libvirt reboots a guest by shutting it down.
                Some(Lifecycle::Resumed) => has_quit.store(false, Ordering::SeqCst),
                _ => {}
            }
            stream::iter(match what {
                Some(Lifecycle::PoweredOff) => {
                    vec![Event::Shutdown("guest-shutdown".to_owned()), Event::Closed]
                }
                Some(Lifecycle::Stopped | Lifecycle::Ended) => vec![Event::Closed],
                Some(Lifecycle::Resumed) => vec![Event::Resumed],
                _ => vec![Event::Changed],
            })
        });
        events.boxed()
    }

    async fn resume(&self) -> Result<(), DriverError> {
        within(RESUME_LIMIT, self.let_run()).await
    }

    /// libvirt knows whether a domain was paused from the start, and a note says if it was later.
    async fn stay_paused(&self) -> Result<(), DriverError> {
        self.resume().await
    }

    /// QEMU does that itself after a migration, but a backup is still paused then.
    async fn announce(&self) -> Result<(), DriverError> {
        within(SETTINGS_LIMIT, async {
            if self.saved()?.is_backup() {
                self.monitor().within(SETTINGS_LIMIT).announce_self().await?;
            }
            Ok(())
        })
        .await
    }

    async fn quit(&self, has_moved: bool) -> Result<(), DriverError> {
        self.end(has_moved).await
    }

    fn quit_limit(&self) -> Duration {
        QUIT_LIMIT
    }

    fn not_ended(&self, name: String) -> VmError {
        VmError::Domain { name, why: "libvirt has not ended its QEMU".into() }
    }

    fn has_quit(&self) -> bool {
        self.has_quit.load(Ordering::SeqCst)
    }

    /// If QEMU dies during Finish, only libvirt's answer shows that its guest has not run.
    async fn finished(&self) {
        if let Part::Arrives(arriving) = self.current()
            && timeout(SETTINGS_LIMIT, arriving.finished()).await.is_err()
        {
            warn!(domain = self.domain.name, "Finish has no answer, so the domain may have run");
        }
    }

    async fn check_source(&self) -> Result<Accelerator, DriverError> {
        let is_over = match self.current() {
            Part::None => true,
            // libvirt has taken longer for its rollback than its session has waited.
            Part::Leaves(leaving) => matches!(leaving.stage(), Stage::Failed { .. }),
            Part::Arrives(_) | Part::Orphaned => false,
        };
        if is_over {
            return Ok(self.accelerator);
        }
        Err(QmpError::Blocked { reasons: vec![Obstacle::Migrating(None)] }.into())
    }

    async fn settings(&self) -> Result<Value, DriverError> {
        within(SETTINGS_LIMIT, async move {
            let millis = self.link.call(call::max_downtime(&self.domain)).await?;
            Ok(json!({ "capabilities": [], "parameters": { DOWNTIME: millis } }))
        })
        .await
    }

    async fn restore_settings(&self, settings: Value) -> Result<(), DriverError> {
        within(SETTINGS_LIMIT, async move {
            let millis = serde_json::from_value(settings["parameters"][DOWNTIME].clone())?;
            // libvirt restores it, so what an earlier agent has saved may be outdated by now.
            if self.has_departed.swap(false, Ordering::SeqCst)
                || self.link.call(call::max_downtime(&self.domain)).await? == limits::HOLDING_MS
            {
                self.link.call(call::set_max_downtime(&self.domain, millis)).await?;
            }
            let unthrottled = limits::unthrottle(&self.monitor(), &self.dir).await;
            unthrottled.map_err(|error| DriverError::State(format!("{error:#}")))
        })
        .await
    }

    async fn end_migration(&self, limit: Duration) -> Result<(), DriverError> {
        within(limit, async move {
            if let Part::Leaves(leaving) = self.current() {
                leaving.abort().await;
            }
            Ok(())
        })
        .await
    }

    async fn release_devices(&self, vm: &Arc<Vm>) -> anyhow::Result<()> {
        functions::release(&self.libvirt, vm).await
    }

    /// Its sockets lie in a folder that belongs to QEMU's user.
    fn opens_channels(&self, _: &Vm) -> bool {
        true
    }

    async fn undo_departure(&self) -> Result<(), DriverError> {
        let Part::Leaves(leaving) = self.current() else { return Ok(()) };
        leaving.go_back().await.map_err(DriverError::State)?;
        *self.part.lock() = Part::None;
        Ok(())
    }

    fn optional_media(&self) -> &[Source] {
        self.optional_media.get().map_or(&[], Vec::as_slice)
    }

    fn leave(&self, _: SessionSetup) -> Result<Arc<dyn LeavingVm>, DriverError> {
        match self.current() {
            Part::Leaves(leaving) => Ok(leaving),
            _ => Err("the domain's target is not prepared".into()),
        }
    }

    fn arrive(&self, setup: SessionSetup) -> Result<Arc<dyn ArrivingVm>, DriverError> {
        let Part::Arrives(arriving) = self.current() else {
            return Err("libvirt does not wait for the domain".into());
        };
        arriving.reports_to(setup.let_run);
        Ok(arriving)
    }
}
