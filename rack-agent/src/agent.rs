//! Shared state of the agent: settings, VMs, rack, and the channel to the task with the rules.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rackferry_agent_core as core;
use rackferry_dedup_index::DomainKey;
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::conn::Framed;
use rackferry_migrator::rack::Rack;
use rackferry_model::control::{Hello, Member, Said, VmReport};
use rackferry_model::{BootId, Crossing, Installation, RackName};
use rackferry_proto::door::host_report;
use rackferry_proto::v1;
use rackferry_tls::{Admission, Tls};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{debug, warn};

use crate::config::Config;
use crate::console::Awaited;
use crate::contents::Contents;
use crate::convert;
use crate::devices::cards::Cards;
use crate::domains::disks;
use crate::expelled::ExpelledList;
use crate::group::Ports;
use crate::hooks::Hooks;
use crate::memories::Memories;
use crate::preflight::{DownAtSource, Model, Models, Properties, Reach};
use crate::rdma::Rdma;
use crate::storage::Storage;
use crate::vm::libvirt::identity;
use crate::vm::{Needs, VmManager, VmSpec, VmState, VmSummary};

const MIB: usize = 1 << 20;

/// Inputs that wait for the agent's task: it never waits itself, so there are never more than a
/// handful.
const INPUTS: usize = 256;

/// What wakes the agent's task.
#[derive(Debug)]
pub enum Input {
    /// An event for the agent's rules.
    Event(core::Event),
    /// A report that the rules do not know. It is dropped if the stream has no room: it will be
    /// repeated.
    Say(Said),
    /// A report is wanted. The sender is dropped when one has been sent, or if there is no stream.
    Report(oneshot::Sender<()>),
    /// The source of a session calls.
    Called {
        migration: core::MigrationId,
        /// The generation the target will own with.
        generation: u64,
        /// The host in the source's certificate; none without TLS.
        caller: Option<core::HostName>,
        /// The connection that the source has made.
        framed: Box<Framed>,
    },
}

#[derive(Debug)]
struct Inner {
    config: Config,
    boot_id: String,
    vms: VmManager,
    inputs: mpsc::Sender<Input>,
    tls: Option<Tls>,
    admission: Admission,
    expelled: Option<Arc<ExpelledList>>,
    rack: OnceLock<Arc<Rack>>,
    rdma: OnceLock<Arc<Rdma>>,
    memories: Memories,
    contents: Contents,
    consoles: Awaited,
    domains: Awaited,
    lanes: Awaited,
    /// Domains that are shut off, by the names of their VMs, with their UUIDs; none until libvirt
    /// has listed them.
    domains_off: Mutex<Option<BTreeMap<String, String>>>,
    disks: Awaited,
    disk_sizes: disks::Sizes,
    hooks: Hooks,
    ports: Ports,
    cards: Cards,
    connected: AtomicBool,
    /// Coordinators as a leader has named them.
    coordinators: Mutex<Vec<String>>,
    models: Models,
    down_taps: DownAtSource,
    reach: Reach,
}

/// The agent. Clones share it.
#[derive(Debug, Clone)]
pub struct Agent {
    inner: Arc<Inner>,
}

impl Agent {
    /// Makes an agent that has not met the coordinator yet, and the queue of inputs for its task.
    pub fn new(
        config: Config,
        vms: VmManager,
        tls: Option<Tls>,
    ) -> anyhow::Result<(Self, mpsc::Receiver<Input>)> {
        let (inputs, queue) = mpsc::channel(INPUTS);
        let list = |tls: &Tls| ExpelledList::open(tls.clone(), &config.state_dir);
        let expelled = tls.as_ref().map(list).transpose()?;
        let inner = Inner {
            models: Models::new(config.qemu_uids),
            reach: Reach::default(),
            down_taps: DownAtSource::default(),
            admission: Admission::new(config.admission),
            expelled,
            hooks: Hooks::open(config.hooks.as_ref(), &config.state_dir),
            config,
            boot_id: uuid::Uuid::new_v4().to_string(),
            vms,
            inputs,
            tls,
            rack: OnceLock::new(),
            rdma: OnceLock::new(),
            ports: Ports::default(),
            cards: Cards::default(),
            memories: Memories::default(),
            contents: Contents::default(),
            consoles: Awaited::default(),
            domains: Awaited::default(),
            lanes: Awaited::default(),
            domains_off: Mutex::default(),
            disks: Awaited::default(),
            disk_sizes: disks::Sizes::default(),
            connected: AtomicBool::new(false),
            coordinators: Mutex::default(),
        };
        Ok((Self { inner: Arc::new(inner) }, queue))
    }

    /// The agent's settings.
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// The VMs of this host.
    pub fn vms(&self) -> &VmManager {
        &self.inner.vms
    }

