//! Slow operations of migrations: preparation, both sessions, actions on VMs. Each reports its
//! result.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rackferry_agent_core::{
    Act, Event, Mark, MigrationId, Preparation, Refusal, SourceWord, TargetEnd, What, preparation,
};
use rackferry_migrator::conn::{self, Framed};
use rackferry_migrator::pace::Pace;
use rackferry_migrator::precedence::Precedence;
use rackferry_migrator::source::{self, Notice, Seed, SourceParts, SourceSpec};
use rackferry_migrator::target::{self, TargetOutcome, TargetParts, TargetSpec};
use rackferry_migrator::vm::LeavingVm;
use rackferry_migrator_protocol::session::source::Outcome;
use rackferry_model::VmName;
use rackferry_model::control::{PrepareTarget, Progress, Said, SessionEnd, StartSource};
use rackferry_proto::convert::Invalid;
use rackferry_text::causes;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::awaited::Calls;
use super::domains::{self, disks};
use super::hooks::{Begun, Hooks, Note};
use super::inputs::{Inputs, SESSION_QUEUE};
use super::preflight::{self, Preflight};
use super::{console, convert};
use crate::config::Config;
use crate::metrics::{self, Meter};
use crate::rack::{Memories, Peers};
use crate::spec::VmSpec;
use crate::vm::domains::functions;
use crate::vm::{Side, Vm, VmError, VmManager, VmState, Writing};

/// A QEMU that lives answers within this.
const ANSWER_LIMIT: Duration = Duration::from_millis(300);

/// A QEMU that shuts down is gone within this.
const END_LIMIT: Duration = Duration::from_secs(1);

/// The coordinator hears so often of a VM whose guest releases its devices.
const WAITS_EVERY: Duration = Duration::from_secs(1);

/// The parts that a migration goes through. Clones share them.
#[derive(Clone, Debug)]
pub struct Mover {
    pub config: Arc<Config>,
    pub vms: VmManager,
    pub peers: Peers,
    pub memories: Arc<Memories>,
    pub hooks: Arc<Hooks>,
    pub preflight: Arc<Preflight>,
    pub calls: Arc<Calls>,
    pub inputs: Inputs,
}

/// Makes memory and an incoming QEMU ready.
pub async fn prepare(mover: &Mover, order: &PrepareTarget) -> Event {
    let id = order.migration;
    let prepared = prepare_vm(mover, order).await.map_err(|error| {
        let why = here(mover, &format!("{error:#}"));
        warn!(%id, why, "target not prepared");
        metrics::migration_ended(Side::Target, "not_begun");
        why
    });
    Event::Prepared(id, prepared)
}

async fn prepare_vm(mover: &Mover, order: &PrepareTarget) -> anyhow::Result<()> {
    let spec = VmSpec::parse(&order.spec_toml)?;
    if let Ok(vm) = mover.vms.get(order.vm.as_str())
        && preparation(Some(&vm.facts().await), order.migration) == Preparation::Ready
    {
        return Ok(());
    }
    let _begun = begins_to_arrive(mover, order, &spec).await?;
    admit(mover, &spec, &order.cpu_properties).await?;
    let (id, generation) = (order.migration, order.generation.0);
    mover.calls.lanes.expect(id, order.vm.as_str(), order.source.clone());
    if spec.is_domain() {
        mover.vms.expect(spec, id, generation).await?;
        mover.calls.domains.expect(id, order.vm.as_str(), order.source.clone());
        return Ok(());
    }
    let vm = mover.vms.prepare_incoming(spec, id, generation).await?;
    mover.memories.watch_memory(&vm);
    Ok(())
}

