//! A primary's checkpoints, from the first copy to a hand-over.

use std::convert::Infallible;
use std::fs::File;
use std::future::pending;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::future::OptionFuture;
use rackferry_agent_core::epochs::Pacer;
use rackferry_agent_core::protection::checkpoints::Effect;
use rackferry_dedup_index::Holder;
use rackferry_migrator::qmp::{Qmp, RunState};
use rackferry_migrator::rack::Scope;
use rackferry_migrator::replication::{Outcome, OutputGate, Primary, Settings};
use rackferry_migrator::sender::Route;
use rackferry_migrator::sender::pump::Claiming;
use rackferry_model::Compress;
use rackferry_model::protection::{
    DISK_ERROR, Duty, ProtectionMode, ReplicaFigures, ReplicaState, ReplicaTask,
};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::domain::{self, Configuration};
use super::offer;
use super::session::Session;
use crate::host::watchdog;
use crate::metrics;
use crate::migration::moves::Mover;
use crate::migration::preflight;
use crate::vm::driver::libvirt::sockets::mirror_socket;
use crate::vm::{ReplicaNote, Vm};

/// Longest that clients wait for a backup that makes no progress: in full mode, and in a planned
/// failover.
const HOLD_LIMIT: Duration = Duration::from_secs(10);
/// So many spoiled epochs in a row end the replication.
const ATTEMPTS: usize = 20;
/// A flush that ends within this has left little for the pause.
const QUICK_FLUSH: Duration = Duration::from_millis(10);
const FLUSHES: usize = 4;
/// The guest's writes fill the backup's memory meanwhile.
const FLUSH_LIMIT: Duration = Duration::from_secs(2);
/// Between two checks of a VM that others have paused.
const PAUSED_POLL: Duration = Duration::from_millis(500);

/// The gate is the caller's, because its packets outlive a failure.
pub async fn send(
    session: &Session,
    duty: &Duty,
    gate: &mut Option<OutputGate>,
) -> Result<Infallible> {
    let vm = session.mover.vms.get(session.vm.as_str())?;
    tokio::select! {
        ended = replicate(session, duty, &vm, gate) => ended,
        failed = watchdog::guard() => failed,
        () = vm.died() => Err(anyhow!("its QEMU ended")),
    }
}

async fn replicate(
    session: &Session,
    duty: &Duty,
    vm: &Vm,
    gate: &mut Option<OutputGate>,
) -> Result<Infallible> {
    let vms = &session.mover.vms;
    let qmp = vm.monitor().filter(|_| vm.domain().is_some() || !vm.status().attached);
    let qmp = qmp.context("its agent has not started it; use rackferry-agent vm start")?;
    let configuration = vm.domain().map(|it| Configuration::read(vms, it.domain()));
    let configuration = OptionFuture::from(configuration).await.transpose()?;
    let primary = Box::pin(seed(session, duty, vm, &qmp)).await?;
    vm.set_replicated(true);
    let mut images = Vec::new();
    for path in session.note()?.into_iter().flat_map(|note| note.images) {
        images.push(vms.open_image(vm.name(), &path).await?);
    }
    let (figures, last) = (ReplicaFigures::default(), Instant::now());
    let mut stream = Stream { session, vm, primary, images: images.into(), gate, figures, last };
    let mut effect = Effect::default();
    let watch = OptionFuture::from(configuration.as_ref().map(|it| it.watch(vms)));
    tokio::select! {
        repeated = stream.repeat(&mut effect, duty.mode, &qmp) => repeated?,
        Some(changed) = watch => return changed,
    }
    if let Some(configuration) = &configuration {
        configuration.is_unchanged(vms).await?;
    }
    stream.hand_over().await?;
    session.publish(effect.advance(duty.mode, session.wanted().task));
    pending().await
}

