//! Disks that are copied along with a VM. The source's QEMU writes them to a server in the target's
//! QEMU; the agents carry that through the page path, by a connection for each disk. QEMU sends
//! memory when the disks are equal, and keeps them so until the VM is stopped (decision 95).

pub mod answers;
mod complete;
pub mod direct;
mod head;
pub mod missed;
pub mod race;
mod raw;
pub mod thin;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use futures::stream::{BoxStream, StreamExt};
use rackferry_agent_core::MigrationId;
use rackferry_migrator::carrier::{Inbound, Outbound, StreamProgress};
use rackferry_migrator::conn::{ConnError, Framed, Peer};
use rackferry_migrator::dscp::Marks;
use rackferry_migrator::pace::{Pace, Paced};
use rackferry_migrator::reading::Reading;
use rackferry_migrator::sender::Route;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator::stats::Counters;
use rackferry_migrator::uplink::Yielding;
use rackferry_migrator::vm::Stop;
use rackferry_migrator_protocol::frame::{Holder, Role};
use rackferry_model::control::{Progress, StartSource};
use rackferry_model::{Disruption, session};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::metrics::Fallback;
use crate::migration::moves::AgentContext;
use crate::migration::moves::backend::{DiskCounters, MirroredDisks};
use crate::migration::moves::runner::StepRunner;
use crate::peer::{Address, CallError, Purpose, not_expected};
use crate::rack::Guest;
use crate::rack::images::Arrival;
use crate::vm::Vm;
use answers::{AllAnswers, Answers};
use missed::{MirroredImage, Writes};
use thin::{RawImage, Thinning};

/// Pause between two looks at a copy.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A target writes within this while the guest waits for it: if its mirror is synchronous, or if it
/// is stopped. A longer limit of the pause raises it.
const WRITTEN_WITHIN: Duration = Duration::from_secs(5);
/// Otherwise its storage may stall, or have to take everything that has arrived so far.
const FLUSHED_WITHIN: Duration = Duration::from_secs(120);

/// A QEMU that is about to mirror its disks.
pub struct MirrorSource {
    /// QEMU connects once for each disk.
    pub listener: UnixListener,
    pub stops: BoxStream<'static, Stop>,
    /// The used bytes of all disks.
    pub bytes: u64,
    pub images: Arc<[MirroredImage]>,
    /// The images whose holes the mirror would fill.
    pub raw_images: Vec<RawImage>,
    /// The disks that are copied into block devices.
    pub volumes: Arc<[RawImage]>,
    /// The guest's writes wait for the target once the disks are equal.
    pub is_synchronous: bool,
}

impl DiskRoute {
    /// Carries the disks until they are equal, which is when `mirror` ends. `mirror` gets the task
    /// that carries them.
    pub async fn copy<F: Future<Output = Result<(), String>>>(
        self,
        vm: &Vm,
        source: MirrorSource,
        mirror: impl FnOnce(AbortHandle) -> F,
        runner: &mut StepRunner,
    ) -> Result<MirroredDisks> {
        let MirrorSource { listener, stops, bytes, images, raw_images, volumes, is_synchronous } =
            source;
        let thinning = Thinning::of(self.context.vms.storage(), &images, &raw_images).await?;
        let route = Arc::new(Self { is_synchronous, ..self });
        let id = route.order.migration;
        let counters = route.counters.clone();
        let _moving = route.context.memories.traffic.begin();
        let carried = AbortOnDropHandle::new(tokio::spawn(route.clone().carry_all(
            listener,
            stops,
            thinning,
            volumes.clone(),
        )));
        info!(%id, bytes, "disks are being copied");
        let mirror = mirror(carried.abort_handle());
        let copied = async {
            mirror.await.map_err(|why| {
                anyhow!("its disks could not be copied: {why}; the cause may be on the target, or the link to it may have failed")
            })?;
            route.progress.set_disks_equal();
            route.complete_early(&images).await
        };
        let all = bytes + vm.spec().needed_bytes();
        let progress = |copied: u64| {
            let copied = copied.min(bytes);
            Progress { pass1_ratio: copied as f64 / all as f64, ..Progress::none(all - copied) }
        };
        runner.copy(copied, &counters, progress).await?;
        info!(%id, "disks are equal, and memory follows");
        let answers = route.answers.clone();
        let (preparing, finish) = route.completion(images, volumes);
        let tasks = vec![carried, preparing];
        Ok(MirroredDisks {
            tasks,
            counters,
            answers,
            share: bytes as f64 / all as f64,
            finish: Some(finish),
        })
    }
}