/// Checks that a VM can run here, and makes room for it. QEMU would fail too, with a message that
/// does not help the operator.
pub async fn admit(mover: &Mover, spec: &VmSpec, cpu_properties: &[String]) -> anyhow::Result<()> {
    if let Some(blocker) = preflight::blockers(&mover.preflight, spec).await.first() {
        anyhow::bail!("{}: {}", blocker.cause, blocker.fix);
    }
    if let Some(lack) = preflight::cpu_lacks(&mover.preflight, spec, cpu_properties).await {
        anyhow::bail!("{}: {}", lack.cause, lack.fix);
    }
    mover.memories.make_room(spec.memory_bytes());
    Ok(())
}

/// Has the site make its networks and storage ready for a VM. Of a domain nothing is known yet that
/// it could use.
async fn begins_to_arrive(
    mover: &Mover,
    order: &PrepareTarget,
    spec: &VmSpec,
) -> anyhow::Result<Begun> {
    if spec.is_domain() || mover.hooks.program().is_none() {
        return Ok(Begun::default());
    }
    if let Some(refusal) = preflight::refusals(&mover.preflight, spec).await.first() {
        anyhow::bail!("{}: {}", refusal.cause, refusal.fix);
    }
    let (migration, generation) = (order.migration, order.generation.0);
    let note = Note {
        vm: order.vm.to_string(),
        migration: Mark { migration, generation, side: Side::Target },
        other: order.source.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
        description: order.spec_toml.clone(),
    };
    mover.hooks.begin(&mover.vms, note).await.map_err(anyhow::Error::msg)
}

/// Tells the site that a VM is to leave.
async fn begins_to_leave(mover: &Mover, order: &StartSource, vm: &Vm) -> anyhow::Result<Begun> {
    if mover.hooks.program().is_none() {
        return Ok(Begun::default());
    }
    let (migration, generation) = (order.migration, order.generation.0);
    let note = Note {
        vm: order.vm.to_string(),
        migration: Mark { migration, generation, side: Side::Source },
        other: order.target.host.to_string(),
        description: domains::description(&mover.vms, vm).await?,
    };
    mover.hooks.begin(&mover.vms, note).await.map_err(anyhow::Error::msg)
}

/// Does something to a VM, if the rules allow it.
pub async fn act(mover: &Mover, act: Act) -> Event {
    let vms = &mover.vms;
    let mut leaves = None;
    if matches!(act.what, What::Discard | What::Release)
        && let Some(name) = vms.concerned(&act)
    {
        mover.memories.memory_gone(&name);
        if act.what == What::Release {
            leaves = mover.memories.outliving(&name).await.map(|memory| (name, memory));
        }
    }
    let acted = vms.act(&act).await;
    // Unless the settings say otherwise, nothing keeps the bytes of a VM that is gone, except for
    // the VMs that follow it.
    if let (Ok(true), Some((name, memory))) = (&acted, leaves) {
        mover.memories.keep_left(&name, memory);
    }
    match &acted {
        // Orders may come more than once, and late: what this one asks for is done, or not wanted
        // any more.
        Err(error @ VmError::Refused(Refusal::OtherMigration(..))) => {
            debug!(id = %act.migration, error = %causes(&error), "a late order to {}", act.what);
        }
        Err(error) => warn!(id = %act.migration, error = %causes(&error), "could not {}", act.what),
        Ok(_) => {}
    }
    if matches!(act.what, What::Leave { .. }) && !matches!(acted, Ok(true)) {
        metrics::migration_ended(Side::Source, "not_begun");
    }
    Event::Acted(act, acted.map_err(|error| here(mover, &causes(&error))))
}

/// A reason as other hosts can show it: the same path may be on each of them.
fn here(mover: &Mover, why: &str) -> String {
    format!("on {}: {why}", mover.config.host)
}

/// Removes what is left of a dead VM, as the coordinator says.
pub async fn forget(vms: &VmManager, vm: &str) {
    match vms.forget(vm).await {
        Ok(()) => info!(vm, "forgotten"),
        Err(error) => warn!(vm, error = %causes(&error), "not forgotten"),
    }
}