    /// What the CPU of such a VM has here, by QEMU's word. Cancel safe.
    ///
    /// # Errors
    /// QEMU does not know the model, this host cannot run it, or QEMU does not answer.
    pub async fn cpu_properties(&self, needs: &Needs<'_>) -> anyhow::Result<Arc<Properties>> {
        let model = Model::of(needs, &self.config().qemu);
        self.inner.models.get(self.storage(), &model).await
    }

    pub(crate) fn down_taps(&self) -> &DownAtSource {
        &self.inner.down_taps
    }

    /// Which other agents this one reaches.
    pub(crate) fn reach(&self) -> &Reach {
        &self.inner.reach
    }

    /// The way to files that other hosts share.
    pub fn storage(&self) -> &Storage {
        self.inner.vms.storage()
    }

    /// The agent's certificates, unless TLS is off.
    pub fn tls(&self) -> Option<&Tls> {
        self.inner.tls.as_ref()
    }

    /// Which callers the page server takes.
    pub fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    /// The agent's rack; none before the coordinator's welcome.
    pub fn rack(&self) -> Option<&Arc<Rack>> {
        self.inner.rack.get()
    }

    /// The way to contents of rack neighbours by RDMA, unless it is off.
    pub fn rdma(&self) -> Option<&Arc<Rdma>> {
        self.inner.rdma.get()
    }

