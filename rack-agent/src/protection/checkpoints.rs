//! A primary's checkpoints, from the first copy to a hand-over.

use std::fs::File;
use std::future::pending;
use std::io::Write;
use std::ops::RangeInclusive;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::future::OptionFuture;
use rackferry_agent_core::epochs::Pacer;
use rackferry_agent_core::protection::Report;
use rackferry_agent_core::protection::checkpoints::Effect;
use rackferry_agent_core::protection::custody::OVERDUE_AFTER;
use rackferry_agent_core::protection::note::{Pauser, Role, Stage};
use rackferry_dedup_index::Holder;
use rackferry_migrator::qmp::{Qmp, RunState};
use rackferry_migrator::rack::Scope;
use rackferry_migrator::replication::{
    FirstCopy, Outcome, OutputGate, Primary, ReplicationError, Settings,
};
use rackferry_migrator::sender::Route;
use rackferry_migrator::sender::pump::Claiming;
use rackferry_model::Compress;
use rackferry_model::protection::{Duty, ProtectionMode, ReplicaFigures, ReplicaTask};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::info;

use super::backend::{Configuration, Offered};
use super::session::Session;
use super::{ProtectionContext, devices, marks, offer, pause, taps, witness};
use crate::host::storage::shared::SharedFile;
use crate::host::watchdog;
use crate::metrics::{self, Fallback};
use crate::peer::Address;
use crate::rack::Guest;
use crate::vm::{ReplicaNote, Vm};

/// Longest that clients wait for a backup that makes no progress: in full mode, and in a planned
/// failover.
const HOLD_LIMIT: Duration = Duration::from_secs(10);
/// Longest that a packet waits for further ones.
const LULL_LIMIT: Duration = Duration::from_millis(20);
/// So many spoiled epochs in a row end the replication.
const ATTEMPTS: usize = 20;
/// A flush that ends within this has left little for the pause.
const QUICK_FLUSH: Duration = Duration::from_millis(10);
const FLUSHES: usize = 4;
/// The guest's writes fill the backup's memory meanwhile.
const FLUSH_LIMIT: Duration = Duration::from_secs(2);
/// Between two comparisons of a [`Configuration`].
const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// Between two checks of a VM that others have paused.
const PAUSED_POLL: Duration = Duration::from_millis(500);

/// The gate is the caller's, because its packets outlive a failure.
pub async fn send(session: &Session, duty: &Duty, gate: &mut Option<OutputGate>) -> Result<!> {
    let vm = session.context.vms.get(session.vm.as_str())?;
    tokio::select! {
        ended = replicate(session, duty, &vm, gate) => ended,
        failed = watchdog::guard() => failed,
        failed = follow_domain(session) => failed,
        () = vm.died() => Err(anyhow!("its QEMU ended")),
    }
}

/// A VM that leaves its dedup domain stays protected, without dedup.
async fn follow_domain(session: &Session) -> Result<!> {
    let tenancy = session.context.peers.tenancy();
    let guest = Guest::own(session.vm.as_str());
    let mut first = None;
    let has_left = |_: &()| {
        let now = tenancy.of(&guest);
        first = first.or(now);
        now != first
    };
    tenancy.changes().wait_for(has_left).await?;
    info!(vm = guest.name, "it has left its dedup domain; this session shares no more");
    let (rack, id) = (session.rack()?, session.id.0);
    spawn_blocking(move || rack.bar(id)).await?;
    pending().await
}