/// The source of an expected VM has called: a target session, from its first frame to its last.
pub async fn receive(
    mover: &Mover,
    order: PrepareTarget,
    framed: Framed,
    queue: mpsc::Receiver<target::Command>,
) -> Event {
    let (id, session) = (order.migration, order.migration.0);
    let found = mover.vms.get(order.vm.as_str()).and_then(|vm| Ok((vm.arriving()?, vm)));
    let (rack, (arriving, vm)) = match (mover.peers.rack(), found) {
        (Some(rack), Ok(found)) => (rack.clone(), found),
        (_, vm) => {
            warn!(%id, error = ?vm.err(), "the VM to receive is gone");
            return Event::TargetOver(id, TargetEnd::NotBegun);
        }
    };
    let _moving = mover.memories.begins_to_move();
    let (reader, mut writer) = framed;
    rack.session_opened(session);
    if conn::accept(&mut writer, rack.own_host).await.is_err() {
        rack.session_closed(session);
        return Event::TargetOver(id, TargetEnd::NotBegun);
    }
    let spec = TargetSpec {
        session,
        migration_id: id.to_string(),
        verify: order.options.verify,
        placed: mover.memories.placed(&rack, &vm, session),
        has_devices: vm.spec().migrating_devices() > 0,
    };
    // Its source may call as soon as the VM runs.
    mover.calls.consoles.expect(id, vm.name(), order.source);
    let precedence = precedence(&vm);
    let lane = mover.peers.rdma().map(|rdma| rdma.take_lane(id)).unwrap_or_default();
    let parts = TargetParts { vm: arriving, rack, precedence, lane };
    let watched = vm.clone();
    let died = async move { watched.died().await };
    let (written, host) = (vm.clone(), mover.clone());
    let about_to_run = async move {
        written.note(VmState::Loaded);
        let failed = |error: VmError| here(&host, &causes(&error));
        written.ready_to_boot().await.map_err(failed)?;
        written.write(Writing::AboutToRun).await.map_err(failed)
    };
    let mut meter = Meter::new(Side::Target);
    let report = target::run(spec, parts, (reader, writer), died, about_to_run, queue).await;
    meter.read(&report.totals);
    if let Some(why) = &report.unplaced {
        metrics::fallback("memory_as_records", vm.name(), why);
    }
    if matches!(report.outcome, TargetOutcome::Stuck(_)) {
        vm.doubt(true);
    }
    if report.outcome == TargetOutcome::Running {
        vm.note(VmState::Running);
        mover.memories.forget_left(vm.name());
        vm.give_settings_back().await;
    }
    metrics::migration_ended(Side::Target, target_word(&report.outcome));
    info!(%id, figures = ?report.totals.fields(), "received");
    Event::TargetOver(id, convert::target_end(report.outcome))
}

fn precedence(vm: &Vm) -> Precedence {
    Precedence::of(vm.process().map(|process| process.id().pid))
}

fn target_word(outcome: &TargetOutcome) -> &'static str {
    match outcome {
        TargetOutcome::Running => "running",
        TargetOutcome::Discard(_) => "discarded",
        TargetOutcome::LeftLoaded => "left_loaded",
        TargetOutcome::Stuck(_) => "stuck",
    }
}

/// A VM whose source session can begin.
struct Ready {
    vm: Arc<dyn LeavingVm>,
    /// To be set before QEMU hears that the target has everything.
    shut: Arc<AtomicBool>,
    /// What keeps its disks equal.
    disks: Option<disks::Kept>,
}

