//! A VM leaves: what comes before its source session, the session, and its result.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rackferry_agent_core::{Event, Mark, MigrationId, SourceWord};
use rackferry_dedup_index::DomainId;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::postcopy::Lender;
use rackferry_migrator::sender::lane::Lane;
use rackferry_migrator::sender::recorder::FreePages;
use rackferry_migrator::source::{self, LastLook, Notice, Pipeline, Seed, SourceParts, SourceSpec};
use rackferry_migrator::vm::LeavingVm;
use rackferry_migrator_protocol::session::pipelines;
use rackferry_migrator_protocol::session::source::Outcome;
use rackferry_model::VmName;
use rackferry_model::control::{Progress, Said, SessionEnd, StartSource};
use rackferry_proto::convert::Invalid;
use rackferry_text::causes;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::backend::MirroredDisks;
use super::{AgentContext, here, post_copy, precedence};
use crate::metrics::{self, Fallback, Meter};
use crate::migration::hooks::{Begun, Note};
use crate::migration::inputs::{Inputs, SESSION_QUEUE, put_back};
use crate::migration::{console, convert, preflight};
use crate::peer::Address;
use crate::rack::{Guest, Peers};
use crate::spec::VmSpec;
use crate::vm::{Side, Vm, VmManager, VmState};

/// A QEMU that lives answers within this.
const ANSWER_LIMIT: Duration = Duration::from_millis(300);

/// A target at its limit of connections notices within this that pipelines were closed.
const PLACES_FREED: Duration = Duration::from_millis(300);

/// A QEMU that shuts down is gone within this.
const END_LIMIT: Duration = Duration::from_secs(1);

/// The coordinator hears so often of a VM whose guest releases its devices.
const WAITS_EVERY: Duration = Duration::from_secs(1);

/// Tells the site that a VM is to leave.
async fn begins_to_leave(
    context: &AgentContext,
    order: &StartSource,
    vm: &Vm,
) -> anyhow::Result<Begun> {
    if context.hooks.program().is_none() {
        return Ok(Begun::default());
    }
    let migration = order.migration;
    let generation = order.generation.0;
    let note = Note {
        vm: order.vm.to_string(),
        migration: Mark { migration, generation, side: Side::Source },
        other: order.target.host.to_string(),
        description: vm.driver().description(vm).await?,
    };
    context.hooks.begin(&context.vms, note).await.map_err(anyhow::Error::msg)
}

/// A VM whose source session can begin.
struct Ready {
    vm: Arc<dyn LeavingVm>,
    /// To be set before QEMU hears that the target has everything.
    shut: Arc<AtomicBool>,
    /// What keeps its disks equal.
    disks: Option<MirroredDisks>,
    pipelines: Vec<Pipeline>,
    /// Cores reserved for the pipelines.
    cores: Option<OwnedSemaphorePermit>,
    last_look: LastLook,
    free_pages: FreePages,
    written_disks: Vec<String>,
    lender: Option<Arc<Lender>>,
}

async fn open_pipelines(
    context: &AgentContext,
    order: &StartSource,
    vm: &Vm,
) -> (Vec<Pipeline>, Option<OwnedSemaphorePermit>) {
    if vm.note_channels_failed(false) {
        Fallback::OneConnection.report(vm.name(), "its last migration failed with several");
        return Default::default();
    }
    let is_possible = vm.takes_channels() && !is_seeded(context, order, vm.spec());
    let Some(rack) = context.peers.rack().filter(|_| is_possible) else {
        return Default::default();
    };
    let id = order.migration;
    let target = Address::from(&order.target);
    let (count, cores) = match context.config.multifd_channels {
        Some(count) => (count.min(pipelines::MOST), None),
        None => context.pipelines.reserve(vm.spec().needed_bytes(), target.page_addr, order.rate),
    };
    match Pipeline::open(rack, id.0, target.page_addr, target.host, context.config.dscp, count)
        .await
    {
        Ok(pipelines) => (pipelines, cores),
        Err(error) => {
            let why = format!("{} accepts no pipelines; is its agent older? {error}", target.host);
            Fallback::OneConnection.report(vm.name(), why);
            sleep(PLACES_FREED).await;
            Default::default()
        }
    }
}

