//! Slow operations of migrations: preparation, both sessions, actions on VMs. Each reports its
//! result.

pub mod backend;
mod ending;
mod memory;
pub mod post_copy;
pub mod runner;
mod send;

use std::sync::Arc;

use rackferry_agent_core::{Act, Event, Preparation, Refusal, TargetEnd, What, preparation};
use rackferry_migrator::conn::{self, Framed};
use rackferry_migrator::precedence::Precedence;
use rackferry_migrator::target::{self, TargetOutcome, TargetParts, TargetSpec};
use rackferry_model::Dedup;
use rackferry_model::control::PrepareTarget;
use rackferry_text::causes;
use tokio::sync::mpsc;
use tracing::{debug, info, warn};

use super::convert;
use super::disks::direct;
use super::hooks::Hooks;
use super::inputs::Inputs;
use super::pipelines::Pipelines;
use super::preflight::disks::compared;
use super::preflight::{self, Preflight};
use crate::config::Config;
use crate::metrics::{self, Fallback, Meter};
use crate::peer::Purpose;
use crate::rack::images::Images;
use crate::rack::{Memories, Peers};
use crate::spec::VmSpec;
use crate::vm::{Backends, Side, Vm, VmError, VmManager, VmState, Writing};
use backend::MigrationBackend;

pub use ending::{lost, not_supported};
pub use send::send;

/// The parts that a migration goes through. Clones share them.
#[derive(Clone, Debug)]
pub struct AgentContext {
    pub config: Arc<Config>,
    pub vms: VmManager,
    pub peers: Peers,
    pub memories: Arc<Memories>,
    pub images: Arc<Images>,
    pub hooks: Arc<Hooks>,
    pub preflight: Arc<Preflight>,
    pub pipelines: Arc<Pipelines>,
    pub inputs: Inputs,
    pub backends: Backends<Arc<dyn MigrationBackend>>,
}

/// Makes memory and an incoming QEMU ready.
pub async fn prepare(context: &AgentContext, order: &PrepareTarget) -> Event {
    let id = order.migration;
    let prepared = prepare_vm(context, order).await.map_err(|error| {
        let why = here(context, &format!("{error:#}"));
        warn!(%id, why, "target not prepared");
        metrics::migration_ended(Side::Target, "not_begun");
        why
    });
    Event::Prepared(id, prepared)
}

async fn prepare_vm(context: &AgentContext, order: &PrepareTarget) -> anyhow::Result<()> {
    let spec = VmSpec::parse(&order.spec_toml)?;
    context.peers.tenancy().set_off(order.vm.as_str(), order.options.dedup == Dedup::Off).await;
    if let Ok(vm) = context.vms.get(order.vm.as_str())
        && preparation(Some(&vm.facts().await), order.migration) == Preparation::Ready
    {
        return Ok(());
    }
    context.backends.of(&spec).prepare_target(context, order, spec).await
}

/// [Admits](admit) the VM of a migration, and lets its source call.
pub async fn expect_source(
    context: &AgentContext,
    order: &PrepareTarget,
    spec: &VmSpec,
) -> anyhow::Result<()> {
    admit(&context.preflight, &context.memories, spec, &order.cpu_properties).await?;
    let source = order.source.clone();
    context.peers.expected().insert(Purpose::Setup, order.migration, order.vm.as_str(), source);
    Ok(())
}

/// Checks that a VM can run here, and makes room for it. QEMU would fail too, with a message that
/// does not help the operator.
pub async fn admit(
    preflight: &Preflight,
    memories: &Memories,
    spec: &VmSpec,
    cpu_properties: &[String],
) -> anyhow::Result<()> {
    preflight::ensure_ready(preflight, spec, cpu_properties).await?;
    memories.make_room(spec.needed_bytes());
    Ok(())
}

