//! The agent as a whole: makes its parts, and reports on them to the coordinator.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rackferry_dedup_index::DomainKey;
use rackferry_migrator::rack::Rack;
use rackferry_model::control::{Hello, Member, VmReport};
use rackferry_model::{BootId, Crossing, Installation, RackName};
use rackferry_proto::convert::host_report;
use rackferry_proto::v1;
use rackferry_tls::{Admission, Tls};
use tokio::sync::mpsc;
use tracing::{debug, warn};

use super::control::departure::keep_images;
use super::expelled::ExpelledList;
use crate::carrier::Carrier;
use crate::config::{Config, effects};
use crate::host::cpus::CpuMeter;
use crate::host::devices::cards::Cards;
use crate::libvirt::{Domains, Libvirt, discovery, handovers};
use crate::metrics::{self, Fallback};
use crate::migration::convert;
use crate::migration::group::Ports;
use crate::migration::hooks::Hooks;
use crate::migration::inputs::{Input, Inputs};
use crate::migration::moves::{AgentContext, post_copy};
use crate::migration::preflight::Preflight;
use crate::preparation::Preparer;
use crate::protection::Protector;
use crate::rack::contents::Contents;
use crate::rack::images::{Folders, Images};
use crate::rack::rdma::Rdma;
use crate::rack::{Memories, Peers, Tenancy, scan};
use crate::recovery::Recovery;
use crate::vm::{Backends, Direct, VmManager};

const MIB: usize = 1 << 20;
/// A new leader drops the contents of a manager's VMs until it has listed them, within this.
const MANAGER_LISTED: std::time::Duration = std::time::Duration::from_secs(30);
const CPUS_EVERY: std::time::Duration = std::time::Duration::from_secs(1);
/// A reading that has failed is tried again after this, as a control group may just have changed.
const CPUS_AGAIN: std::time::Duration = std::time::Duration::from_secs(300);

/// The parts of the agent that its tasks share.
#[derive(Debug)]
pub struct Agent {
    pub(super) context: AgentContext,
    pub(super) protector: Protector,
    pub(super) preparer: Preparer,
    pub(super) recovery: Recovery,
    pub(super) domains: Arc<Domains>,
    pub(super) carrier: Option<Carrier>,
    boot_id: String,
    pub(super) admission: Admission,
    expelled: Option<Arc<ExpelledList>>,
    pub(super) contents: Arc<Contents>,
    pub(super) ports: Arc<Ports>,
    cards: Cards,
    connected: AtomicBool,
    /// The coordinator has admitted this host on the stream that is up.
    welcomed: AtomicBool,
    /// Coordinators as a leader has named them.
    coordinators: Mutex<Vec<String>>,
}

impl Agent {
    /// Makes an agent that has not met the coordinator yet, and the queue of inputs for its task.
    pub fn new(
        config: Config,
        vms: VmManager,
        tls: Option<Tls>,
    ) -> anyhow::Result<(Arc<Self>, mpsc::Receiver<Input>)> {
        Self::with_libvirt(config, vms, tls, None)
    }

    /// Like [`Self::new`], with the libvirt that `vms` was opened with.
    pub(super) fn with_libvirt(
        config: Config,
        vms: VmManager,
        tls: Option<Tls>,
        libvirt: Option<Libvirt>,
    ) -> anyhow::Result<(Arc<Self>, mpsc::Receiver<Input>)> {
        let domains = Arc::new(Domains(libvirt));
        let (inputs, queue) = Inputs::new();
        let list = |tls: &Tls| ExpelledList::open(tls.clone(), &config.state_dir);
        let expelled = tls.as_ref().map(list).transpose()?;
        let config = Arc::new(config);
        let peers = Peers::new(tls.clone(), config.dscp, Tenancy::open(&config.state_dir)?);
        let hooks = Arc::new(Hooks::open(config.hooks.as_ref(), &config.state_dir));
        let ports = Arc::new(Ports::new(vms.clone(), inputs.clone()));
        let preflight = Preflight::new(
            config.clone(),
            vms.clone(),
            hooks.clone(),
            ports.clone(),
            tls,
            domains.clone(),
        )
        .into();
        // Memory that is not scanned is of no use to anybody.
        let left_ceiling =
            if config.scan.cpu_percent > 0.0 { config.scan.left_memory_mib << 20 } else { 0 };
        let memories = Memories::new(vms.clone(), peers.clone(), left_ceiling);
        let images = Images::new(
            &config.state_dir,
            config.images_index_bytes() > 0,
            config.has_images(),
            peers.tenancy().clone(),
            vms.clone(),
        )?;
        let pipelines = Arc::default();
        let context = AgentContext {
            config,
            vms,
            peers,
            memories,
            images,
            hooks,
            preflight,
            pipelines,
            inputs,
            backends: Backends { direct: Arc::new(Direct), libvirt: domains.clone() },
        };
        let agent = Self {
            admission: Admission::new(context.config.admission),
            carrier: Carrier::start(&context)?,
            protector: Protector::start(&context, domains.clone())?,
            preparer: Preparer::start(&context, domains.clone()),
            recovery: Recovery::new(&context, domains.clone()),
            domains,
            context,
            boot_id: uuid::Uuid::new_v4().to_string(),
            expelled,
            contents: Arc::default(),
            ports,
            cards: Cards::default(),
            connected: AtomicBool::new(false),
            welcomed: AtomicBool::new(false),
            coordinators: Mutex::default(),
        };
        Ok((Arc::new(agent), queue))
    }

