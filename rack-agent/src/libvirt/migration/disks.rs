//! The copy of a domain's disks, whose mirrors libvirt runs.

use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context, Result};
use async_trait::async_trait;
use rackferry_migrator::vm::LeavingVm;
use rackferry_text::causes;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::libvirt::copied::{Located, Survey};
use crate::libvirt::{Leaving, listen_for_disks};
use crate::metrics::Fallback;
use crate::migration::disks::missed::MirroredImage;
use crate::migration::disks::race::{LAP, NOT_SLOWED, Race, Verdict};
use crate::migration::disks::thin::RawImage;
use crate::migration::disks::{DiskRoute, MirrorSource};
use crate::migration::moves::backend::{DiskCopy, DiskCounters, MirroredDisks};
use crate::migration::moves::runner::StepRunner;
use crate::vm::Vm;

/// The disks of a domain that was offered to its target.
pub struct LocalDisks {
    pub leaving: Arc<Leaving>,
    pub route: DiskRoute,
    pub bytes: u64,
    pub images: Images,
}

/// The local disks of a running domain, by their formats.
pub struct Images {
    qcow2: Arc<[MirroredImage]>,
    raw: Vec<RawImage>,
    volumes: Vec<RawImage>,
}

impl Images {
    pub fn drop_bases(&mut self) {
        self.qcow2 = self.qcow2.iter().map(MirroredImage::without_bases).collect();
    }
}

pub fn images(survey: &Survey) -> Result<Images> {
    let (mut qcow2, mut raw, mut volumes) = (Vec::new(), Vec::new(), Vec::new());
    for Located { drive, path, bases, is_device, .. } in survey.own() {
        let export = drive.alias.as_ref().map(|alias| format!("drive-{alias}"));
        let unknown = || format!("libvirt names no device for its disk {}", drive.name);
        if *is_device {
            volumes.push((export.with_context(unknown)?, path.clone()));
        } else if drive.format == "qcow2" {
            let bases = bases.iter().map(|(_, path)| path.clone()).collect();
            qcow2.push(MirroredImage::new(export.with_context(unknown)?, path.clone(), bases));
        } else if drive.format == "raw" {
            raw.extend(export.map(|export| (export, path.clone())));
        }
    }
    Ok(Images { qcow2: qcow2.into(), raw, volumes })
}

#[async_trait]
impl DiskCopy for LocalDisks {
    async fn run(
        self: Box<Self>,
        vm: &Arc<Vm>,
        channels: u8,
        runner: &mut StepRunner,
    ) -> Result<MirroredDisks> {
        let Self { leaving, route, bytes, images } = *self;
        let source = MirrorSource {
            listener: listen_for_disks(leaving.domain())?,
            stops: leaving.stops(),
            bytes,
            images: images.qcow2,
            raw_images: images.raw,
            volumes: images.volumes.into(),
            is_synchronous: false,
        };
        let (counters, may_slow_down) = (route.counters.clone(), route.may_slow_down());
        let mirror = |carrier| {
            let equal = leaving.copy_disks(carrier, channels);
            catch_up(may_slow_down.then_some(&**vm), &leaving, &counters, equal)
        };
        let mut disks = route.copy(vm, source, mirror, runner).await?;
        if may_slow_down {
            let limiter = tokio::spawn(keep_up(vm.clone(), leaving, counters));
            disks.tasks.push(AbortOnDropHandle::new(limiter));
        }
        Ok(disks)
    }
}

/// Waits until the disks are `equal`, and slows down a guest whose writes prevent that. Without
/// `slowed`, its guest keeps its speed, and may lose the race.
async fn catch_up(
    slowed: Option<&Vm>,
    leaving: &Leaving,
    counters: &DiskCounters,
    equal: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    let mut equal = pin!(equal);
    let mut race = Race::default();
    while timeout(LAP, &mut equal).await.ok().transpose()?.is_none() {
        // If libvirt fails, so does the copy.
        let Ok(Some(backlog)) = timeout(LAP, leaving.disk_backlog()).await else { continue };
        match (race.judge(counters.totals().disk_data_bytes, backlog), slowed) {
            (Verdict::GoOn, _) | (Verdict::SlowDown(_), None) => {}
            (Verdict::SlowDown(limit), Some(vm)) => slow_down(vm, limit).await?,
            (Verdict::GiveUp, None) => return Err(NOT_SLOWED.to_owned()),
            (Verdict::GiveUp, Some(_)) => {
                return Err("its guest writes faster than they are copied: lower their limits by virsh blkdeviotune".to_owned());
            }
        }
    }
    match race.lasting_limit().zip(slowed) {
        Some((limit, vm)) => slow_down(vm, limit).await,
        None => Ok(()),
    }
}

/// Slows down a guest whose writes outrun its disks while memory is copied: a large backlog at the
/// switchover causes a rollback.
async fn keep_up(vm: Arc<Vm>, leaving: Arc<Leaving>, counters: Arc<DiskCounters>) {
    let mut race = Race::default();
    loop {
        if let Some(backlog) = leaving.disk_backlog().await
            && let Verdict::SlowDown(limit) =
                race.judge_equal(counters.totals().disk_data_bytes, backlog)
            && let Err(why) = slow_down(&vm, limit).await
        {
            Fallback::Throttle.report(vm.name(), why);
        }
        sleep(LAP).await;
    }
}

async fn slow_down(vm: &Vm, bytes_per_second: u64) -> Result<(), String> {
    info!(vm = vm.name(), bytes_per_second, "its disk writes are limited");
    vm.limit_writes(bytes_per_second).await.map_err(|error| causes(&error))
}