    /// A number that rises whenever a report would say something new.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.vms.changes()
    }

    /// The guest memories that contents are found in.
    pub(crate) fn memories(&self) -> &Memories {
        &self.inner.memories
    }

    /// Memory statistics for the coordinator.
    pub(crate) fn contents(&self) -> &Contents {
        &self.inner.contents
    }

    /// VMs whose consoles' histories are awaited.
    pub(crate) fn consoles(&self) -> &Awaited {
        &self.inner.consoles
    }

    /// Domains whose sources have something to say.
    pub(crate) fn domains(&self) -> &Awaited {
        &self.inner.domains
    }

    /// Migrations whose sources may set up RDMA.
    pub(crate) fn lanes(&self) -> &Awaited {
        &self.inner.lanes
    }

    /// Domains whose disks come from their sources.
    pub(crate) fn disks(&self) -> &Awaited {
        &self.inner.disks
    }

    /// What is known of disks that go along with their domains.
    pub(crate) fn disk_sizes(&self) -> &disks::Sizes {
        &self.inner.disk_sizes
    }

    /// The program that is told of VMs that move.
    pub(crate) fn hooks(&self) -> &Hooks {
        &self.inner.hooks
    }

    /// Addresses of coordinators: those in the settings, then others that a leader has named.
    pub fn coordinators(&self) -> Vec<String> {
        let mut all = self.config().coordinator.clone();
        // Nothing panics under this lock.
        let named = self.inner.coordinators.lock().unwrap_or_else(PoisonError::into_inner);
        all.extend(named.iter().filter(|one| !self.config().coordinator.contains(one)).cloned());
        all
    }

    /// Takes the coordinators that a leader names.
    pub fn learn_coordinators(&self, named: Vec<String>) {
        *self.inner.coordinators.lock().unwrap_or_else(PoisonError::into_inner) = named;
    }

    /// Whether the stream to the coordinator is up.
    pub fn is_connected(&self) -> bool {
        self.inner.connected.load(Ordering::Relaxed)
    }

    /// Notes whether the coordinator's stream is up.
    pub fn set_connected(&self, connected: bool) {
        self.inner.connected.store(connected, Ordering::Relaxed);
    }

    /// Wakes the agent's task.
    pub async fn input(&self, input: Input) {
        // It ends with the agent only.
        let _ = self.inner.inputs.send(input).await;
    }

    /// Tells the agent's task what happened.
    pub async fn happened(&self, event: core::Event) {
        self.input(Input::Event(event)).await;
    }

    /// See [`Input::Say`].
    pub async fn say(&self, said: Said) {
        self.input(Input::Say(said)).await;
    }

    /// Waits until a connected coordinator has been sent a report of the host as it is now. Cancel
    /// safe.
    pub(crate) async fn reported(&self) {
        let (sent, is_sent) = oneshot::channel();
        self.input(Input::Report(sent)).await;
        let _ = is_sent.await;
    }

    /// The connections to guests of groups.
    pub(crate) fn ports(&self) -> &Ports {
        &self.inner.ports
    }

    /// What is known of this host's cards.
    pub(crate) fn cards(&self) -> &Cards {
        &self.inner.cards
    }

    /// Makes the first message of a stream.
    pub async fn hello(&self) -> v1::Hello {
        let config = self.config();
        let hello = Hello {
            host: config.host.as_str().into(),
            rack: RackName::new(config.rack.as_str()),
            page_addr: config.page_addr().to_string(),
            memory_bytes: config.guest_memory_mib * MIB as u64,
            agent_version: crate::VERSION.to_owned(),
            boot: BootId::new(self.inner.boot_id.as_str()),
            installation: Some(Installation::new(self.inner.vms.installation())),
            vms: self.vm_reports().await,
        };
        hello.into()
    }

    /// All VMs of this host, as the coordinator wants to see them. What their CPUs have is told as
    /// soon as it is known.
    async fn vm_reports(&self) -> Vec<VmReport> {
        let list = self.inner.vms.list().await;
        let disks = disks::bytes(self, &list).await;
        list.into_iter()
            .zip(disks)
            .map(|(vm, disks)| {
                let known = self.known_properties(&vm);
                convert::vm_report(vm, known.as_ref().map_or(&[], |known| &known.features), disks)
            })
            .collect()
    }

    fn known_properties(&self, vm: &VmSummary) -> Option<Arc<Properties>> {
        let runs = matches!(vm.run_state, VmState::Running | VmState::Unknown);
        let spec = match VmSpec::parse(&vm.spec_toml) {
            // What a CPU has does not change while its QEMU is silent.
            Ok(spec) if runs && spec.attach().is_none() && !spec.is_domain() => spec,
            _ => return None,
        };
        let model = Model::of(&spec.needs(), &self.config().qemu);
        let known = self.inner.models.last(&model);
        if known.is_some() {
            return known;
        }
        let agent = self.clone();
        tokio::spawn(async move {
            // Not known is told as nothing; it is asked for again with the next report.
            let _ = agent.inner.models.get(agent.storage(), &model).await;
        });
        None
    }

    /// Makes a report of all VMs of this host.
    pub async fn report(&self) -> v1::HostReport {
        let free = self.inner.vms.memory_free_bytes();
        let cards = self.cards().list(self.vms().functions());
        // In this order: a stranger that is reported beside a dead VM is not that VM's last QEMU.
        let vms = self.vm_reports().await;
        let running = self.inner.vms.strangers().await;
        let off = self.domains_off().clone();
        let mut strangers = convert::strangers(&running, off.as_ref().unwrap_or(&BTreeMap::new()));
        strangers.moves_definitions = self.vms().libvirt().is_some();
        strangers.domains_unknown = strangers.moves_definitions && off.is_none();
        host_report(free, vms, strangers, self.vms().free_devices(), cards)
    }

    /// These domains are shut off now.
    pub(crate) fn see_domains_off(&self, domains: &[Domain]) {
        let named = |one: &Domain| (identity::vm_name(one), identity::uuid(one));
        let now: BTreeMap<_, _> = domains.iter().map(named).collect();
        if self.domains_off().replace(now.clone()) != Some(now) {
            // An evacuation may wait for it. If the queue is full, the next regular report has it.
            let _ = self.inner.inputs.try_send(Input::Event(core::Event::Changed));
        }
    }

    fn domains_off(&self) -> MutexGuard<'_, Option<BTreeMap<String, String>>> {
        // Nothing panics under this lock.
        self.inner.domains_off.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the number of this host from the coordinator. False: nothing can be hashed with the
    /// coordinator's key. Must be called within a runtime.
    pub fn welcome(&self, welcome: &v1::Welcome) -> bool {
        let Ok(key) = <[u8; 32]>::try_from(welcome.domain_key.as_slice()) else {
            warn!("the coordinator's domain key does not have 32 bytes: pages cannot be hashed");
            return false;
        };
        let config = self.config();
        let (index, content) = (config.index_mib * MIB, config.content_mib * MIB);
        let tls = self.inner.tls.clone();
        // A host that does not scan asks no target either: one setting turns all of it off.
        let known = if config.scan.cpu_percent > 0.0 { config.scan.index_mib * MIB } else { 0 };
        let rack = self.inner.rack.get_or_init(|| {
            let rack = Rack::new(welcome.host_id, &DomainKey(key), index, content, tls)
                .with_arena(config.rdma.arena_pages())
                .with_scans(known / 2, known / 2);
            let rack = Arc::new(rack);
            if let Some(rdma) = Rdma::begin(&config.rdma, config.page_addr().ip(), &rack) {
                let _ = self.inner.rdma.set(rdma);
            }
            rack
        });
        if rack.own_host != welcome.host_id {
            warn!(
                was = rack.own_host,
                is = welcome.host_id,
                "the coordinator has changed this host's number: restart the agent"
            );
        }
        true
    }

    /// Takes the list of expelled certificates from the coordinator.
    pub fn expelled(&self, list: v1::Expelled) {
        if let Some(expelled) = &self.inner.expelled {
            expelled.take(list);
        }
    }

    /// Takes the agents of the rack from the coordinator.
    pub fn rack_view(&self, epoch: u64, members: &[Member], open: &[Crossing]) {
        let Some(rack) = self.rack() else { return };
        debug!(epoch, members = members.len(), "rack view");
        rack.set_members(members);
        let open: Vec<_> = open.iter().map(|crossing| crossing.0).collect();
        rack.shard.retain_crossings(&open);
    }
}