async fn seed(session: &Session, duty: &Duty, vm: &Vm, qmp: &Qmp) -> Result<Primary> {
    let Mover { vms, peers, .. } = &session.mover;
    let (id, process) = (session.id, vm.process().context("its process is not known")?);
    ensure!(vm.spec().huge_pages().is_none(), "it uses huge pages; give it ordinary memory");
    let copied = domain::check(vms, vm, duty.mode).await?;
    Primary::check(qmp, process.id().pid).await?;
    if duty.mode == ProtectionMode::Full {
        OutputGate::check(qmp).await?;
    }
    let (images, disks, handover, socket) = if let Some(driver) = vm.domain() {
        let images = copied.iter().map(|disk| disk.path.clone()).collect();
        let (handover, disks) = domain::offer(session, driver.domain(), qmp, copied).await?;
        (images, disks, Some(handover), mirror_socket(driver.domain())?)
    } else {
        let disks = offer::disks(vms.storage(), vm, qmp).await?;
        let images = disks.iter().map(|disk| disk.path.clone().into()).collect();
        (images, disks, None, vm.departure_socket())
    };
    let noted = handover.as_ref().map(domain::noted);
    let mut framed = offer::make(session, duty, disks, handover).await?;
    let (backup, rack) = ((duty.peer.page_addr.as_str(), duty.peer.host.as_str()), session.rack()?);
    preflight::compare_read_only(vms, peers, id, vm, backup).await?;
    let lane = match peers.rdma() {
        Some(rdma) => rdma.open_lane(&rack, (id, 0), backup).await,
        None => None,
    };
    offer::confirm(&mut framed).await?;
    let (claimant, crossing) = (Holder { host: duty.peer.id.0, session: id.0 }, duty.crossing.0);
    let claiming = Some(Claiming { rack: rack.clone(), scope: Scope::Rack, crossing, claimant });
    let (pace, asks) = (session.pace.clone(), rack.present.ceiling() > 0);
    let route = Route { rack, pace, claiming, compress: Compress::Zstd, asks, similar: None, lane };
    let note = ReplicaNote {
        session: id,
        images,
        is_complete: true,
        is_pausing: true,
        domain: noted,
        ..ReplicaNote::default()
    };
    session.set_note(Some(note)).await?;
    vms.note_complete(vm.name()).await?;
    let qemu = (process.id().pid, process.pidfd()?);
    Ok(Primary::start(qmp.clone(), qemu, &socket, (framed, route), Settings::default()).await?)
}

async fn set_pausing(session: &Session, vm: &Vm, is_pausing: bool) -> Result<()> {
    session.change_note(|note| note.is_pausing = is_pausing).await?;
    vm.set_replicated(is_pausing);
    Ok(())
}

struct Stream<'a> {
    session: &'a Session,
    vm: &'a Vm,
    primary: Primary,
    images: Arc<[File]>,
    gate: &'a mut Option<OutputGate>,
    figures: ReplicaFigures,
    /// When the last checkpoint was confirmed.
    last: Instant,
}