    /// The agent's settings.
    pub fn config(&self) -> &Config {
        &self.context.config
    }

    /// The VMs of this host.
    pub fn vms(&self) -> &VmManager {
        &self.context.vms
    }

    /// The way to the agent's task.
    pub fn inputs(&self) -> &Inputs {
        &self.context.inputs
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.context.peers
    }

    /// Begins to look for domains, to scan guests and to sample metrics, until the agent ends.
    pub fn watch_host(self: &Arc<Self>) -> std::io::Result<()> {
        let AgentContext { config, vms, peers, memories, images, .. } = self.context.clone();
        tokio::spawn(self.clone().sample());
        tokio::spawn(self.clone().watch_cpus());
        let agent = self.clone();
        tokio::spawn(async move { effects::watch(agent.config(), agent.vms()).await });
        if let Some(libvirt) = &self.domains.0 {
            tokio::spawn(discovery::watch(vms.clone(), libvirt.clone()));
            tokio::spawn(handovers::watch(vms.clone(), libvirt.clone()));
            tokio::spawn(super::autostart::catch_up(self.clone(), libvirt.clone()));
            tokio::spawn(super::boot_bars::review(self.clone(), libvirt.clone()));
        }
        // A manager's domains are in this host's libvirt too.
        let of_manager = config.carrier.as_ref().map(|_| Libvirt::default());
        if let Some(libvirt) = self.domains.0.clone().or(of_manager) {
            images.find_network_disks_by(libvirt.clone());
            tokio::spawn(libvirt.report_storage(self.contents.clone()));
        }
        tokio::spawn(keep_images(self.clone(), self.domains.0.clone()));
        let folders = Folders {
            paths: config.image_folders(),
            public: config.scan.public_images.clone(),
            read_mib: config.scan.images_read_mib,
            policy: vms.supervisor().config.policy.clone(),
        };
        tokio::spawn(images.clone().report(vms, memories.clone(), self.contents.clone()));
        tokio::spawn(images.watch(folders, peers.clone(), memories.clone()));
        tokio::spawn(memories.clone().keep_separate());
        scan::start(config.scan.cpu_percent, peers, memories, self.contents.clone())
    }

    async fn watch_cpus(self: Arc<Self>) {
        let watch = || async {
            let mut meter = tokio::task::spawn_blocking(CpuMeter::start).await??;
            loop {
                let was_moving = self.context.memories.traffic.is_moving();
                tokio::time::sleep(CPUS_EVERY).await;
                let is_moving = was_moving || self.context.memories.traffic.is_moving();
                let read = move || meter.read(is_moving).map(|cpus| (meter, cpus));
                let cpus;
                (meter, cpus) = tokio::task::spawn_blocking(read).await??;
                self.contents.put_cpus(Some(cpus));
            }
        };
        loop {
            let Err(error): anyhow::Result<!> = watch().await;
            self.contents.put_cpus(None);
            Fallback::CpusUnmeasured.report("", format!("{error:#}"));
            tokio::time::sleep(CPUS_AGAIN).await;
        }
    }

    async fn sample(self: Arc<Self>) {
        let AgentContext { peers, memories, .. } = &self.context;
        loop {
            metrics::sample_connections(self.is_connected(), peers.tls(), &self.admission);
            if let Some(rack) = peers.rack() {
                metrics::sample_rack(rack, memories.left_bytes());
            }
            if let Some(rdma) = peers.rdma() {
                rdma.sample();
            }
            tokio::time::sleep(metrics::SAMPLE_EVERY).await;
        }
    }

    /// Addresses of coordinators: those in the settings, then others that a leader has named.
    pub fn coordinators(&self) -> Vec<String> {
        let mut all = self.config().coordinator.clone();
        let named = self.coordinators.lock();
        all.extend(named.iter().filter(|one| !self.config().coordinator.contains(one)).cloned());
        all
    }

    /// Takes the coordinators that a leader names.
    pub fn learn_coordinators(&self, named: Vec<String>) {
        *self.coordinators.lock() = named;
    }

    /// Whether the stream to the coordinator is up.
    pub fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    /// Notes whether the coordinator's stream is up.
    pub fn set_connected(&self, connected: bool) {
        self.connected.store(connected, Ordering::Relaxed);
        self.welcomed.fetch_and(connected, Ordering::Relaxed);
    }