/// Does something to a VM, if the rules allow it.
pub async fn act(context: &AgentContext, act: Act) -> Event {
    let vms = &context.vms;
    let mut leaves = None;
    if matches!(act.what, What::Discard | What::Release)
        && let Some(name) = vms.concerned(&act)
        // A lender refuses, and each repeated order would copy its memory.
        && !vms.supervisor().state.vm(&name).lends_pages()
    {
        context.memories.memory_gone(&name);
        if act.what == What::Release {
            leaves = context.memories.outliving(&name).await.map(|memory| (name, memory));
        }
    }
    let acted = vms.act(&act).await;
    // Unless the settings say otherwise, nothing keeps the bytes of a VM that is gone, except for
    // the VMs that follow it.
    if let (Ok(true), Some((name, memory))) = (&acted, leaves) {
        context.memories.keep_left(&name, memory);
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
    Event::Acted(act, acted.map_err(|error| here(context, &causes(&error))))
}

/// A reason as other hosts can show it: the same path may be on each of them.
fn here(context: &AgentContext, why: &str) -> String {
    format!("on {}: {why}", context.config.host)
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
    context: &AgentContext,
    order: PrepareTarget,
    framed: Framed,
    queue: mpsc::Receiver<target::Command>,
) -> Event {
    let id = order.migration;
    let session = order.migration.0;
    let pipelines = context.pipelines.take(id).await;
    let found = context
        .vms
        .get(order.vm.as_str())
        .and_then(|vm| Ok((direct::arriving(&context.vms, &vm)?, vm)));
    let (rack, (arriving, vm)) = match (context.peers.rack(), found) {
        (Some(rack), Ok(found)) => (rack.clone(), found),
        (_, vm) => {
            warn!(%id, error = ?vm.err(), "the VM to receive is gone");
            return Event::TargetOver(id, TargetEnd::NotBegun);
        }
    };
    let arriving = compared::guarding(context.vms.storage(), &vm, arriving);
    let _moving = context.memories.traffic.begin();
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
        placed: context.memories.placed(&rack, &vm, session),
        has_devices: vm.spec().migrating_devices() > 0,
        // A VM that boots here is reset after its load. Copies of disks are kept once it may have
        // run.
        notes_early: !vm.spec().moves_off() && vm.dir().copies().are_none(),
    };
    let puller = post_copy::puller(context, &order, &vm, spec.placed.clone()).await;
    // Its source may call as soon as the VM runs.
    context.peers.expected().insert(Purpose::Console, id, vm.name(), order.source);
    let precedence = precedence(&vm);
    let lane =
        |number| context.peers.rdma().map(|rdma| rdma.take_lane((id, number))).unwrap_or_default();
    let pipelines = pipelines.into_iter().map(|(number, framed)| (framed, lane(number))).collect();
    let parts = TargetParts { vm: arriving, rack, precedence, lane: lane(0), pipelines, puller };
    let watched = vm.clone();
    let died = async move { watched.died().await };
    let written = vm.clone();
    let host = context.clone();
    let about_to_run = async move {
        let failed = |error: VmError| here(&host, &causes(&error));
        written.ready_to_boot().await.map_err(failed)?;
        written.write(Writing::AboutToRun).await.map_err(failed)
    };
    let mut meter = Meter::new(Side::Target);
    let broke_off = context.memories.keep_failed(&vm);
    let framed = (reader, writer);
    let report = target::run(spec, parts, framed, died, about_to_run, broke_off, queue).await;
    meter.read(&report.totals);
    if let Some(why) = &report.unplaced {
        Fallback::MemoryAsRecords.report(vm.name(), why);
    }
    if report.is_called_off {
        context.vms.supervisor().note_source_stays(vm.name()).await;
    }
    if matches!(report.outcome, TargetOutcome::Stuck(_)) {
        vm.doubt(true);
    }
    if report.outcome == TargetOutcome::Running {
        vm.note(VmState::Running);
        context.memories.forget_left(vm.name());
        vm.give_settings_back().await;
    }
    metrics::migration_ended(Side::Target, target_word(&report.outcome));
    info!(%id, busiest_ns = report.busiest_task.as_nanos(), figures = ?report.totals.fields(), "received");
    Event::TargetOver(id, convert::target_end(report.outcome))
}

fn precedence(vm: &Vm) -> Precedence {
    crate::vm::precedence::of(vm.name(), vm.dir(), vm.process().map(|process| process.id().pid))
}

fn target_word(outcome: &TargetOutcome) -> &'static str {
    match outcome {
        TargetOutcome::Running => "running",
        TargetOutcome::Discard(_) => "discarded",
        TargetOutcome::LeftLoaded => "left_loaded",
        TargetOutcome::Stuck(_) => "stuck",
    }
}
