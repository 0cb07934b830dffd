//! The target creates the images, exports them, and takes them over before its guest runs.

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_migrator::vm::{ArrivingVm, VmFailure};
use rackferry_migrator_protocol::frame::Kind;
use rackferry_model::control::PrepareTarget;
use rackferry_text::causes;
use tokio::net::UnixStream;
use tracing::warn;

use super::PREPARED_WITHIN;
use crate::disks::moving::NewImage;
use crate::disks::not_own;
use crate::migration::moves::AgentContext;
use crate::peer::{CallError, Purpose};
use crate::spec::VmSpec;
use crate::vm::{LocalRole, Mark, MigrationId, Side, Vm, VmError, VmManager};

/// Whether the VM's QEMU cannot start here before its source has told the sizes of its disks.
pub async fn lacks_disks(vms: &VmManager, spec: &VmSpec) -> Result<bool> {
    for disk in vms.own_disks(spec).await? {
        let key = vms.storage().key(&disk.path).await;
        if key.with_context(|| disk.path.display().to_string())?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Keeps the VM's place until [`receive_offer`].
pub async fn expect(context: &AgentContext, order: &PrepareTarget, spec: VmSpec) -> Result<()> {
    let migration = order.migration;
    let mark = Mark { migration, generation: order.generation.0, side: Side::Target };
    let standing = LocalRole::incoming(mark);
    context.vms.detached(async move |supervisor| supervisor.expect(spec, standing).await).await?;
    let source = order.source.clone();
    context.peers.expected().insert(Purpose::DiskOffer, migration, order.vm.as_str(), source);
    Ok(())
}

pub async fn receive_offer(
    context: &AgentContext,
    id: MigrationId,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    let peers = &context.peers;
    // Every caller is greeted: a hang-up would not tell it why it is refused.
    let mut call = peers.accept(framed).await?;
    let offer = call.receive(Kind::Disk, PREPARED_WITHIN).await?;
    let Some(name) = peers.expected().take(Purpose::DiskOffer, id, peer) else {
        return call
            .refuse("it expects no copies: it has files at their paths, or its agent was restarted")
            .await;
    };
    if let Err(error) = prepare(context, id, &name, &offer).await {
        let why = format!("{error:#}");
        warn!(%id, why, "local disks are not taken");
        return call.refuse(&why).await;
    }
    peers.expected().insert(Purpose::Disk, id, &name, peer.name());
    call.send(Kind::Disk, &[]).await
}

async fn prepare(context: &AgentContext, id: MigrationId, name: &str, offer: &[u8]) -> Result<()> {
    let vms = &context.vms;
    let images: Vec<NewImage> = serde_json::from_slice(offer)?;
    let spec = VmSpec::parse(&vms.supervisor().state.vm(name).read_spec()?)?;
    let own = vms.own_disks(&spec).await?;
    let mut disks = Vec::new();
    for image in &images {
        // The registered spec decides which files a source may have created.
        let disk = own.iter().find(|disk| disk.path == image.path);
        let disk = *disk.with_context(|| not_own(&image.path))?;
        ensure!(disk.format() == image.format, "{} has another format", image.path.display());
        disks.push(disk.clone());
    }
    let ancestors: Vec<_> = images.iter().map(|image| image.ancestors.clone()).collect();
    let vm = vms
        .detached(async move |supervisor| supervisor.boot_expected(spec, id, &images).await)
        .await?;
    context.memories.watch_memory(&vm);
    let qmp = vm.monitor();
    let writable = qmp.writable_disks().await?;
    let mut exports = Vec::new();
    for disk in &disks {
        let export = writable.iter().find(|it| vm.spec().disk_of_node(&it.node) == Some(disk));
        exports
            .push(export.with_context(|| format!("QEMU lacks {}", disk.path.display()))?.clone());
    }
    let lineages = exports.iter().map(|it| it.node.clone()).zip(ancestors).collect();
    if let Some(guest) = vms.guest(&vm) {
        guest.note(lineages).await;
    }
    let socket = vm.dir().export_socket();
    let listener = UnixListener::bind(&socket).with_context(|| socket.display().to_string())?;
    Ok(qmp.export(&exports, listener.into()).await?)
}

/// [`Vm::arriving`], with the steps that copied disks add.
pub fn arriving(vms: &VmManager, vm: &Vm) -> Result<Arc<dyn ArrivingVm>, VmError> {
    let qemu = vm.arriving()?;
    if !vms.supervisor().has_moving_images(vm.name())? {
        return Ok(qemu);
    }
    Ok(Arc::new(WithImages { qemu, vms: vms.clone(), name: vm.name().to_owned() }))
}

#[derive(Debug)]
struct WithImages {
    qemu: Arc<dyn ArrivingVm>,
    vms: VmManager,
    name: String,
}

#[async_trait]
impl ArrivingVm for WithImages {
    async fn connect(&self) -> io::Result<UnixStream> {
        self.qemu.connect().await
    }

    async fn loaded(&self) -> Result<(), VmFailure> {
        self.qemu.loaded().await?;
        self.vms
            .supervisor()
            .check_images(&self.name)
            .await
            .map_err(|error| VmFailure::Storage(causes(&error)))
    }

    async fn finish(&self) -> Result<(), VmFailure> {
        self.vms
            .supervisor()
            .take_over_images(&self.name)
            .await
            .map_err(|error| VmFailure::Storage(causes(&error)))?;
        self.qemu.finish().await
    }

    async fn hangs(&self) {
        self.qemu.hangs().await;
    }

    async fn ends(&self) {
        self.qemu.ends().await;
    }

    fn explain(&self, what: &str) -> String {
        self.qemu.explain(what)
    }
}
