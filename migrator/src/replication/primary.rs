//! The side of replication on which the VM runs.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rackferry_dedup_index::PAGE_SIZE;
use tokio::time::sleep;
use tracing::warn;

use super::disks::{FirstCopy, Mirrors};
use super::error::ReplicationError::{self, Refused};
use super::error::Result;
use super::hot::Cut;
use super::ledger::Spoiled;
use super::link::Link;
use super::progress::Progress;
use super::qemu::{Hardware, StateFile, blocking, can_pause, closing, may_save, paused};
use super::quick_pause::{QuickPause, Saved};
use super::tracker::Tracker;
use super::{brake, ksm};
use crate::conn::Framed;
use crate::limits::HOT_BYTES;
use crate::qmp::{Qmp, QmpError};
use crate::sender::Route;
use crate::socket::StreamSocket;
use crate::stats::Totals;

/// Between two checks whether the disks are copied, or the guest has written enough.
const POLL: Duration = Duration::from_millis(50);
/// Quick epochs compare the hardware so often, and whenever its sizes change.
const COMPARE_EVERY: Duration = Duration::from_secs(1);
/// Hot pages escape the brake, so there are none after an epoch that took longer to send.
const SLOW_EPOCH: Duration = Duration::from_secs(1);
/// With ordinary pages. Comparing more would make the pause too long.
const SMALL_HOT_BYTES: usize = 64 << 20;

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
    /// Those that were sent as patches.
    pub patched: u64,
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pause {
    Ordinary,
    Quick,
    Last,
}

/// Dropping it releases the guest.
struct Watched {
    tracker: Arc<Tracker>,
    mirrors: Mirrors,
    quick: Option<QuickPause>,
}

/// Replicates one VM. Call [`Primary::end`] at last, also after an error. If it is only dropped,
/// the VM runs on, but QEMU keeps a descriptor and the nodes of failed mirrors until
/// [`Primary::clean_up`].
pub struct Primary {
    qmp: Qmp,
    settings: Settings,
    hardware: Hardware,
    ksm: Box<ksm::Watch>,
    devices: StateFile,
    link: Link,
    /// None after an epoch that failed or was dropped: no later one would be complete.
    watched: Option<Watched>,
    epoch: u64,
    /// A balloon has spoiled the last epoch, and could spoil every other.
    copies_in_pause: bool,
    /// Pages after which an epoch should end, by the pace of the last one.
    allowance: u64,
    /// Most memory for hot pages.
    hot_bytes: usize,
    /// When the hardware was last compared, with the sizes of device state and address space.
    compared: Option<(Instant, (usize, String))>,
}

impl Primary {
    /// Refuses a VM whose devices or state rule out replication. Changes nothing.
    pub async fn check(qmp: &Qmp, pid: u32) -> Result<()> {
        Hardware::check(qmp, pid).await.map(drop)
    }

    /// All reasons against a VM with these types of devices, and pages of up to this size.
    pub fn check_hardware(devices: &[&str], page_bytes: u64) -> Vec<ReplicationError> {
        super::qemu::unsupported(devices, page_bytes)
    }

    /// All reasons why this host could not track the memory of a QEMU. Changes nothing.
    pub fn check_host(pid: u32) -> Vec<ReplicationError> {
        super::qemu::untrackable(pid)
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
            hot_bytes: if hardware.has_huge_pages() { HOT_BYTES } else { 0 },
            compared: None,
            hardware,
            ksm: Box::new(ksm::Watch::new(pid)),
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
        self.link.placed().await?;
        self.watched = Some(Watched { tracker, mirrors, quick: None });
        Ok(())
    }

    /// Prepares for short epochs: allows hot pages, and calls [`Primary::try_quick_pause`].
    pub async fn quicken(&mut self) -> Result<Option<String>> {
        self.hot_bytes = self.hot_bytes.max(SMALL_HOT_BYTES);
        self.try_quick_pause().await
    }