async fn replicate(
    session: &Session,
    duty: &Duty,
    vm: &Vm,
    gate: &mut Option<OutputGate>,
) -> Result<!> {
    let vms = &session.context.vms;
    let qmp = vm.monitor();
    let configuration = session.context.backends.of(vm.spec()).begin(vm).await?;
    let primary = Box::pin(seed(session, duty, vm, &qmp)).await?;
    vm.set_replicated(true);
    // Before the first checkpoint, from which on the backup may take over.
    session.context.backends.libvirt.bar_after_boot(vms, vm.name()).await?;
    let marked = marks::set(session, vm).await?;
    let mut images = Vec::new();
    for path in session.note()?.into_iter().flat_map(ReplicaNote::mirrored) {
        images.push(vms.open_image(vm.name(), &path).await?);
    }
    let devices = session.note()?.map(|note| note.devices).unwrap_or_default();
    let has_devices = !devices.is_empty();
    for device in devices {
        images.push(vms.open_image(vm.name(), &device.path).await?);
    }
    let figures = ReplicaFigures::default();
    let last = Instant::now();
    let images = images.into();
    let mut stream = Stream {
        session,
        vm,
        primary,
        images,
        has_devices,
        gate,
        start_guard: None,
        figures,
        last,
    };
    let mut effect = Effect::default();
    let watch = OptionFuture::from(configuration.as_deref().map(|it| watch(session, it)));
    tokio::select! {
        repeated = stream.repeat(&mut effect, duty.mode, &qmp) => repeated?,
        Some(changed) = watch => return changed,
    }
    if let Some(configuration) = &configuration {
        configuration.is_unchanged().await?;
    }
    stream.hand_over(&marked).await?;
    session.publish(effect.advance(duty.mode, session.wanted().task));
    pending().await
}

async fn watch(session: &Session, configuration: &dyn Configuration) -> Result<!> {
    let ProtectionContext { vms, backends, .. } = &session.context;
    loop {
        configuration.is_unchanged().await?;
        backends.libvirt.bar_after_boot(vms, session.vm.as_str()).await?;
        sleep(COMPARE_EVERY).await;
    }
}

async fn seed(session: &Session, duty: &Duty, vm: &Vm, qmp: &Qmp) -> Result<Primary> {
    let ProtectionContext { vms, peers, backends, .. } = &session.context;
    let id = session.id;
    let process = vm.process().context("its process is not known")?;
    let Offered { mut call, images, shared, devices, noted, socket, mut first_copy } =
        backends.of(vm.spec()).offer(session, duty, vm, qmp).await?;
    let has_disks = !images.is_empty() || !shared.is_empty() || !devices.is_empty();
    if first_copy == FirstCopy::Raw && has_disks {
        Fallback::DisksRaw.report(vm.name(), format!("the agent of {} is older", duty.peer.host));
    }
    let backup = Address::from(&duty.peer);
    let rack = session.rack()?;
    let lane = match peers.rdma() {
        Some(rdma) => rdma.open_lane(&rack, (id, 0), backup).await,
        None => None,
    };
    // A carried copy would share the lane of the memory.
    if lane.is_some() && has_disks && !peers.rdma().is_some_and(|it| it.sends_disks()) {
        Fallback::DisksRaw.report(vm.name(), "rdma.core is set without rdma.core_disks");
        first_copy = FirstCopy::Raw;
    }
    offer::confirm(&mut call, first_copy).await?;
    let framed = call.into_framed();
    let claimant = Holder { host: duty.peer.id.0, session: id.0 };
    let crossing = duty.crossing.0;
    let domain = peers.tenancy().of(&Guest::own(vm.name()));
    let claiming = domain.map(|domain| Claiming {
        rack: rack.clone(),
        domain,
        scope: Scope::Rack,
        crossing,
        claimant,
    });
    let pace = session.pace.clone();
    let asks = domain.is_some() && rack.present.ceiling() > 0;
    let route = Route { rack, pace, claiming, compress: Compress::Zstd, asks, similar: None, lane };
    let note = ReplicaNote {
        session: id,
        images,
        shared,
        devices,
        role: Role::Primary(Pauser::Checkpoints),
        stage: Stage::Complete,
        domain: noted,
        ..ReplicaNote::default()
    };
    session.set_note(Some(note)).await?;
    vms.note_complete(vm.name()).await?;
    session.note_protected().await;
    witness::begin(session, &duty.peer).await?;
    let pid = process.id().pid;
    let pidfd = process.pidfd()?;
    let settings = Settings { first_copy, ..Settings::default() };
    let primary = Primary::start(qmp.clone(), pid, pidfd, &socket, framed, route, settings).await?;
    let totals = primary.totals();
    info!(vm = vm.name(), totals.disk_data_bytes, totals.disk_bytes, "the first copy is sent");
    Ok(primary)
}

