//! A VM leaves. [`send`] and [`Source::prepare`] list the steps in their order.
//!
//! | step | where |
//! |---|---|
//! | tell the site's hook, and have the guest release the host's devices | here |
//! | offer the VM to its target, and send the base images that it lacks | the VM's backend |
//! | compare the disks that both hosts must see | `preflight` |
//! | copy the local disks, and keep them equal | the VM's backend, through `disks` |
//! | send the memory, and switch over | `memory` |
//! | finish, or undo | `ending` |
//!
//! Until the memory is sent, a [`StepRunner`] reports on the slow steps, and ends them at a cancel.
//! From then on the session does both.

use std::sync::Arc;

use anyhow::Result;
use rackferry_agent_core::{Event, Mark, MigrationId};
use rackferry_dedup_index::DomainId;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::source::{Command, LastLook, Seed};
use rackferry_model::control::{Said, StartSource};
use rackferry_text::causes;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::backend::{DiskCopy, MirroredDisks, Offered};
use super::memory::MemoryPlan;
use super::runner::{REPORT_EVERY, StepRunner};
use super::{AgentContext, ending, here};
use crate::migration::hooks::{Begun, HookedMove};
use crate::migration::preflight;
use crate::peer::Address;
use crate::rack::Guest;
use crate::vm::{Side, Vm};

/// Moves a VM away, and gives the result. `suspended` tells that the VM's group is suspended.
pub async fn send(
    context: &AgentContext,
    order: StartSource,
    pace: Arc<Pace>,
    suspended: Arc<Notify>,
    commands: mpsc::Receiver<Command>,
) -> Event {
    let id = order.migration;
    let source = match Source::find(context, order, pace).await {
        Ok(source) => source,
        Err(why) => return ending::not_begun(context, id, &why),
    };
    let mut runner = StepRunner::new(context.inputs.clone(), id, commands);
    let ready = match source.prepare(&mut runner, suspended).await {
        Ok(ready) => ready,
        Err(error) => return source.give_up(&error).await,
    };
    let sent = Box::pin(source.send_memory(ready, runner.into_commands())).await;
    source.finish(sent).await
}

/// This host as the source of one migration.
pub(super) struct Source<'a> {
    pub context: &'a AgentContext,
    pub order: StartSource,
    pub vm: Arc<Vm>,
    pub rack: Arc<Rack>,
    pub pace: Arc<Pace>,
    /// The VM's dedup domain; none if it shares no content.
    pub domain: Option<DomainId>,
}

/// What the steps before the memory leave for its session.
pub(super) struct Ready {
    pub seed: Option<Seed>,
    /// Compares the disks again while the VM is stopped.
    pub last_look: LastLook,
    pub memory: MemoryPlan,
    pub disks: Option<MirroredDisks>,
}

impl<'a> Source<'a> {
    async fn prepare(&self, runner: &mut StepRunner, suspended: Arc<Notify>) -> Result<Ready> {
        self.vm.has_no_other_manager()?;
        let _begun = self.tell_hook().await?;
        self.vm.keep_settings().await?;
        let seed = self.release_devices(runner, suspended).await?;
        let offered = self.offer_and_send_bases(runner).await?;
        let last_look = self.compare_disks(runner, offered.are_whole).await?;
        let memory = self.plan_memory(offered.shut).await?;
        let disks = self.copy_disks(runner, offered.disks, memory.channels()).await?;
        Ok(Ready { seed, last_look, memory, disks })
    }

    async fn find(
        context: &'a AgentContext,
        mut order: StartSource,
        pace: Arc<Pace>,
    ) -> Result<Self, String> {
        let vm = context.vms.get(order.vm.as_str()).map_err(|error| causes(&error))?;
        let rack = context.peers.rack().ok_or("not welcomed")?.clone();
        let guest = Guest::own(vm.name());
        let domain = context.peers.tenancy().leaves(&guest, order.options.dedup).await;
        // Only references can use seeded pages.
        order.hold.iter_mut().for_each(|hold| hold.seed &= domain.is_some());
        Ok(Self { context, order, vm, rack, pace, domain })
    }

    pub fn target(&self) -> Address<'_> {
        Address::from(&self.order.target)
    }

    /// Whether the memory is sent once while the guest still has the host's devices.
    pub fn is_seeded(&self) -> bool {
        let spec = self.vm.spec();
        self.order.hold.is_some_and(|hold| hold.seed)
            && self.context.backends.of(spec).can_seed(spec)
    }

    async fn tell_hook(&self) -> Result<Begun> {
        let Self { context, order, vm, .. } = self;
        if context.hooks.program().is_none() {
            return Ok(Begun::default());
        }
        let migration = order.migration;
        let generation = order.generation.0;
        let note = HookedMove {
            vm: order.vm.to_string(),
            migration: Mark { migration, generation, side: Side::Source },
            other: order.target.host.to_string(),
            description: vm.driver().description(vm).await?,
        };
        context.hooks.begin(&context.vms, note).await.map_err(anyhow::Error::msg)
    }

    /// A VM that is seeded keeps its devices for now: its session runs the [`Seed`] to release them.
    async fn release_devices(
        &self,
        runner: &mut StepRunner,
        suspended: Arc<Notify>,
    ) -> Result<Option<Seed>> {
        let Self { context, order, vm, .. } = self;
        let context = AgentContext::clone(context);
        let suspended = order.hold.map(|_| suspended);
        let release = release(context.clone(), order.migration, vm.clone(), suspended);
        if !self.is_seeded() {
            runner.wait(release, vm.spec().needed_bytes()).await?;
            return Ok(None);
        }
        Ok(Some(Seed::new(async move {
            release.await.map_err(|error| here(&context, &format!("{error:#}")))
        })))
    }

    /// The bases travel in the middle of the offer: after the target's hook, which may provide
    /// them, and before its QEMU opens them.
    async fn offer_and_send_bases(&self, runner: &mut StepRunner) -> Result<Offered> {
        let Self { context, order, vm, pace, .. } = self;
        context.backends.of(vm.spec()).offer(context, order, vm, pace, runner).await
    }

    async fn compare_disks(&self, runner: &mut StepRunner, are_whole: bool) -> Result<LastLook> {
        let Self { context, order, vm, .. } = self;
        let (id, target) = (order.migration, self.target());
        let compared =
            preflight::compare_disks(&context.preflight, &context.peers, id, vm, target, are_whole);
        runner.wait(compared, vm.spec().needed_bytes()).await
    }

    async fn copy_disks(
        &self,
        runner: &mut StepRunner,
        copy: Option<Box<dyn DiskCopy>>,
        channels: u8,
    ) -> Result<Option<MirroredDisks>> {
        let Some(copy) = copy else { return Ok(None) };
        let copied = copy.run(&self.vm, channels, runner).await;
        self.vm.note_channels_failed(channels > 0 && copied.is_err());
        let disks = copied?;
        rackferry_hold::hold!(DisksCopied);
        Ok(Some(disks))
    }
}

/// Has a VM release the devices of its host: it cannot migrate with them. What it has released it
/// gets back when its move is undone. The VM of a group first waits until that is `suspended`.
async fn release(
    context: AgentContext,
    id: MigrationId,
    vm: Arc<Vm>,
    suspended: Option<Arc<Notify>>,
) -> Result<()> {
    if let Some(suspended) = suspended {
        loop {
            context.inputs.say(Said::AwaitsGroup(id)).await;
            if timeout(REPORT_EVERY, suspended.notified()).await.is_ok() {
                break;
            }
        }
    }
    vm.driver().release_devices(&vm).await
}