/// Gives the pipelines their lanes; returns that of the session's own connection.
async fn open_lanes(
    peers: &Peers,
    id: MigrationId,
    target: Address<'_>,
    pipelines: &mut [Pipeline],
) -> Option<Lane> {
    let rdma = peers.rdma()?;
    let rack = peers.rack()?;
    for (pipeline, number) in pipelines.iter_mut().zip(1..) {
        pipeline.lane = Some(rdma.open_lane(rack, (id, number), target).await?);
    }
    rdma.open_lane(rack, (id, 0), target).await
}

/// Does what comes before a source session.
async fn get_ready(
    context: &AgentContext,
    order: &StartSource,
    vm: &Arc<Vm>,
    pace: &Arc<Pace>,
    release: Option<impl Future<Output = anyhow::Result<()>>>,
    queue: &mut mpsc::Receiver<source::Command>,
) -> anyhow::Result<Ready> {
    vm.has_no_other_manager()?;
    let _begun = begins_to_leave(context, order, vm).await?;
    vm.keep_settings().await?;
    if let Some(release) = release {
        await_cancellable(&context.inputs, order.migration, vm, release, queue).await?;
    }
    let target = Address::from(&order.target);
    let offered = context.backends.of(vm.spec()).offer(context, order, vm, pace, queue).await?;
    let compared =
        preflight::compare_disks(&context.preflight, &context.peers, order.migration, vm, target);
    let last_look =
        await_cancellable(&context.inputs, order.migration, vm, compared, queue).await?;
    let free_pages = free_pages(order, vm).await?;
    let written_disks = written_disks(vm).await?;
    let lender = post_copy::lender(context, order, vm, pace, &offered.shut);
    let (pipelines, cores) = match lender {
        Some(_) => Default::default(),
        None => open_pipelines(context, order, vm).await,
    };
    let channels = pipelines.len() as u8;
    let leaving = vm.leaving()?;
    let mut disks = None;
    if let Some(copy) = offered.disks {
        let copied = copy.run(vm, channels, queue).await;
        vm.note_channels_failed(channels > 0 && copied.is_err());
        disks = Some(copied?);
        rackferry_hold::hold!(DisksCopied);
    }
    Ok(Ready {
        vm: leaving,
        shut: offered.shut,
        disks,
        pipelines,
        cores,
        last_look,
        free_pages,
        written_disks,
        lender,
    })
}