struct Stream<'a> {
    session: &'a Session,
    vm: &'a Vm,
    primary: Primary,
    images: Arc<[File]>,
    has_devices: bool,
    gate: &'a mut Option<OutputGate>,
    /// Hears of each checkpoint, once the backup may take over without the operator's word.
    start_guard: Option<UnixStream>,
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
        let mut epoch = Duration::ZERO;
        let mut is_awaited = false;
        loop {
            match effect {
                Effect::CatchUp | Effect::Checkpoint => {
                    epoch = std::mem::replace(&mut began, Instant::now()).elapsed();
                    pause = self.checkpoint(is_awaited).await?;
                    if *effect == Effect::CatchUp {
                        self.quicken(mode).await?;
                    }
                }
                Effect::HoldPackets => {
                    let pid = self.vm.process().context("its process is not known")?.id().pid;
                    self.guard_start();
                    let gate = OutputGate::close(qmp, pid).await?;
                    taps::keep(self.vm, self.gate.insert(gate), pid);
                    witness::note_mute(self.session).await;
                }
                Effect::RunEpoch => {
                    let length =
                        pacer.next(epoch, pause, mode, self.session.wanted().budget_percent);
                    is_awaited = self.run_epoch(began, length).await;
                }
                Effect::HandOver | Effect::StayPaused => return Ok(()),
            }
            self.session.publish(effect.advance(mode, self.session.wanted().task));
        }
    }

    fn guard_start(&mut self) {
        if self.start_guard.is_none() {
            match self.session.context.backends.of(self.vm.spec()).guard_start(self.vm) {
                Ok(guard) => self.start_guard = guard,
                Err(error) => Fallback::GuardMissing.report(self.vm.name(), format!("{error:#}")),
            }
        }
    }

    /// Both modes pause by one command, which no `virsh suspend` can fall into (decision 132).
    async fn quicken(&mut self, mode: ProtectionMode) -> Result<()> {
        let refusal = match mode {
            ProtectionMode::Full => self.primary.quicken().await?,
            ProtectionMode::Standby => self.primary.try_quick_pause().await?,
        };
        if let Some(refusal) = refusal {
            Fallback::SlowPauses.report(self.vm.name(), refusal.to_string());
        }
        Ok(())
    }

    /// True if packets wait for its end.
    async fn run_epoch(&mut self, began: Instant, length: RangeInclusive<Duration>) -> bool {
        let packets_wait = async {
            let Some(gate) = &self.gate else { return pending().await };
            gate.holds_packets().await;
            // A guest that streams has no lull.
            let _ = timeout(LULL_LIMIT, gate.lull()).await;
            // Even a timer that is due waits for the next millisecond.
            if began.elapsed() < *length.start() {
                sleep_until(began + *length.start()).await;
            }
        };
        tokio::select! {
            () = packets_wait => true,
            () = self.primary.wait(length.end().saturating_sub(began.elapsed())) => false,
            _ = self.session.wait_for_task(|task| task != Some(ReplicaTask::Replicate)) => false,
        }
    }

    /// Takes a checkpoint as soon as the VM runs, and returns the length of its pause.
    async fn checkpoint(&mut self, is_awaited: bool) -> Result<Duration> {
        loop {
            if self.primary.has_disk_writes() {
                self.flush().await;
            }
            let Some(pause) = self.watch_epoch(is_awaited).await? else {
                self.resumed().await?;
                continue;
            };
            if let Some(dropped @ 1..) = self.gate.as_mut().map(OutputGate::release).transpose()? {
                Fallback::PacketsDropped.report(self.vm.name(), format!("{dropped} had no room"));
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

    /// Completes an epoch, unless the backup makes no progress. A mute guest on block devices is
    /// paused once its checkpoint is overdue, or its backup is lost (decision 125).
    async fn watch_epoch(&mut self, is_awaited: bool) -> Result<Option<Duration>> {
        let is_mute = self.gate.is_some();
        let may_stall = is_mute && self.has_devices;
        let limit = if is_mute { HOLD_LIMIT } else { Duration::MAX };
        let (progress, session, vm) = (self.primary.progress(), self.session, self.vm);
        let mut epoch = pin!(async {
            progress.watch(limit, self.complete_epoch(is_awaited)).await.ok_or_else(too_slow)?
        });
        if !may_stall {
            return epoch.await;
        }
        // Progress does not count here: a socket's buffer takes a guest's writes for a long time.
        let (is_stalled, ended) = match timeout(OVERDUE_AFTER, &mut epoch).await {
            Ok(Err(error)) if is_backup_lost(&error) => (pause::stall(vm).await, Err(error)),
            Ok(ended) => return ended,
            Err(_) => tokio::join!(pause::stall(vm), epoch),
        };
        match (is_stalled, &ended) {
            (Ok(true), Ok(_)) => pause::resume(session, vm).await?,
            // The guest may be paused, and only the end of the replication would resume it.
            (Err(error), Ok(_)) => return Err(error),
            (Err(error), Err(_)) => session.step_failed(&error),
            (Ok(_), _) => {}
        }
        ended
    }

    /// None if others have paused the VM.
    async fn complete_epoch(&mut self, is_awaited: bool) -> Result<Option<Duration>> {
        for attempt in 0..ATTEMPTS {
            // A guest that has just sent a packet need not be asked.
            let runs = is_awaited && attempt == 0
                || self.vm.monitor().run_state().await? == RunState::Running;
            let cut = async { self.gate.iter().for_each(OutputGate::cut) };
            let outcome = match runs {
                true => self.primary.quick_epoch(cut).await?,
                false => self.primary.epoch(cut).await?,
            };
            let (Outcome::Checkpoint(epoch) | Outcome::Spoiled(epoch, _)) = outcome else {
                return Ok(None);
            };
            self.figures.paused_us += epoch.pause.as_micros() as u64;
            let Outcome::Spoiled(_, why) = outcome else { return Ok(Some(epoch.pause)) };
            Fallback::EpochRepeated.report(self.vm.name(), format!("{why:?}"));
        }
        bail!("its guest writes memory faster than checkpoints are sent")
    }

    async fn resumed(&self) -> Result<()> {
        pause::set_pausing(self.session, self.vm, false).await?;
        loop {
            let qmp = self.vm.monitor();
            let hands_over = self.session.wanted().task == Some(ReplicaTask::HandOver);
            match qmp.run_state().await? {
                RunState::Running => return pause::set_pausing(self.session, self.vm, true).await,
                // Its backup may take over from the last checkpoint.
                RunState::IoError => self.session.publish(Some(Report::disk_error())),
                _ => ensure!(!hands_over, "it is paused"),
            }
            sleep(PAUSED_POLL).await;
        }
    }

    fn count(&mut self) {
        let totals = self.primary.totals();
        let figures = &mut self.figures;
        let sent = totals.wire_bytes - figures.wire_bytes;
        let elapsed = std::mem::replace(&mut self.last, Instant::now()).elapsed();
        figures.checkpoints += 1;
        figures.send_bytes_per_second = (sent as f64 / elapsed.as_secs_f64()) as u64;
        (figures.logical_bytes, figures.wire_bytes) = (totals.logical_bytes(), totals.wire_bytes);
        metrics::checkpointed(1, sent);
        self.session.checkpointed(*figures, self.last.into_std());
        // A guard that takes no more has earlier checkpoints left to read, or is reported as ended.
        let _ = self.start_guard.as_mut().map(|guard| guard.write(&[0]));
    }

    async fn hand_over(mut self, marked: &[SharedFile]) -> Result<()> {
        self.guard_start();
        let progress = self.primary.progress();
        let last =
            progress.watch(HOLD_LIMIT, self.primary.last_epoch()).await.ok_or_else(too_slow)??;
        ensure!(matches!(last, Outcome::Checkpoint(_)), "its last checkpoint is not complete");
        if self.session.note()?.is_some_and(|note| !note.devices.is_empty()) {
            marks::keep_during(self.session, self.vm, marked, self.primary.end_mirrors()).await??;
            self.primary.give_up_disks().await?;
        }
        devices::flush(self.session).await?;
        // Before the coordinator learns of it: the next agent must not resume the VM.
        self.session.change_note(|note| note.role = Role::Primary(Pauser::HandOver)).await?;
        rackferry_hold::hold!(HandedOver);
        self.vm.set_replicated(false);
        Ok(())
    }
}

fn is_backup_lost(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<ReplicationError>(), Some(ReplicationError::Peer(_)))
}

fn too_slow() -> anyhow::Error {
    anyhow!("the backup has made no progress for {} s", HOLD_LIMIT.as_secs())
}
