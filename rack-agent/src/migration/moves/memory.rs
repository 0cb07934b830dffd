//! The step of a source that sends the VM's memory: the parts of its session, and the session.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Result;
use futures::future::OptionFuture;
use rackferry_agent_core::{Event, MigrationId, SourceWord};
use rackferry_migrator::postcopy::Lender;
use rackferry_migrator::sender::lane::Lane;
use rackferry_migrator::sender::recorder::FreePages;
use rackferry_migrator::source::{
    self, Command, Notice, Pipeline, SourceParts, SourceReport, SourceSpec,
};
use rackferry_migrator::vm::LeavingVm;
use rackferry_migrator_protocol::session::pipelines;
use rackferry_model::control::Progress;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::sleep;

use super::backend::MirroredDisks;
use super::send::{Ready, Source};
use super::{AgentContext, post_copy, precedence};
use crate::metrics::{Fallback, Meter};
use crate::migration::inputs::SESSION_QUEUE;
use crate::migration::{convert, preflight};
use crate::rack::Moving;
use crate::vm::{Side, Vm, VmState};

/// A target at its limit of connections notices within this that pipelines were closed.
const PLACES_FREED: Duration = Duration::from_millis(300);

/// How the memory will be sent. libvirt must know that before it copies disks.
pub(super) struct MemoryPlan {
    vm: Arc<dyn LeavingVm>,
    /// To be set before QEMU hears that the target has everything.
    shut: Arc<AtomicBool>,
    pipelines: Vec<Pipeline>,
    /// The cores that are reserved for the pipelines.
    cores: Option<OwnedSemaphorePermit>,
    free_pages: FreePages,
    written_disks: Vec<String>,
    lender: Option<Arc<Lender>>,
}

impl MemoryPlan {
    /// How many multifd channels QEMU is to open.
    pub fn channels(&self) -> u8 {
        self.pipelines.len() as u8
    }
}

/// A session that has ended, in whatever way.
pub(super) struct Sent {
    pub report: SourceReport,
    pub channels: u8,
    pub meter: Meter,
    pub last_progress: Option<Progress>,
    /// Serves the pages that the session has left out, if it has become a post-copy.
    pub lender: Option<Arc<Lender>>,
    /// The migration keeps its cores, and counts as traffic, until the target has all pages.
    _reserved: (Option<OwnedSemaphorePermit>, Moving),
}