    /// Prepares for pauses of one command, after the first checkpoint. Returns the reason if
    /// [`Primary::quick_epoch`] will need ordinary pauses.
    pub async fn try_quick_pause(&mut self) -> Result<Option<String>> {
        let Some((watched, (_, (state_bytes, _)))) =
            self.watched.as_mut().zip(self.compared.as_ref())
        else {
            return Ok(None);
        };
        let has_tpm = self.hardware.has_tpm();
        let tried = async {
            let mut quick = QuickPause::new(&self.qmp, *state_bytes, has_tpm).await?;
            let mut is_fit = true;
            if let Some(quick) = &mut quick {
                may_save(&self.qmp).await?;
                watched.mirrors.drain();
                let saved = quick.run(&self.qmp, async { Ok(()) }).await;
                // Ends the drain, in which writes have no limit. Their epoch stays the same.
                watched.mirrors.cut(self.epoch);
                is_fit = saved?.was_held || !has_tpm;
            }
            Ok((quick, is_fit))
        };
        match tried.await {
            Ok((quick, true)) => {
                watched.quick = quick;
                Ok(None)
            }
            Ok((_, false)) => Ok(Some("QEMU saves its TPM too late for a quick pause".to_owned())),
            Err(ReplicationError::Qemu(error @ QmpError::Refused { .. })) => {
                Ok(Some(error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    /// Ends an epoch, and waits until the backup has it. `in_pause` runs while the VM is paused in
    /// the state that the backup gets. An error, or dropping the future, ends the replication.
    pub async fn epoch(&mut self, in_pause: impl Future<Output = ()>) -> Result<Outcome> {
        self.end_epoch(in_pause, Pause::Ordinary).await
    }

    /// Like [`Self::epoch`], but with fewer commands, for a VM that has just run. `in_pause` must
    /// not use QEMU.
    pub async fn quick_epoch(&mut self, in_pause: impl Future<Output = ()>) -> Result<Outcome> {
        self.end_epoch(in_pause, Pause::Quick).await
    }

    /// Like [`Self::epoch`], but the VM stays paused, also after an error.
    pub async fn last_epoch(&mut self) -> Result<Outcome> {
        self.end_epoch(async {}, Pause::Last).await
    }

    /// Follows the last epoch, and precedes [`Self::give_up_disks`].
    pub async fn end_mirrors(&mut self) -> Result<()> {
        self.watched = None;
        Ok(self.qmp.end_mirrors().await?)
    }

    /// For a backup that continues on the same disks. Otherwise this QEMU would keep its locks, and
    /// write bitmaps to a qcow2 image when it ends.
    pub async fn give_up_disks(&mut self) -> Result<()> {
        Ok(self.qmp.give_up_disks(self.devices.lent).await?)
    }

    async fn end_epoch(
        &mut self,
        in_pause: impl Future<Output = ()>,
        kind: Pause,
    ) -> Result<Outcome> {
        let ended = || Refused("its replication has failed before".into());
        let mut watched = self.watched.take().ok_or_else(ended)?;
        let outcome = self.replicate(&mut watched, in_pause, kind).await?;
        self.watched = Some(watched);
        Ok(outcome)
    }

    async fn replicate(
        &mut self,
        Watched { tracker, mirrors, quick }: &mut Watched,
        in_pause: impl Future<Output = ()>,
        kind: Pause,
    ) -> Result<Outcome> {
        let qmp = &self.qmp;
        let pipe = quick.as_mut().filter(|_| kind == Pause::Quick);
        let mut round_trip = Duration::ZERO;
        if pipe.is_some() {
            let asked = Instant::now();
            // This pause resumes only a VM that it has stopped.
            may_save(qmp).await?;
            round_trip = asked.elapsed();
        } else if !can_pause(qmp).await? {
            return Ok(Outcome::NotRunning);
        }
        mirrors.check().map_err(|error| self.link.explain(error))?;
        self.epoch += 1;
        let copies_now =
            kind != Pause::Last && (self.copies_in_pause || !self.settings.copy_on_write);
        let cutting = tracker.clone();
        let limit = self.settings.copy_bytes / PAGE_SIZE;
        let patchable = self.link.patchable.clone().unwrap_or_default();
        let began = Instant::now();
        mirrors.drain();
        let cut = async {
            mirrors.cut(self.epoch);
            let cut = blocking(move || cutting.cut(limit, copies_now, &patchable)).await?;
            in_pause.await;
            Ok(cut)
        };
        let saved = match pipe {
            Some(pipe) => pipe.run(qmp, cut).await?,
            None => self.devices.pause(qmp, kind == Pause::Last, cut).await?,
        };
        // The VM runs while the command and its answer are under way.
        let took = began.elapsed();
        let pause = took - round_trip.min(took / 4);
        if !saved.was_held {
            tracker.resumed(&saved.done);
        }
        if kind != Pause::Quick {
            self.compared = None;
        }
        let progress = self.progress();
        // A few writes to huge pages would use up the copies before the brake is adjusted.
        let at_once = self.hardware.has_huge_pages();
        tokio::select! {
            outcome = self.send_epoch(tracker, mirrors, saved, pause) => outcome,
            never = brake::apply(tracker, &progress, limit, at_once) => match never {},
        }
    }

    async fn send_epoch(
        &mut self,
        tracker: &Tracker,
        mirrors: &mut Mirrors,
        Saved { state, done: Cut { patches, patched, .. }, .. }: Saved<Cut>,
        pause: Duration,
    ) -> Result<Outcome> {
        let began = Instant::now();
        let pages = self.link.send_pages(tracker).await?;
        let (placed, ready) = tokio::join!(self.link.placed(), mirrors.are_ready(&self.qmp));
        placed?;
        self.allowance = brake::allowance(pages.max(1), began.elapsed());
        self.compare_hardware(state.len()).await?;
        if !ready? {
            return Err(ReplicationError::Changed("disk mirrors"));
        }
        let (copied, spoiled) = tracker.verdict()?;
        let epoch = Epoch { number: self.epoch, pause, pages: pages + patched, copied, patched };
        self.copies_in_pause = spoiled == Some(Spoiled::Discarded);
        if let Some(why) = spoiled {
            tracker.limit_hot(0);
            return Ok(Outcome::Spoiled(epoch, why));
        }
        rackferry_hold::hold!(CheckpointDue);
        self.link.checkpoint(self.epoch, mirrors.passed_on(), closing(&state)?, patches).await?;
        rackferry_hold::hold!(CheckpointConfirmed);
        self.link.patched += patched;
        mirrors.checkpointed();
        // Huge pages that are not hot would be sent whole.
        let is_slow = began.elapsed() > SLOW_EPOCH && !self.hardware.has_huge_pages();
        tracker.limit_hot(if is_slow { 0 } else { self.hot_bytes / PAGE_SIZE });
        Ok(Outcome::Checkpoint(epoch))
    }

    async fn compare_hardware(&mut self, state_bytes: usize) -> Result<()> {
        let sizes = (state_bytes, self.hardware.mapped()?);
        let is_recent = |(at, last): &(Instant, _)| *last == sizes && at.elapsed() < COMPARE_EVERY;
        if !self.compared.as_ref().is_some_and(is_recent) {
            self.hardware.is_unchanged(&self.qmp).await?;
            self.compared = Some((Instant::now(), sizes));
        }
        self.ksm.check().await
    }

    /// Waits for at most `length`: less if the guest has written enough for a checkpoint. Cancel
    /// safe.
    pub async fn wait(&self, length: Duration) {
        let Some(Watched { tracker, mirrors, .. }) = &self.watched else { return };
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

    /// Whether the guest has written to a disk since the last pause.
    pub fn has_disk_writes(&self) -> bool {
        self.watched.as_ref().is_some_and(|it| it.mirrors.has_writes())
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

    /// Leaves the VM as it was found by a primary that was dropped, or whose process died.
    pub async fn clean_up(qmp: &Qmp) -> Result<()> {
        let ended = qmp.end_mirrors().await;
        Ok(ended.and(qmp.take_all_back().await)?)
    }
}
