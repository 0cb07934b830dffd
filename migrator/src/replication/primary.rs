//! The side of replication on which the VM runs.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rackferry_dedup_index::PAGE_SIZE;
use tokio::time::sleep;
use tracing::warn;

use super::brake;
use super::disks::{FirstCopy, Mirrors};
use super::error::ReplicationError::{self, Refused};
use super::error::Result;
use super::ledger::Spoiled;
use super::link::Link;
use super::progress::Progress;
use super::qemu::{Hardware, StateFile, blocking, can_pause, may_save, paused};
use super::tracker::Tracker;
use crate::conn::Framed;
use crate::qmp::Qmp;
use crate::sender::Route;
use crate::socket::StreamSocket;
use crate::stats::Totals;

/// Between two checks whether the disks are copied, or the guest has written enough.
const POLL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Else the pages of an epoch are copied in its pause.
    pub copy_on_write: bool,
    /// Most memory for copies of pages that are not sent yet.
    pub copy_bytes: usize,
    pub first_copy: FirstCopy,
}

impl Default for Settings {
    fn default() -> Self {
        Self { copy_on_write: true, copy_bytes: 256 << 20, first_copy: FirstCopy::Carried }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    /// From 1.
    pub number: u64,
    pub pause: Duration,
    /// Pages that the guest wrote or discarded.
    pub pages: u64,
    /// Those that were copied before they were sent.
    pub copied: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The backup can run the VM from this pause.
    Checkpoint(Epoch),
    /// The backup stays at its last checkpoint.
    Spoiled(Epoch, Spoiled),
    /// Others have paused the VM; nothing was done.
    NotRunning,
}

/// Replicates one VM. Call [`Primary::end`] at last, also after an error. If it is only dropped,
/// the VM runs on, but QEMU keeps a descriptor and the nodes of failed mirrors until
/// [`Primary::clean_up`].
pub struct Primary {
    qmp: Qmp,
    settings: Settings,
    hardware: Hardware,
    devices: StateFile,
    link: Link,
    /// None after an epoch that failed or was dropped: no later one would be complete.
    watched: Option<(Arc<Tracker>, Mirrors)>,
    epoch: u64,
    /// A balloon has spoiled the last epoch, and could spoil every other.
    copies_in_pause: bool,
    /// Pages after which an epoch should end, by the pace of the last one.
    allowance: u64,
}

impl Primary {
    /// Refuses a VM whose devices or state rule out replication. Changes nothing.
    pub async fn check(qmp: &Qmp, pid: u32) -> Result<()> {
        Hardware::check(qmp, pid).await.map(drop)
    }

    /// Sends all memory and disks while the VM runs. There is no checkpoint yet. QEMU connects
    /// to `socket` for its disks. After an error the VM is as it was.
    pub async fn start(
        qmp: Qmp,
        pid: u32,
        pidfd: OwnedFd,
        socket: &StreamSocket,
        framed: Framed,
        route: Route,
        settings: Settings,
    ) -> Result<Self> {
        let hardware = Hardware::check(&qmp, pid).await?;
        // Fails if the VM has another primary, whose mirrors must not be touched.
        let tracker = Arc::new(hardware.track(&qmp, pidfd).await?);
        qmp.take_all_back().await?;
        let devices = StateFile::new(&qmp).await?;
        let link = Link::new(framed, route, settings.first_copy);
        let mut primary = Self {
            qmp,
            settings,
            hardware,
            devices,
            link,
            watched: None,
            epoch: 0,
            copies_in_pause: false,
            allowance: u64::MAX,
        };
        let Err(error) = primary.first_copy(tracker, socket).await else { return Ok(primary) };
        if let Err(error) = primary.end().await {
            warn!(%error, "cannot clean up after a replication that did not start");
        }
        Err(error)
    }

    async fn first_copy(&mut self, tracker: Arc<Tracker>, socket: &StreamSocket) -> Result<()> {
        let qmp = &self.qmp;
        // A disk read that began before the protection writes memory without a fault.
        if can_pause(qmp).await? {
            paused(qmp, async { Ok(()) }).await?;
        }
        self.link.open(&self.hardware.opening(&qmp.machine_type().await?)).await?;
        let orders = self.link.sender.orders();
        let progress = self.progress();
        let mirror = |copy| async move {
            let mut mirrors = Mirrors::start(qmp, socket, orders, &progress, copy).await?;
            while !mirrors.are_ready(qmp).await? {
                sleep(POLL).await;
            }
            Ok(mirrors)
        };
        let mirrors = Box::pin(self.link.copy_disks(mirror)).await?;
        self.link.send_pages(&tracker).await?;
        self.watched = Some((tracker, mirrors));
        Ok(())
    }

