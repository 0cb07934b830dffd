//! The source offers its disks, and runs their mirrors.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use futures::{FutureExt, TryFutureExt};
use rackferry_migrator::pace::Pace;
use rackferry_migrator::qmp::Qmp;
use rackferry_migrator::source::LastLook;
use rackferry_migrator_protocol::frame::{Kind, Role};
use rackferry_model::control::StartSource;
use rackferry_text::causes;
use tokio::time::timeout;

use super::PREPARED_WITHIN;
use crate::migration::disks::missed::MirroredImage;
use crate::migration::disks::race::{LAP, NOT_SLOWED, Race, Verdict};
use crate::migration::disks::{DiskRoute, MirrorSource, WRITTEN_WITHIN};
use crate::migration::moves::AgentContext;
use crate::migration::moves::backend::{DiskCopy, MirroredDisks};
use crate::migration::moves::runner::StepRunner;
use crate::migration::preflight::disks::copied::survey;
use crate::peer::Address;
use crate::spec::DiskFormat;
use crate::vm::manager::end_mirrors;
use crate::vm::{Vm, VmDir};

/// QEMU answers only when it has greeted the target's NBD server, across the core link.
const CONNECTED_WITHIN: Duration = Duration::from_secs(30);

/// Has the target prepare for the VM's local disks, if it has some.
pub async fn offer(
    context: &AgentContext,
    order: &StartSource,
    vm: &Vm,
    pace: &Arc<Pace>,
) -> Result<Option<Box<dyn DiskCopy>>> {
    let mut disks = survey(&context.vms, vm).await?;
    if disks.is_empty() {
        return Ok(None);
    }
    let marks = disks.iter().map(|disk| (&disk.copy, disk.mark)).collect();
    let offered = context.vms.supervisor().moving_images(vm.name())?.note(marks).await?;
    context.vms.supervisor().note_unsent(vm.name()).await?;
    if let Some(guest) = context.vms.guest(vm) {
        for disk in &mut disks {
            disk.copy.ancestors = guest.pass(&disk.node, &offered).await;
        }
    }
    let host = &order.target.host;
    let role = Role::DiskOffer { migration: order.migration.0 };
    let called = context.peers.call(Address::from(&order.target), role).await;
    let mut call = called.with_context(|| format!("cannot offer its local disks to {host}"))?;
    let images = serde_json::to_vec(&Vec::from_iter(disks.iter().map(|disk| &disk.copy)))?;
    let answer = call.ask(Kind::Disk, &images, PREPARED_WITHIN).await;
    answer.with_context(|| format!("{host} does not take its local disks"))?;
    let qcow2 = disks.iter().enumerate().filter(|(_, it)| it.copy.format == DiskFormat::Qcow2);
    let images = qcow2.map(|(export, it)| {
        MirroredImage::new(export.to_string(), it.copy.path.clone(), Vec::new())
    });
    Ok(Some(Box::new(Mirrors {
        images: images.collect(),
        route: DiskRoute::new(context, order, pace.clone()),
        bytes: disks.iter().map(|disk| disk.copy.used).sum(),
        nodes: disks
            .into_iter()
            .map(|disk| (disk.node, disk.copy.format == DiskFormat::Raw))
            .collect(),
    })))
}

struct Mirrors {
    route: DiskRoute,
    bytes: u64,
    images: Arc<[MirroredImage]>,
    /// The disks' block nodes, each with whether it is raw.
    nodes: Vec<(String, bool)>,
}

#[async_trait]
impl DiskCopy for Mirrors {
    async fn run(
        self: Box<Self>,
        vm: &Arc<Vm>,
        _channels: u8,
        runner: &mut StepRunner,
    ) -> Result<MirroredDisks> {
        let Self { route, bytes, images, nodes } = *self;
        let count = nodes.len();
        let qmp = vm.monitor();
        // Before the socket exists: a mirror of an earlier attempt would connect to it.
        end_mirrors(vm).await?;
        let socket = vm.dir().mirror_socket(vm.status().uid);
        let listener = socket.listen().with_context(|| socket.path.display().to_string())?;
        let stops = vm.leaving()?.stops();
        // The agent's own mirrors leave the holes of raw images.
        let source = MirrorSource {
            listener,
            stops,
            bytes,
            images,
            raw_images: Vec::new(),
            volumes: Arc::default(),
            is_synchronous: true,
        };
        let may_slow_down = route.may_slow_down();
        let counters = route.counters.clone();
        let in_pause = qmp.within(route.in_pause(WRITTEN_WITHIN));
        let mirror = async {
            let started =
                qmp.within(CONNECTED_WITHIN).mirror_to_exports(&nodes, &socket.qemu_path).await;
            socket.remove();
            started?;
            let mut race = Race::default();
            while timeout(LAP, qmp.wait_mirrored(count)).await.ok().transpose()?.is_none() {
                let copied = counters.totals().disk_data_bytes;
                // A QEMU that is busy is asked again after the next lap.
                let Ok(left) = qmp.mirror_backlog().await else { continue };
                match race.judge(copied, left) {
                    Verdict::GoOn => {}
                    _ if may_slow_down => break,
                    Verdict::SlowDown(_) => {}
                    Verdict::GiveUp => bail!(NOT_SLOWED),
                }
            }
            anyhow::Ok(qmp.synchronize_mirrors(count).await?)
        };
        let mirror = |_| async { mirror.await.map_err(|error| format!("{error:#}")) };
        let disks = route.copy(vm, source, mirror, runner).await?;
        let dir = vm.dir().clone();
        let finish = disks.finish.map(|LastLook(check)| {
            LastLook(Box::new(move || {
                let check = check();
                finish(in_pause.clone(), dir.clone(), count).and_then(|()| check).boxed()
            }))
        });
        Ok(MirroredDisks { finish, ..disks })
    }
}

async fn finish(qmp: Qmp, dir: VmDir, count: usize) -> Result<(), String> {
    let noted = tokio::task::spawn_blocking(move || dir.note_images_sent()).await;
    noted.map_err(|error| causes(&error))?.map_err(|error| causes(&error))?;
    let finished = qmp.finish_mirrors(count).await;
    finished.map_err(|error| format!("the target's disks may lack a write: {}", causes(&error)))
}