impl Source<'_> {
    pub async fn plan_memory(&self, shut: Arc<AtomicBool>) -> Result<MemoryPlan> {
        let Self { context, order, vm, pace, .. } = self;
        let free_pages = self.free_pages().await?;
        let written_disks = written_disks(vm).await?;
        let lender = post_copy::lender(context, order, vm, pace, &shut);
        let (pipelines, cores) = match lender {
            Some(_) => Default::default(),
            None => self.open_pipelines().await,
        };
        let vm = vm.leaving()?;
        Ok(MemoryPlan { vm, shut, pipelines, cores, free_pages, written_disks, lender })
    }

    /// Runs the session, from its call to its last frame.
    pub async fn send_memory(&self, ready: Ready, commands: mpsc::Receiver<Command>) -> Sent {
        let Self { context, order, vm, .. } = self;
        let Ready { seed, last_look, mut memory, mut disks } = ready;
        let channels = memory.channels();
        let moving = context.memories.traffic.begin();
        let precedence = precedence(vm);
        let lane = self.open_lanes(&mut memory.pipelines).await;
        let spec = self.session_spec(memory.free_pages, memory.written_disks);
        let parts = SourceParts {
            vm: memory.vm,
            memory: vm.memory(),
            lender: memory.lender.clone(),
            rack: self.rack.clone(),
            pace: self.pace.clone(),
            precedence,
            shut: memory.shut,
            lane,
            seed,
            pipelines: memory.pipelines,
            last_look: Some(last_look),
            finish_disks: disks.as_mut().and_then(|disks| disks.finish.take()),
        };
        let (notices, notice_queue) = mpsc::channel(SESSION_QUEUE);
        let watched = vm.clone();
        let died = async move { watched.died().await };
        // Both run in one task: a session that cannot be heard any more must not wait for answers,
        // and what it has said comes before its end.
        let (mut report, heard) = tokio::join!(
            source::run(spec, parts, died, commands, notices),
            pass_notices(context, order.migration, vm, disks.as_ref(), notice_queue)
        );
        // The disks are no longer kept equal from here on: a QEMU that stops its domain waits for
        // them, and libvirt for that.
        report.totals =
            disks.map(|disks| disks.counters.totals()).into_iter().chain([report.totals]).sum();
        Sent {
            report,
            channels,
            meter: heard.meter,
            last_progress: heard.last,
            lender: memory.lender.filter(|it| heard.is_post_copy || post_copy::was_used(it)),
            _reserved: (memory.cores, moving),
        }
    }

    /// What becomes of the guest's free pages. Only verify mode asks for a domain's XML.
    async fn free_pages(&self) -> Result<FreePages> {
        let Self { order, vm, .. } = self;
        if !order.options.verify {
            return Ok(preflight::free_pages(vm.spec().text(), ""));
        }
        let description = vm.driver().description(vm).await?;
        let free_pages = preflight::free_pages(vm.spec().text(), &description);
        if free_pages == FreePages::Hinted {
            Fallback::VerifyStreamOnly.report(vm.name(), "its guest hints free pages");
        }
        Ok(free_pages)
    }

    async fn open_pipelines(&self) -> (Vec<Pipeline>, Option<OwnedSemaphorePermit>) {
        let Self { context, order, vm, rack, .. } = self;
        if vm.note_channels_failed(false) {
            Fallback::OneConnection.report(vm.name(), "its last migration failed with several");
            return Default::default();
        }
        if !vm.takes_channels() || self.is_seeded() {
            return Default::default();
        }
        let id = order.migration;
        let target = self.target();
        let (count, cores) = match context.config.multifd_channels {
            Some(count) => (count.min(pipelines::MOST), None),
            None => {
                context.pipelines.reserve(vm.spec().needed_bytes(), target.page_addr, order.rate)
            }
        };
        match Pipeline::open(rack, id.0, target.page_addr, target.host, context.config.dscp, count)
            .await
        {
            Ok(pipelines) => (pipelines, cores),
            Err(error) => {
                let why = format!("{} accepts no pipelines: {error}", target.host);
                Fallback::OneConnection.report(vm.name(), why);
                sleep(PLACES_FREED).await;
                Default::default()
            }
        }
    }

    /// Gives the pipelines their lanes; returns that of the session's own connection.
    async fn open_lanes(&self, pipelines: &mut [Pipeline]) -> Option<Lane> {
        let rdma = self.context.peers.rdma()?;
        let (id, target) = (self.order.migration, self.target());
        for (pipeline, number) in pipelines.iter_mut().zip(1..) {
            pipeline.lane = Some(rdma.open_lane(&self.rack, (id, number), target).await?);
        }
        rdma.open_lane(&self.rack, (id, 0), target).await
    }

    fn session_spec(&self, free_pages: FreePages, written_disks: Vec<String>) -> SourceSpec {
        let Self { context, order, vm, .. } = self;
        let id = order.migration;
        SourceSpec {
            session: id.0,
            migration_id: id.to_string(),
            generation: order.generation.0,
            crossing: order.crossing.0,
            target_host: order.target.id.0,
            target_name: order.target.host.to_string(),
            target_addr: order.target.page_addr.clone(),
            options: order.options,
            domain: self.domain,
            dscp: context.config.dscp,
            has_devices: vm.spec().migrating_devices() > 0,
            free_pages,
            written_disks,
        }
    }
}

/// The disks that the VM's QEMU flushes during the pause, as messages name them.
async fn written_disks(vm: &Vm) -> Result<Vec<String>> {
    let spec = vm.spec();
    let files = spec.writable().map(|disk| disk.path.clone()).chain(spec.further_disks());
    let mut all: Vec<_> = files.map(|path| path.display().to_string()).collect();
    all.extend(vm.driver().written_network_disks(vm).await?);
    Ok(all)
}

/// What a source session has told.
struct Heard {
    meter: Meter,
    last: Option<Progress>,
    is_post_copy: bool,
}

/// Tells the coordinator what a source session says, and gives its figures to the metrics.
async fn pass_notices(
    context: &AgentContext,
    id: MigrationId,
    vm: &Vm,
    disks: Option<&MirroredDisks>,
    mut notices: mpsc::Receiver<Notice>,
) -> Heard {
    let mut heard = Heard { meter: Meter::new(Side::Source), last: None, is_post_copy: false };
    while let Some(mut notice) = notices.recv().await {
        match &mut notice {
            Notice::Progress(progress) => {
                if let Some(disks) = disks {
                    disks.add_to(progress);
                }
                heard.meter.read(&progress.totals);
            }
            Notice::SourceStopped => vm.note(VmState::MovedOut),
            Notice::Postcopy => {
                heard.is_post_copy = true;
            }
            Notice::NoPostcopy(why) => Fallback::NoPostCopy.report(vm.name(), &*why),
            // The session asks again, and its guest runs until then.
            Notice::AskSlot if disks.is_some_and(|it| it.answers.are_stalled()) => continue,
            Notice::AskSlot | Notice::AskCommit => {}
        }
        let Some(word) = convert::notice(notice) else { continue };
        if let SourceWord::Progress(progress) = &word {
            heard.last = Some(*progress);
        }
        let has_left_images = disks.is_some() && matches!(word, SourceWord::Stopped);
        let seal = has_left_images.then(|| vm.seal_at_stop(context.vms.storage()));
        // Storage that is slow must not hold that word up, because a target may wait for it.
        tokio::join!(
            OptionFuture::from(seal),
            context.inputs.happened(Event::SourceSaid(id, word))
        );
    }
    heard
}