    /// Ends an epoch, and waits until the backup has it. `in_pause` runs while the VM is paused in
    /// the state that the backup gets. An error, or dropping the future, ends the replication.
    pub async fn epoch(&mut self, in_pause: impl Future<Output = ()>) -> Result<Outcome> {
        self.end_epoch(in_pause, false).await
    }

    /// The same, but the VM stays paused, also after an error.
    pub async fn last_epoch(&mut self) -> Result<Outcome> {
        self.end_epoch(async {}, true).await
    }

    async fn end_epoch(
        &mut self,
        in_pause: impl Future<Output = ()>,
        is_last: bool,
    ) -> Result<Outcome> {
        let ended = || Refused("its replication has failed before".into());
        let (tracker, mut mirrors) = self.watched.take().ok_or_else(ended)?;
        let outcome = self.replicate(&tracker, &mut mirrors, in_pause, is_last).await?;
        self.watched = Some((tracker, mirrors));
        Ok(outcome)
    }

    async fn replicate(
        &mut self,
        tracker: &Arc<Tracker>,
        mirrors: &mut Mirrors,
        in_pause: impl Future<Output = ()>,
        is_last: bool,
    ) -> Result<Outcome> {
        let qmp = &self.qmp;
        if !can_pause(qmp).await? {
            return Ok(Outcome::NotRunning);
        }
        mirrors.check().map_err(|error| self.link.explain(error))?;
        self.epoch += 1;
        let copies_now = !is_last && (self.copies_in_pause || !self.settings.copy_on_write);
        let cutting = tracker.clone();
        let limit = self.settings.copy_bytes / PAGE_SIZE;
        let began = Instant::now();
        mirrors.drain();
        let cut = async {
            // A device may have been plugged in while the disks drained.
            may_save(qmp).await?;
            // Before the cut: it may write guest memory.
            qmp.save_devices(self.devices.lent).await?;
            mirrors.cut(self.epoch);
            blocking(move || cutting.cut(limit, copies_now)).await?;
            in_pause.await;
            Ok(())
        };
        if is_last {
            qmp.stop().await?;
            cut.await?;
        } else {
            paused(qmp, cut).await?;
        }
        let pause = began.elapsed();
        let progress = self.progress();
        tokio::select! {
            outcome = self.send_epoch(tracker, mirrors, pause) => outcome,
            never = brake::apply(tracker, &progress, limit) => match never {},
        }
    }

    async fn send_epoch(
        &mut self,
        tracker: &Tracker,
        mirrors: &mut Mirrors,
        pause: Duration,
    ) -> Result<Outcome> {
        let qmp = &self.qmp;
        let began = Instant::now();
        let devices = self.devices.take()?;
        let pages = self.link.send_pages(tracker).await?;
        self.allowance = brake::allowance(pages.max(1), began.elapsed());
        self.hardware.is_unchanged(qmp).await?;
        if !mirrors.are_ready(qmp).await? {
            return Err(ReplicationError::Changed("disk mirrors"));
        }
        let (copied, spoiled) = tracker.verdict()?;
        let epoch = Epoch { number: self.epoch, pause, pages, copied };
        self.copies_in_pause = spoiled == Some(Spoiled::Discarded);
        if let Some(why) = spoiled {
            return Ok(Outcome::Spoiled(epoch, why));
        }
        self.link.checkpoint(self.epoch, mirrors.passed_on(), &devices).await?;
        mirrors.checkpointed();
        Ok(Outcome::Checkpoint(epoch))
    }

    /// Waits for at most `length`: less if the guest has written enough for a checkpoint. Cancel
    /// safe.
    pub async fn wait(&self, length: Duration) {
        let Some((tracker, mirrors)) = &self.watched else { return };
        let has_pages = async {
            sleep(POLL).await;
            while tracker.pages_written() < self.allowance {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            () = sleep(length) => {}
            () = mirrors.half_full() => {}
            () = has_pages => {}
        }
    }

    pub fn progress(&self) -> Progress {
        self.link.progress.clone()
    }

    pub fn totals(&self) -> Totals {
        self.link.totals()
    }

    /// Leaves the VM as it was found.
    pub async fn end(self) -> Result<()> {
        drop((self.watched, self.link));
        Self::clean_up(&self.qmp).await
    }

    /// The same for a primary that was dropped, or whose process died.
    pub async fn clean_up(qmp: &Qmp) -> Result<()> {
        let ended = qmp.end_mirrors().await;
        Ok(ended.and(qmp.take_all_back().await)?)
    }
}