/// The route of disks to a VM's target.
pub struct DiskRoute {
    context: AgentContext,
    order: StartSource,
    pace: Arc<Pace>,
    progress: StreamProgress,
    /// Lets connections to an older agent stop yielding when the VM is stopped.
    reading: Arc<Reading>,
    pub counters: Arc<DiskCounters>,
    writes: Arc<Writes>,
    answers: Arc<AllAnswers>,
    is_synchronous: bool,
}

impl DiskRoute {
    /// By the connections of a migration's source, at its pace.
    pub fn new(context: &AgentContext, order: &StartSource, pace: Arc<Pace>) -> Self {
        Self {
            context: context.clone(),
            order: order.clone(),
            pace,
            progress: StreamProgress::default(),
            reading: Arc::default(),
            counters: Arc::default(),
            writes: Arc::new(Writes::new(context.vms.storage().clone())),
            answers: Arc::default(),
            is_synchronous: false,
        }
    }

    /// Whether a guest that outruns the copy of its disks may be slowed down.
    pub fn may_slow_down(&self) -> bool {
        self.order.options.disruption != Disruption::None
    }

    /// A stopped VM waits for its last writes, so they go first.
    fn hurry(&self) {
        self.progress.set_paused();
        self.reading.go_straight();
    }

    /// How long a step of the pause may take: the `usual` time, or the whole pause if the operator
    /// permits more.
    pub fn in_pause(&self, usual: Duration) -> Duration {
        usual.max(Duration::from_millis(self.order.options.max_downtime_ms.into()))
    }

    /// Takes the connections of a QEMU that copies disks.
    async fn carry_all(
        self: Arc<Self>,
        listener: UnixListener,
        mut stops: BoxStream<'static, Stop>,
        thinning: Thinning,
        volumes: Arc<[RawImage]>,
    ) {
        let mut carried = JoinSet::new();
        let accept = async {
            while let Ok((stream, _)) = listener.accept().await {
                let stream = head::withhold(thinning.apply(self.writes.watch(stream)), &volumes);
                let route = self.clone();
                let number = carried.len() as u8;
                carried.spawn(async move {
                    if let Err(error) = route.carry(stream, number).await {
                        info!(id = %route.order.migration, %error, "a disk's connection has broken");
                    }
                });
            }
            drop(listener);
        };
        let hurry = async {
            while let Some(stop) = stops.next().await {
                if stop == Stop::Seen && self.progress.seen().disks_are_equal {
                    self.hurry();
                }
            }
        };
        tokio::join!(accept, hurry);
    }

    async fn carry(&self, qemu: impl Duplex, number: u8) -> Result<()> {
        let StartSource { migration, target, crossing, options, .. } = &self.order;
        let peers = &self.context.peers;
        let rack = peers.rack().context("not welcomed")?;
        let lane = peers.open_disk_lane(*migration, number, Address::from(target)).await;
        let role = Role::Blocks { migration: migration.0, number };
        let mut call = match peers.call(Address::from(target), role).await {
            Err(CallError::TooOld) => {
                let host = &target.host;
                let why = format!(
                    "the agent of {host} is older, and keeps no owner, mode or qcow2 options"
                );
                Fallback::DisksRaw.report(self.order.vm.as_str(), why);
                return self.relay(qemu).await;
            }
            call => call?,
        };
        let marks = call.take_marks();
        let claimant = Holder { host: target.id.0, session: session::of_disk(migration.0, number) };
        let domain = peers.tenancy().of(&Guest::own(self.order.vm.as_str()));
        let route =
            Route::new(rack.clone(), self.pace.clone(), options, domain, crossing.0, claimant);
        let outbound = Outbound::start(call.into_framed(), Route { lane, ..route });
        let counters = outbound.counters();
        let answers = self.answers.add();
        let mut qemu = answers.watch(qemu);
        tokio::select! {
            carried = outbound.run(&mut qemu, &self.progress) => Ok(carried.map(drop)?),
            late = self.supervise(&answers, &counters, marks) => late,
        }
    }

