//! The steps of a migration that depend on who runs the VM's QEMU.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;
use parking_lot::Mutex;
use rackferry_agent_core::Mark;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::source::{LastLook, Progress};
use rackferry_migrator::stats::{Counters, Totals};
use rackferry_model::control::{PrepareTarget, StartSource};
use tokio_util::task::AbortOnDropHandle;

use super::runner::StepRunner;
use super::{AgentContext, expect_source};
use crate::migration::disks::answers::AllAnswers;
use crate::migration::disks::direct;
use crate::migration::hooks::{Begun, HookedMove};
use crate::migration::preflight;
use crate::spec::VmSpec;
use crate::vm::{Direct, Side, Vm};

/// A VM whose target waits for it.
#[derive(Default)]
pub struct Offered {
    /// To be set before QEMU hears that the target has everything.
    pub shut: Arc<AtomicBool>,
    pub disks: Option<Box<dyn DiskCopy>>,
    /// The target lacks the contents of a base, and gets the disks without any.
    pub are_whole: bool,
}

/// Disks that must reach the target before memory does.
#[async_trait]
pub trait DiskCopy: Send {
    /// Returns when the disks are equal, or with the reason why the VM stays.
    async fn run(
        self: Box<Self>,
        vm: &Arc<Vm>,
        channels: u8,
        runner: &mut StepRunner,
    ) -> anyhow::Result<MirroredDisks>;
}

/// Disks that are kept equal; not any more when this is dropped.
#[derive(Debug)]
pub struct MirroredDisks {
    /// The tasks that carry the disks, prepare their check, and slow down a guest that outruns them.
    pub tasks: Vec<AbortOnDropHandle<()>>,
    pub counters: Arc<DiskCounters>,
    pub answers: Arc<AllAnswers>,
    /// The disks' part of the first pass, from 0 to 1.
    pub share: f64,
    /// Makes sure that the copies are whole.
    pub finish: Option<LastLook>,
}

impl MirroredDisks {
    /// Turns the progress of the memory into that of the whole VM.
    pub fn add_to(&self, progress: &mut Progress) {
        progress.totals = [self.counters.totals(), progress.totals].into_iter().sum();
        progress.pass1_ratio = 1.0 - (1.0 - progress.pass1_ratio) * (1.0 - self.share);
    }
}

/// The counters of all connections that copy disks of one VM.
#[derive(Debug, Default)]
pub struct DiskCounters(Mutex<Vec<Arc<Counters>>>);

impl DiskCounters {
    pub fn add(&self, connection: Arc<Counters>) {
        self.0.lock().push(connection);
    }

    pub fn totals(&self) -> Totals {
        self.0.lock().iter().map(|counters| counters.totals().with_disk_apart()).sum()
    }
}

#[async_trait]
pub(crate) trait MigrationBackend: Debug + Send + Sync {
    /// Makes this host ready for the source's first call.
    async fn prepare_target(
        &self,
        context: &AgentContext,
        order: &PrepareTarget,
        spec: VmSpec,
    ) -> anyhow::Result<()>;

    /// Where the QEMU of an arriving VM takes the disks that are copied.
    fn disk_socket(&self, vm: &Vm) -> Option<PathBuf>;

    /// Whether memory can be copied while the VM still has the devices of its host.
    fn can_seed(&self, spec: &VmSpec) -> bool;

    /// Begins the VM's departure, and sends the base images that the target lacks. Afterwards the
    /// target has a QEMU that waits for the VM.
    async fn offer(
        &self,
        context: &AgentContext,
        order: &StartSource,
        vm: &Arc<Vm>,
        pace: &Arc<Pace>,
        runner: &mut StepRunner,
    ) -> anyhow::Result<Offered>;
}

#[async_trait]
impl MigrationBackend for Direct {
    async fn prepare_target(
        &self,
        context: &AgentContext,
        order: &PrepareTarget,
        spec: VmSpec,
    ) -> anyhow::Result<()> {
        let _begun = begins_to_arrive(context, order, &spec).await?;
        expect_source(context, order, &spec).await?;
        if direct::lacks_disks(&context.vms, &spec).await? {
            return direct::expect(context, order, spec).await;
        }
        let vm = context.vms.prepare_incoming(spec, order.migration, order.generation.0).await?;
        context.memories.watch_memory(&vm);
        Ok(())
    }

    fn disk_socket(&self, vm: &Vm) -> Option<PathBuf> {
        Some(vm.dir().export_socket())
    }

    fn can_seed(&self, spec: &VmSpec) -> bool {
        // A guest that is shut down needs no memory.
        !spec.moves_off()
    }

    async fn offer(
        &self,
        context: &AgentContext,
        order: &StartSource,
        vm: &Arc<Vm>,
        pace: &Arc<Pace>,
        _runner: &mut StepRunner,
    ) -> anyhow::Result<Offered> {
        if vm.moves_paused().await {
            vm.note_paused().await?;
        }
        Ok(Offered { disks: direct::offer(context, order, vm, pace).await?, ..Offered::default() })
    }
}

/// Has the site make its networks and storage ready for a VM.
async fn begins_to_arrive(
    context: &AgentContext,
    order: &PrepareTarget,
    spec: &VmSpec,
) -> anyhow::Result<Begun> {
    if context.hooks.program().is_none() {
        return Ok(Begun::default());
    }
    preflight::ensure_allowed(&context.preflight, spec).await?;
    let migration = order.migration;
    let generation = order.generation.0;
    let note = HookedMove {
        vm: order.vm.to_string(),
        migration: Mark { migration, generation, side: Side::Target },
        other: order.source.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
        description: order.spec_toml.clone(),
    };
    context.hooks.begin(&context.vms, note).await.map_err(anyhow::Error::msg)
}