impl Stream<'_> {
    /// Carries out effects until the hand-over is due.
    async fn repeat(&mut self, effect: &mut Effect, mode: ProtectionMode, qmp: &Qmp) -> Result<()> {
        let mut pacer = Pacer::default();
        let mut began = Instant::now();
        let mut pause = Duration::ZERO;
        loop {
            match effect {
                Effect::CatchUp | Effect::Checkpoint => {
                    began = Instant::now();
                    pause = self.checkpoint().await?;
                }
                Effect::HoldPackets => *self.gate = Some(OutputGate::close(qmp).await?),
                Effect::RunEpoch => {
                    let length = pacer.next(pause, mode, self.session.wanted().budget_percent);
                    self.run_epoch(began, length).await;
                }
                Effect::HandOver | Effect::StayPaused => return Ok(()),
            }
            self.session.publish(effect.advance(mode, self.session.wanted().task));
        }
    }

    async fn run_epoch(&mut self, began: Instant, length: RangeInclusive<Duration>) {
        let packets_wait = async {
            let Some(gate) = &self.gate else { return pending().await };
            tokio::join!(sleep_until(began + *length.start()), gate.holds_packets());
        };
        tokio::select! {
            () = packets_wait => {}
            () = self.primary.wait(length.end().saturating_sub(began.elapsed())) => {}
            _ = self.session.wait_for_task(|task| task != Some(ReplicaTask::Replicate)) => {}
        }
    }

    /// Takes a checkpoint as soon as the VM runs, and returns the length of its pause.
    async fn checkpoint(&mut self) -> Result<Duration> {
        let limit = if self.gate.is_some() { HOLD_LIMIT } else { Duration::MAX };
        loop {
            self.flush().await;
            let progress = self.primary.progress();
            let pause =
                progress.watch(limit, self.complete_epoch()).await.ok_or_else(too_slow)??;
            let Some(pause) = pause else {
                self.resumed().await?;
                continue;
            };
            if let Some(dropped @ 1..) = self.gate.as_mut().map(OutputGate::release).transpose()? {
                metrics::fallback(
                    "packets_dropped",
                    self.vm.name(),
                    format!("{dropped} had no room"),
                );
            }
            self.count();
            return Ok(pause);
        }
    }

    /// QEMU flushes the images in each pause, so they are flushed while the guest still runs. QEMU
    /// gets any error too, and acts on it.
    async fn flush(&self) {
        let images = self.images.clone();
        let flush = move || {
            for _ in 0..FLUSHES {
                let began = Instant::now();
                if images.iter().any(|image| image.sync_data().is_err())
                    || began.elapsed() < QUICK_FLUSH
                {
                    return;
                }
            }
        };
        // The pause does the rest.
        let _ = timeout(FLUSH_LIMIT, spawn_blocking(flush)).await;
    }

    /// None if others have paused the VM.
    async fn complete_epoch(&mut self) -> Result<Option<Duration>> {
        for _ in 0..ATTEMPTS {
            let cut = async { self.gate.iter().for_each(OutputGate::cut) };
            let outcome = self.primary.epoch(cut).await?;
            let (Outcome::Checkpoint(epoch) | Outcome::Spoiled(epoch, _)) = outcome else {
                return Ok(None);
            };
            self.figures.paused_us += epoch.pause.as_micros() as u64;
            let Outcome::Spoiled(_, why) = outcome else { return Ok(Some(epoch.pause)) };
            metrics::fallback("epoch_repeated", self.vm.name(), format!("{why:?}"));
        }
        bail!("its guest writes memory faster than checkpoints are sent")
    }

    async fn resumed(&self) -> Result<()> {
        set_pausing(self.session, self.vm, false).await?;
        loop {
            let qmp = self.vm.monitor().context("it has no monitor")?;
            let hands_over = self.session.wanted().task == Some(ReplicaTask::HandOver);
            match qmp.run_state().await? {
                RunState::Running => return set_pausing(self.session, self.vm, true).await,
                // Its backup may take over from the last checkpoint.
                RunState::IoError => self.session.set_state(ReplicaState::Hung, DISK_ERROR),
                _ => ensure!(!hands_over, "it is paused"),
            }
            sleep(PAUSED_POLL).await;
        }
    }

    fn count(&mut self) {
        let (totals, figures) = (self.primary.totals(), &mut self.figures);
        let sent = totals.wire_bytes - figures.wire_bytes;
        let elapsed = std::mem::replace(&mut self.last, Instant::now()).elapsed();
        figures.checkpoints += 1;
        figures.send_bytes_per_second = (sent as f64 / elapsed.as_secs_f64()) as u64;
        (figures.logical_bytes, figures.wire_bytes) = (totals.logical_bytes(), totals.wire_bytes);
        metrics::checkpointed(1, sent);
        self.session.checkpointed(*figures, self.last.into_std());
    }

    async fn hand_over(mut self) -> Result<()> {
        let progress = self.primary.progress();
        let last =
            progress.watch(HOLD_LIMIT, self.primary.last_epoch()).await.ok_or_else(too_slow)??;
        ensure!(matches!(last, Outcome::Checkpoint(_)), "its last checkpoint is not complete");
        // Before the coordinator learns of it: the next agent must not resume the VM.
        self.session.change_note(|note| note.is_handed_over = true).await?;
        self.vm.set_replicated(false);
        Ok(())
    }
}

fn too_slow() -> anyhow::Error {
    anyhow!("the backup has made no progress for {} s", HOLD_LIMIT.as_secs())
}