    async fn relay(&self, qemu: impl Duplex) -> Result<()> {
        let StartSource { migration, target, .. } = &self.order;
        let rack = self.context.peers.rack().context("not welcomed")?;
        let role = Role::Disk { migration_id: migration.to_string() };
        let mut call = self.context.peers.call(Address::from(target), role).await?;
        let marks = call.take_marks();
        let (reader, writer) = call.into_framed();
        let counters = Arc::<Counters>::default();
        let writer = writer.around(|inner| {
            let paced = Paced::new(inner, self.pace.clone(), counters.clone());
            paced.yielding(Yielding::new(rack.uplink.clone()), self.reading.clone())
        });
        let answers = self.answers.add();
        tokio::select! {
            relayed = raw::relay(answers.watch(qemu), reader, writer, &counters) => Ok(relayed?),
            late = self.supervise(&answers, &counters, marks) => late,
        }
    }

    /// Counts a connection, and fails when its target is late.
    async fn supervise(
        &self,
        answers: &Answers,
        counters: &Arc<Counters>,
        marks: Option<Marks>,
    ) -> Result<()> {
        self.counters.add(counters.clone());
        let written_within = self.in_pause(WRITTEN_WITHIN);
        let patience = || {
            let seen = self.progress.seen();
            let guest_waits = seen.has_paused || seen.disks_are_equal && self.is_synchronous;
            if guest_waits { written_within } else { FLUSHED_WITHIN }
        };
        let mark = async {
            self.reading.straight().await;
            marks.iter().for_each(Marks::stopped);
            pending().await
        };
        tokio::select! {
            () = answers.are_late(counters, patience) => bail!("the target's storage does not answer"),
            never = mark => never,
        }
    }
}

/// Takes the contents of a disk for a VM that arrives. A raw connection has no `number`.
pub async fn receive_disk(
    context: &AgentContext,
    id: MigrationId,
    number: Option<u8>,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    let AgentContext { vms, peers, memories, images, .. } = context;
    // A VM of that name may arrive from another host by now.
    let arrives = |name: &String| {
        let mark = vms.standing(name).and_then(|vm| vm.mark);
        mark.is_some_and(|mark| mark.migration == id)
    };
    let name =
        peers.expected().get(Purpose::Disk, id, peer).filter(arrives).ok_or_else(not_expected)?;
    let vm = vms.get(&name).map_err(|_| not_expected())?;
    let socket = context.backends.of(vm.spec()).disk_socket(&vm).ok_or_else(not_expected)?;
    let pid = vm.process().map(|process| process.id().pid);
    // The copies of a backup have a life of their own.
    let copies = (!vm.status().standing.is_backup()).then(|| vm.dir().copies());
    // Its connection to libvirt keeps its QEMU.
    drop(vm);
    if let Some(copies) = copies {
        let noted = spawn_blocking(move || copies.note_begun()).await;
        noted.map_err(std::io::Error::from).flatten().map_err(ConnError::Io)?;
    }
    let qemu = UnixStream::connect(&socket).await.map_err(ConnError::Io)?;
    let (reader, writer) = peers.accept(framed).await?.into_framed();
    let _moving = memories.traffic.begin();
    let Some(number) = number else {
        return Ok(raw::relay(qemu, reader, writer, &Counters::default()).await?);
    };
    let rack = peers.rack().ok_or(CallError::NotWelcomed)?.clone();
    let session = session::of_disk(id.0, number);
    let lane = peers.take_disk_lane(id, number);
    let mut inbound =
        Box::new(Inbound::with_lane((reader, writer), lane, rack.clone(), session, None));
    if let Some(pid) = pid {
        images.follow(
            Arrival { rack, vm: name, pid, session },
            &mut inbound,
            UnixStream::connect(socket),
        );
    }
    if let Err(error) = Box::pin(inbound.run(qemu)).await {
        info!(%id, %error, "a disk's connection has broken");
    }
    Ok(())
}
