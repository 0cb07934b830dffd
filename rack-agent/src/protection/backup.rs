//! The life of a backup. It runs only when its duty says so.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow};
use rackferry_migrator::receiver::Receiver;
use rackferry_migrator::replication::Backup;
use rackferry_model::protection::ReplicaTask::{Load, Run, StandBy};
use rackferry_model::protection::{Duty, ReplicaFigures, ReplicaState};
use rackferry_text::causes;
use tokio::time::timeout;
use tracing::info;

use super::session::Session;
use super::{offer, taps};
use crate::metrics;
use crate::vm::VmState;

const PRIMARY_FIRST: Duration = Duration::from_secs(1);

/// Without a duty, an earlier agent has begun it.
pub async fn run(session: Arc<Session>, duty: Option<Duty>) {
    let (vms, name) = (&session.mover.vms, session.vm.as_str());
    let loaded = match duty.filter(|duty| duty.task == StandBy) {
        Some(duty) => Box::pin(stand_by(&session, &duty)).await,
        None if vms.summary(name).await.is_some_and(|vm| vm.run_state == VmState::Loaded) => {
            Ok(true)
        }
        None => session.recall_checkpoint().and(Err(anyhow!("its agent was restarted"))),
    };
    match loaded {
        Ok(true) => session.set_state(ReplicaState::Loaded, ""),
        Ok(false) => {}
        Err(error) => session.set_state(ReplicaState::Failed, &format!("{error:#}")),
    }
    if let Ok(vm) = vms.get(name) {
        tokio::select! {
            () = vm.died() => session.set_state(ReplicaState::Failed, "the backup's QEMU died"),
            _ = session.leaves(&[StandBy, Load]) => {}
        }
    }
    let wanted = session.leaves(&[StandBy, Load]).await;
    if wanted.task != Some(Run) {
        return session.remove_copy().await;
    }
    if let Ok(vm) = vms.get(name)
        && vm.status().standing.is_backup()
        && !vm.is_dead()
        && let Err(error) = taps::empty(&vm).await
    {
        metrics::fallback("taps_not_emptied", name, format!("{error:#}"));
    }
    session.insist(|| async { Ok(vms.run_backup(name, wanted.generation.0).await?) }).await;
    session.set_state(ReplicaState::Done, "");
    session.leaves(&[Run]).await;
}

/// True once the VM is loaded; false if the pair ends before.
async fn stand_by(session: &Session, duty: &Duty) -> Result<bool> {
    let (mover, id) = (&session.mover, session.id);
    mover.calls.lanes.expect(id, session.vm.as_str(), Some(duty.peer.host.clone()));
    let mut framed = tokio::select! {
        Some(framed) = session.caller() => framed,
        wanted = session.leaves(&[StandBy]) => {
            return wanted.task.map_or(Ok(false), |_| Err(anyhow!("it has no checkpoint")));
        }
    };
    let ((vm, disks), rack) = (offer::take(session, duty, &mut framed).await?, session.rack()?);
    mover.memories.watch_memory(&vm);
    tokio::select! {
        true = offer::is_confirmed(&mut framed) => {}
        _ = session.leaves(&[StandBy]) => return Ok(false),
    }
    let placed = mover.memories.placed(&rack, &vm, id.0).context("its memory is out of reach")?;
    let lane = mover.peers.rdma().map(|rdma| rdma.take_lane((id, 0))).unwrap_or_default();
    let receiver = Receiver::start(framed, lane, rack, id.0, Some(placed));
    let arriving = vm.arriving()?;
    let kept = async {
        let mut backup = Backup::start(arriving.clone(), disks, receiver).await?;
        follow(session, &mut backup).await?;
        if session.leaves(&[StandBy]).await.task != Some(Load) {
            return Ok(false);
        }
        info!(vm = vm.name(), age_ms = session.report().age_ms, "loading the last checkpoint");
        backup.load().await?;
        if vm.domain().is_some() {
            arriving.finish().await.map_err(Error::msg)?;
        }
        Ok(true)
    };
    tokio::select! {
        kept = kept => kept,
        () = arriving.hangs(), if vm.domain().is_some() => Err(anyhow!("its libvirt is gone")),
        () = vm.died() => Err(anyhow!("the backup's QEMU died {}", vm.dir().log_tail())),
    }
}

/// Receives checkpoints while that is its task and the primary sends them.
async fn follow(session: &Session, backup: &mut Backup) -> Result<()> {
    let mut checkpoints = backup.checkpoints();
    let reporting = async {
        checkpoints.changed().await?;
        session.mover.vms.note_complete(session.vm.as_str()).await?;
        loop {
            session.checkpointed(ReplicaFigures::default(), *checkpoints.borrow());
            session.set_state(ReplicaState::Ready, "");
            checkpoints.changed().await?;
        }
    };
    let stop = async {
        session.leaves(&[StandBy]).await;
    };
    let followed = tokio::select! {
        followed = backup.follow(stop) => followed,
        failed = reporting => return failed,
    };
    match followed {
        Err(error) if backup.has_checkpoint() && session.report().state == ReplicaState::Ready => {
            info!(vm = %session.vm, why = causes(&error), "the backup keeps its last checkpoint");
            Ok(())
        }
        Err(error) => {
            // If the primary has hung up, its reason is the better one.
            let _ = timeout(PRIMARY_FIRST, session.leaves(&[StandBy])).await;
            Err(error.into())
        }
        Ok(()) => Ok(()),
    }
}