/// What becomes of the guest's free pages. Only verify mode asks for a domain's XML.
async fn free_pages(order: &StartSource, vm: &Vm) -> anyhow::Result<FreePages> {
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

/// The disks that its QEMU flushes during the pause, as messages name them.
async fn written_disks(vm: &Vm) -> anyhow::Result<Vec<String>> {
    let spec = vm.spec();
    let files = spec.writable().map(|disk| disk.path.clone()).chain(spec.further_disks());
    let mut all: Vec<_> = files.map(|path| path.display().to_string()).collect();
    all.extend(vm.driver().written_network_disks(vm).await?);
    Ok(all)
}

/// Undoes what was done to a VM for a move that is rolled back.
async fn undo_departure(vm: &Vm) {
    if let Err(error) = vm.driver().undo_departure().await {
        warn!(vm = vm.name(), %error, "the domain's migration is not over");
    }
    vm.give_settings_back().await;
}

/// Has a VM release the devices of its host: it cannot migrate with them. What it has released it
/// gets back when its move is undone. The VM of a group first waits until that is `suspended`.
async fn release(
    context: AgentContext,
    id: MigrationId,
    vm: Arc<Vm>,
    suspended: Option<Arc<Notify>>,
) -> anyhow::Result<()> {
    if let Some(suspended) = suspended {
        loop {
            context.inputs.say(Said::AwaitsGroup(id)).await;
            if timeout(WAITS_EVERY, suspended.notified()).await.is_ok() {
                break;
            }
        }
    }
    vm.driver().release_devices(&vm).await
}

/// Awaits a preparation step; a cancel ends it.
async fn await_cancellable<T>(
    inputs: &Inputs,
    id: MigrationId,
    vm: &Vm,
    step: impl Future<Output = anyhow::Result<T>>,
    queue: &mut mpsc::Receiver<source::Command>,
) -> anyhow::Result<T> {
    let mut step = pin!(step);
    let mut early = None;
    loop {
        tokio::select! {
            result = &mut step => {
                let value = result?;
                early.into_iter().for_each(|command| put_back(queue, command));
                return Ok(value);
            }
            () = sleep(WAITS_EVERY) => {
                let progress = Progress::none(vm.spec().needed_bytes());
                inputs.happened(Event::SourceSaid(id, SourceWord::Progress(progress))).await;
            }
            command = queue.recv() => match command {
                Some(source::Command::Cancel(why)) => anyhow::bail!(why),
                // Only that it is to be stopped soon: the session is told.
                Some(command) => early = Some(command),
                None => anyhow::bail!("the agent is ending"),
            }
        }
    }
}

fn is_seeded(context: &AgentContext, order: &StartSource, spec: &VmSpec) -> bool {
    order.hold.is_some_and(|hold| hold.seed) && context.backends.of(spec).can_seed(spec)
}

/// The session seeds its target, and has the devices released afterwards.
fn seed(
    context: &AgentContext,
    release: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> Seed {
    let context = context.clone();
    Seed::new(async move { release.await.map_err(|error| here(&context, &format!("{error:#}"))) })
}

/// Moves a VM away: a source session, from its call to its last frame.
pub async fn send(
    context: &AgentContext,
    mut order: StartSource,
    pace: Arc<Pace>,
    suspended: Arc<Notify>,
    mut queue: mpsc::Receiver<source::Command>,
) -> Event {
    let id = order.migration;
    let (rack, vm) = match (context.peers.rack(), context.vms.get(order.vm.as_str())) {
        (Some(rack), Ok(vm)) => (rack.clone(), vm),
        (_, vm) => {
            let why = vm.map_or_else(|error| causes(&error), |_| "not welcomed".to_owned());
            return Event::SourceOver(id, Outcome::RolledBack(why_not(context, id, &why)).into());
        }
    };
    let domain = context.peers.tenancy().leaves(&Guest::own(vm.name()), order.options.dedup).await;
    // Only references can use seeded pages.
    order.hold.iter_mut().for_each(|hold| hold.seed &= domain.is_some());
    let target = Address::from(&order.target);
    let release = release(context.clone(), id, vm.clone(), order.hold.map(|_| suspended));
    let (first, seed) = match is_seeded(context, &order, vm.spec()) {
        true => (None, Some(seed(context, release))),
        false => (Some(release), None),
    };
    let ready = get_ready(context, &order, &vm, &pace, first, &mut queue).await;
    let ready = match ready {
        Ok(ready) => ready,
        Err(error) => {
            undo_departure(&vm).await;
            let why = why_not(context, id, &format!("{error:#}"));
            return source_over(id, &vm, explained(Outcome::RolledBack(why), &vm).await.into());
        }
    };
    let Ready { mut disks, mut pipelines, cores: _cores, lender, .. } = ready;
    let spec = source_spec(context, &order, &vm, domain, ready.free_pages, ready.written_disks);
    let _moving = context.memories.traffic.begin();
    let precedence = precedence(&vm);
    let lane = open_lanes(&context.peers, id, target, &mut pipelines).await;
    let channels = pipelines.len();
    let parts = SourceParts {
        vm: ready.vm,
        memory: vm.memory(),
        lender: lender.clone(),
        rack,
        pace,
        precedence,
        shut: ready.shut,
        lane,
        seed,
        pipelines,
        last_look: Some(ready.last_look),
        finish_disks: disks.as_mut().and_then(|disks| disks.finish.take()),
    };
    let (notices, notice_queue) = mpsc::channel(SESSION_QUEUE);
    let watched = vm.clone();
    let session = source::run(spec, parts, async move { watched.died().await }, queue, notices);
    // In one task: a session that cannot be heard any more must not wait for answers. What it has
    // said comes before its end.
    let (mut report, mut heard) =
        tokio::join!(session, pass_notices(&context.inputs, id, &vm, disks.as_ref(), notice_queue));
    // Nothing keeps them equal from here on: a QEMU that stops its domain waits for them, and
    // libvirt for that.
    report.totals =
        disks.map(|disks| disks.counters.totals()).into_iter().chain([report.totals]).sum();
    if report.outcome == Outcome::Moved {
        console::follow(&context.peers, &context.config.state_dir, id, &vm, target).await;
    }
    if matches!(report.outcome, Outcome::RolledBack(_)) {
        undo_departure(&vm).await;
    }
    let lender = lender.filter(|lender| heard.is_post_copy || post_copy::was_used(lender));
    let figures = post_copy::complete(context, id, &vm, lender, &mut report, heard.last).await;
    vm.note_channels_failed(report.channels_failed);
    report.outcome = explained(report.outcome, &vm).await;
    heard.meter.read(&report.totals);
    metrics::migration_ended(Side::Source, source_word(&report.outcome));
    info!(%id, channels, busiest_ns = report.busiest_task.as_nanos(), figures = ?report.totals.fields(), "sent");
    source_over(id, &vm, convert::source_end(report, figures.unwrap_or_default()))
}

fn source_spec(
    context: &AgentContext,
    order: &StartSource,
    vm: &Vm,
    domain: Option<DomainId>,
    free_pages: FreePages,
    written_disks: Vec<String>,
) -> SourceSpec {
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
        domain,
        dscp: context.config.dscp,
        has_devices: vm.spec().migrating_devices() > 0,
        free_pages,
        written_disks,
    }
}

fn source_over(id: MigrationId, vm: &Vm, end: SessionEnd) -> Event {
    Event::SourceOver(id, SessionEnd { powered_off: vm.is_dead() && vm.powered_off(), ..end })
}

/// The end of a source session whose task was lost: QEMU says what became of the VM, for its
/// streams are closed.
pub async fn lost(vms: VmManager, id: MigrationId, vm: VmName) -> Event {
    let outcome = match vms.get(vm.as_str()) {
        Ok(vm) => vm.after_loss().await,
        Err(error) => Outcome::VmLost(error.to_string()),
    };
    warn!(%id, ?outcome, "a source session was lost");
    metrics::migration_ended(Side::Source, source_word(&outcome));
    Event::SourceOver(id, outcome.into())
}

/// A VM cannot leave as a later coordinator wants it to.
pub fn not_supported(context: &AgentContext, id: MigrationId, Invalid(what): Invalid) -> Event {
    Event::NotSupported(id, why_not(context, id, &format!("this agent does not support {what}")))
}

fn why_not(context: &AgentContext, id: MigrationId, why: &str) -> String {
    let why = here(context, why);
    warn!(%id, why, "the move did not begin");
    metrics::migration_ended(Side::Source, "not_begun");
    why
}

/// The outcome as QEMU's end explains it. Its migration fails before its process is gone: a session
/// that saw only that takes the VM for running.
async fn explained(outcome: Outcome, vm: &Vm) -> Outcome {
    let why = match outcome {
        Outcome::VmLost(why) => why,
        Outcome::RolledBack(why)
            if !vm.answers(ANSWER_LIMIT).await && timeout(END_LIMIT, vm.died()).await.is_ok() =>
        {
            why
        }
        lives => return lives,
    };
    let shut_down = |reason| format!("the source QEMU shut down ({reason})");
    Outcome::VmLost(vm.shutdown_reason().map_or(why, shut_down))
}

fn source_word(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Moved => "moved",
        Outcome::RolledBack(_) => "rolled_back",
        Outcome::VmLost(_) => "vm_lost",
        Outcome::Stopped(_) => "stopped",
    }
}

/// What a source session has told.
struct Heard {
    meter: Meter,
    last: Option<Progress>,
    is_post_copy: bool,
}

/// What a source session wants the coordinator to know. Its figures go to the metrics as well.
async fn pass_notices(
    inputs: &Inputs,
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
            Notice::AskSlot | Notice::AskCommit => {}
        }
        let Some(word) = convert::notice(notice) else { continue };
        if let SourceWord::Progress(progress) = &word {
            heard.last = Some(*progress);
        }
        inputs.happened(Event::SourceSaid(id, word)).await;
    }
    heard
}