    pub(super) fn is_welcomed(&self) -> bool {
        self.welcomed.load(Ordering::Relaxed)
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
            dedup_domains: true,
            boot: BootId::new(self.boot_id.as_str()),
            installation: Some(Installation::new(self.vms().installation())),
            vms: self.vm_reports().await,
        };
        hello.into()
    }

    /// All VMs of this host, as the coordinator wants to see them. What their CPUs have is told as
    /// soon as it is known.
    async fn vm_reports(&self) -> Vec<VmReport> {
        let mut list = self.vms().list().await;
        // The protector reports those.
        list.retain(|vm| !vm.standing.is_backup());
        let disks = self.vms().copied_disk_bytes(&list).await;
        list.into_iter()
            .zip(disks)
            .map(|(vm, disks)| {
                let known = self.context.preflight.known_properties(&vm);
                let post_copy = self.vms().supervisor().post_copy(&vm.name, vm.run_state);
                let features = known.as_ref().map_or(&[][..], |known| &known.features);
                VmReport { post_copy, ..convert::vm_report(vm, features, disks) }
            })
            .collect()
    }

    /// Makes a report of all VMs of this host.
    pub async fn report(&self) -> v1::HostReport {
        let free = self.vms().memory_free_bytes();
        let cards = self.cards.list(self.vms().functions());
        // In this order: a stranger that is reported beside a dead VM is not that VM's last QEMU.
        let vms = self.vm_reports().await;
        let defined = match &self.domains.0 {
            Some(_) => Ok(Vec::new()),
            None => crate::libvirt::defined_domains().await,
        };
        let mut strangers = self.vms().unmanaged(defined.as_deref().unwrap_or_default()).await;
        if let Err(error) = defined {
            tracing::warn!(%error, "cannot list libvirt's definitions, so this host may have some");
            strangers.domains_unknown = true;
        }
        strangers.left_images = self.vms().left_images().await;
        strangers.problems = self.vms().supervisor().problems.list();
        host_report(free, vms, strangers, self.vms().free_devices(), cards)
    }

    /// Takes the number of this host from the coordinator. False: nothing can be hashed with the
    /// coordinator's key. Must be called within a runtime.
    pub fn welcome(&self, welcome: &v1::Welcome) -> bool {
        let Ok(key) = <[u8; 32]>::try_from(welcome.domain_key.as_slice()) else {
            warn!("the coordinator's domain key does not have 32 bytes: pages cannot be hashed");
            return false;
        };
        let config = self.config();
        let index = config.index_mib * MIB;
        let content = config.content_mib * MIB;
        let tls = self.peers().tls().cloned();
        // A host that does not scan asks no target either: one setting turns all of it off.
        let known = if config.scan.cpu_percent > 0.0 { config.scan.index_mib * MIB } else { 0 };
        if !welcome.dedup_domains {
            self.peers().tenancy().expect_no_table();
        }
        let rack = self.peers().join(|| {
            let rack = Rack::new(welcome.host_id, &DomainKey(key), index, content, tls)
                .with_arena(config.rdma.arena_pages())
                .with_scans(known / 2, known / 2)
                .with_images(config.images_index_bytes());
            let rack = Arc::new(rack);
            let rdma = Rdma::begin(&config.rdma, config.page_addr().ip(), &rack);
            post_copy::resume_all(&self.context, &rack);
            (rack, rdma)
        });
        if rack.own_host != welcome.host_id {
            warn!(
                was = rack.own_host,
                is = welcome.host_id,
                "the coordinator has changed this host's number: restart the agent"
            );
        }
        if let Some(libvirt) = &self.domains.0 {
            libvirt.expect_restarts(welcome.recovers_by_itself);
        }
        self.welcomed.store(true, Ordering::Relaxed);
        self.protector.welcomed(welcome.protects);
        self.preparer.welcomed();
        if let Some(carrier) = &self.carrier {
            carrier.set_connected(true);
            let contents = self.contents.clone();
            tokio::spawn(async move {
                tokio::time::sleep(MANAGER_LISTED).await;
                contents.tell_again();
            });
        }
        true
    }

    /// Takes the list of expelled certificates from the coordinator.
    pub fn expelled(&self, list: v1::Expelled) {
        if let Some(expelled) = &self.expelled {
            expelled.take(list);
        }
    }

    /// Takes the agents of the rack from the coordinator.
    pub fn rack_view(&self, epoch: u64, members: &[Member], open: &[Crossing], storage: &[String]) {
        let Some(rack) = self.peers().rack() else { return };
        debug!(epoch, members = members.len(), "rack view");
        rack.set_members(members);
        rack.search_images(self.config().has_images() || !storage.is_empty());
        self.context.images.set_shared(storage);
        let open: Vec<_> = open.iter().map(|crossing| crossing.0).collect();
        rack.shard.retain_crossings(&open);
    }
}
