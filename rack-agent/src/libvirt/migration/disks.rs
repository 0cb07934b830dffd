//! The copy of a domain's disks, whose mirrors libvirt runs.

use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context, Result};
use async_trait::async_trait;
use futures::FutureExt;
use futures::future::join;
use rackferry_migrator::source::{Command, LastLook};
use rackferry_migrator::vm::LeavingVm;
use rackferry_text::causes;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::host::storage::Storage;
use crate::libvirt::copied::{Located, Survey};
use crate::libvirt::{Leaving, listen_for_disks};
use crate::metrics::Fallback;
use crate::migration::disks::overlays::{Overlay, OverlayError, Writes};
use crate::migration::disks::race::{LAP, Race, Verdict};
use crate::migration::disks::{DiskRoute, MirrorSource};
use crate::migration::moves::backend::{DiskCopy, DiskCounters, MirroredDisks};
use crate::vm::Vm;

/// The disks of a domain that was offered to its target.
pub struct LocalDisks {
    pub leaving: Arc<Leaving>,
    pub route: DiskRoute,
    pub bytes: u64,
    pub overlays: Vec<Overlay>,
    pub storage: Storage,
}

/// The overlays among the local disks of a running domain.
pub fn overlays(survey: &Survey) -> Result<Vec<Overlay>> {
    let overlay = |Located { drive, path, bases, .. }: &Located| {
        let unknown = || format!("libvirt names no device for its disk {}", drive.name);
        let export = format!("drive-{}", drive.alias.as_ref().with_context(unknown)?);
        let bases = bases.iter().map(|(_, path)| path.clone());
        Ok(Overlay::new(export, path.clone(), bases.collect()))
    };
    survey.own().filter(|disk| !disk.bases.is_empty()).map(overlay).collect()
}

struct Overlays {
    all: Vec<Overlay>,
    storage: Storage,
    writes: Arc<Writes>,
}

impl Overlays {
    async fn prepare(&self) -> Result<(), OverlayError> {
        for overlay in &self.all {
            overlay.prepare(&self.storage, &self.writes).await?;
        }
        Ok(())
    }

    /// Prepares for what the guest allocates while its memory is copied.
    async fn follow(self: Arc<Self>) {
        loop {
            sleep(LAP).await;
            // The check reports an error that lasts.
            let _ = self.prepare().await;
        }
    }

    async fn check(self: Arc<Self>) -> Result<(), String> {
        for overlay in &self.all {
            overlay.check(&self.storage, &self.writes).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

#[async_trait]
impl DiskCopy for LocalDisks {
    async fn run(
        self: Box<Self>,
        vm: &Arc<Vm>,
        channels: u8,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Result<MirroredDisks> {
        let Self { leaving, route, bytes, overlays, storage } = *self;
        let listener = listen_for_disks(leaving.domain())?;
        let source = MirrorSource { listener, stops: leaving.stops(), bytes };
        let counters = route.counters.clone();
        let overlays = Arc::new(Overlays { all: overlays, storage, writes: route.writes.clone() });
        let mirror =
            |carrier| catch_up(vm, &leaving, &counters, leaving.copy_disks(carrier, channels));
        let disks = route.copy(vm, source, mirror, commands).await?;
        overlays.prepare().await?;
        let both = join(keep_up(vm.clone(), leaving, counters), overlays.clone().follow());
        let limiter = tokio::spawn(both.map(drop));
        let finish = Some(LastLook(Box::new(move || overlays.clone().check().boxed())));
        Ok(MirroredDisks { _limiter: Some(AbortOnDropHandle::new(limiter)), finish, ..disks })
    }
}

/// Waits until the disks are `equal`, and slows down a guest whose writes prevent that.
async fn catch_up(
    vm: &Vm,
    leaving: &Leaving,
    counters: &DiskCounters,
    equal: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    let mut equal = pin!(equal);
    let mut race = Race::default();
    while timeout(LAP, &mut equal).await.ok().transpose()?.is_none() {
        // If libvirt fails, so does the copy.
        let Ok(Some(backlog)) = timeout(LAP, leaving.disk_backlog()).await else { continue };
        match race.judge(counters.totals().disk_data_bytes, backlog) {
            Verdict::GoOn => {}
            Verdict::SlowDown(limit) => slow_down(vm, limit).await?,
            Verdict::GiveUp => {
                return Err("its guest writes faster than they are copied: lower their limits by virsh blkdeviotune".to_owned());
            }
        }
    }
    match race.lasting_limit() {
        Some(limit) => slow_down(vm, limit).await,
        None => Ok(()),
    }
}

/// The same while memory is copied: a large backlog at the switchover causes a rollback.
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