/// Does what comes before a source session. Of a domain libvirt is asked, and its disks are copied.
async fn get_ready(
    mover: &Mover,
    order: &StartSource,
    vm: &Arc<Vm>,
    (pace, release): (&Arc<Pace>, Option<impl Future<Output = anyhow::Result<()>>>),
    queue: &mut mpsc::Receiver<source::Command>,
) -> anyhow::Result<Ready> {
    vm.has_no_other_manager()?;
    let _begun = begins_to_leave(mover, order, vm).await?;
    vm.keep_settings().await?;
    if let Some(release) = release {
        obeying(&mover.inputs, order.migration, vm, release, queue).await?;
    }
    let target = (order.target.page_addr.as_str(), order.target.host.as_str());
    let offered = domains::offer(&mover.vms, &mover.peers, order, vm).await?;
    if offered.is_none() && vm.moves_paused().await {
        vm.note_paused().await?;
    }
    let compared = preflight::compare_disks(&mover.vms, &mover.peers, order.migration, vm, target);
    obeying(&mover.inputs, order.migration, vm, compared, queue).await?;
    let mut ready = Ready { vm: vm.leaving()?, shut: Arc::default(), disks: None };
    if let Some((leaving, disk_bytes)) = offered {
        ready.shut = leaving.shut();
        if let Some(bytes) = disk_bytes {
            let (peers, inputs) = (mover.peers.clone(), mover.inputs.clone());
            let way = disks::Way::new(
                peers,
                inputs,
                mover.config.dscp,
                order.migration,
                target,
                pace.clone(),
            );
            ready.disks = Some(disks::copy(way, (vm, &leaving), bytes, queue).await?);
        }
    }
    Ok(ready)
}

/// Undoes what was done to a VM for a move that is rolled back.
async fn stays(vm: &Vm) {
    domains::stays(vm).await;
    vm.give_settings_back().await;
}

/// Has a VM release the devices of its host: it cannot migrate with them. What it has released it
/// gets back when its move is undone. The VM of a group first waits until that is `suspended`.
async fn release(
    mover: Mover,
    id: MigrationId,
    vm: Arc<Vm>,
    suspended: Option<Arc<Notify>>,
) -> anyhow::Result<()> {
    if let Some(suspended) = suspended {
        loop {
            mover.inputs.say(Said::AwaitsGroup(id)).await;
            if timeout(WAITS_EVERY, suspended.notified()).await.is_ok() {
                break;
            }
        }
    }
    if vm.domain().is_some() {
        return functions::release(&mover.vms, &vm).await;
    }
    Ok(vm.release_devices().await?)
}

/// Waits for that before there is a session, and obeys the coordinator meanwhile.
async fn obeying(
    inputs: &Inputs,
    id: MigrationId,
    vm: &Vm,
    release: impl Future<Output = anyhow::Result<()>>,
    queue: &mut mpsc::Receiver<source::Command>,
) -> anyhow::Result<()> {
    let (mut release, mut early) = (pin!(release), None);
    loop {
        tokio::select! {
            released = &mut release => {
                released?;
                early.into_iter().for_each(|command| disks::put_back(queue, command));
                return Ok(());
            }
            () = sleep(WAITS_EVERY) => {
                let progress = Progress::none(vm.spec().memory_bytes());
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

/// libvirt starts the QEMU of a target only for a domain that has released its devices. A guest
/// that is shut down needs no memory.
fn can_seed(spec: &VmSpec) -> bool {
    !spec.is_domain() && !spec.moves_off()
}

/// The session seeds its target, and has the devices released afterwards.
fn seed(mover: &Mover, release: impl Future<Output = anyhow::Result<()>> + Send + 'static) -> Seed {
    let mover = mover.clone();
    Seed::new(async move { release.await.map_err(|error| here(&mover, &format!("{error:#}"))) })
}

/// Moves a VM away: a source session, from its call to its last frame.
pub async fn send(
    mover: &Mover,
    order: StartSource,
    (pace, suspended): (Arc<Pace>, Arc<Notify>),
    mut queue: mpsc::Receiver<source::Command>,
) -> Event {
    let id = order.migration;
    let (rack, vm) = match (mover.peers.rack(), mover.vms.get(order.vm.as_str())) {
        (Some(rack), Ok(vm)) => (rack.clone(), vm),
        (_, vm) => {
            let why = vm.map_or_else(|error| causes(&error), |_| "not welcomed".to_owned());
            return not_begun(mover, id, &why);
        }
    };
    let target = (order.target.page_addr.as_str(), order.target.host.as_str());
    let release = release(mover.clone(), id, vm.clone(), order.hold.map(|_| suspended));
    let (first, seed) = match order.hold.is_some_and(|hold| hold.seed && can_seed(vm.spec())) {
        true => (None, Some(seed(mover, release))),
        false => (Some(release), None),
    };
    let ready = get_ready(mover, &order, &vm, (&pace, first), &mut queue).await;
    let Ready { vm: leaving, shut, disks } = match ready {
        Ok(ready) => ready,
        Err(error) => {
            stays(&vm).await;
            let why = why_not(mover, id, &format!("{error:#}"));
            return source_over(id, &vm, explained(Outcome::RolledBack(why), &vm).await.into());
        }
    };
    let spec = SourceSpec {
        session: id.0,
        migration_id: id.to_string(),
        generation: order.generation.0,
        crossing: order.crossing.0,
        target_host: order.target.id.0,
        target_name: order.target.host.to_string(),
        target_addr: order.target.page_addr.clone(),
        options: order.options,
        dscp: mover.config.dscp,
        has_devices: vm.spec().migrating_devices() > 0,
    };
    let _moving = mover.memories.begins_to_move();
    let precedence = precedence(&vm);
    let lane = match mover.peers.rdma() {
        Some(rdma) => rdma.open_lane(&rack, id, target).await,
        None => None,
    };
    let memory = vm.memory();
    let parts = SourceParts { vm: leaving, memory, rack, pace, precedence, shut, lane, seed };
    let (notices, notice_queue) = mpsc::channel(SESSION_QUEUE);
    let watched = vm.clone();
    let session = source::run(spec, parts, async move { watched.died().await }, queue, notices);
    // In one task: a session that cannot be heard any more must not wait for answers. What it has
    // said comes before its end.
    let (mut report, mut meter) =
        tokio::join!(session, pass_notices(&mover.inputs, id, &vm, notice_queue));
    // Nothing keeps them equal from here on: a QEMU that stops its domain waits for them, and
    // libvirt for that.
    report.totals.wire_bytes += disks.map_or(0, |disks| disks.wire_bytes());
    if report.outcome == Outcome::Moved {
        console::follow(&mover.peers, &mover.config.state_dir, id, &vm, target).await;
    }
    if matches!(report.outcome, Outcome::RolledBack(_)) {
        stays(&vm).await;
    }
    report.outcome = explained(report.outcome, &vm).await;
    meter.read(&report.totals);
    metrics::migration_ended(Side::Source, source_word(&report.outcome));
    info!(%id, figures = ?report.totals.fields(), "sent");
    source_over(id, &vm, convert::source_end(report))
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

fn not_begun(mover: &Mover, id: MigrationId, why: &str) -> Event {
    Event::SourceOver(id, Outcome::RolledBack(why_not(mover, id, why)).into())
}

/// A VM cannot leave as a later coordinator wants it to.
pub fn not_supported(mover: &Mover, id: MigrationId, Invalid(what): Invalid) -> Event {
    Event::NotSupported(id, why_not(mover, id, &format!("this agent does not support {what}")))
}

fn why_not(mover: &Mover, id: MigrationId, why: &str) -> String {
    let why = here(mover, why);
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

/// What a source session wants the coordinator to know. Its figures go to the metrics as well.
async fn pass_notices(
    inputs: &Inputs,
    id: MigrationId,
    vm: &Vm,
    mut notices: mpsc::Receiver<Notice>,
) -> Meter {
    let mut meter = Meter::new(Side::Source);
    while let Some(notice) = notices.recv().await {
        match &notice {
            Notice::Progress(progress) => meter.read(&progress.totals),
            Notice::SourceStopped => vm.note(VmState::MovedOut),
            Notice::AskSlot | Notice::AskCommit => {}
        }
        inputs.happened(Event::SourceSaid(id, convert::notice(notice))).await;
    }
    meter
}
