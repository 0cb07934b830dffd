//! The life of a primary.
//!
//! **Invariant:** held packets leave, and a VM that was handed over runs again, only after its duty
//! is withdrawn: then the log says that its backup never runs.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use rackferry_migrator::qmp::{Qmp, RunState};
use rackferry_migrator::replication::{OutputGate, Primary};
use rackferry_model::protection::ReplicaTask::{HandOver, Remove, Replicate};
use rackferry_model::protection::{DISK_ERROR, Duty, ReplicaState};
use tokio::time::timeout;

use super::checkpoints;
use super::session::Session;
use crate::metrics;
use crate::vm::VmState;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Without a duty, an earlier agent has begun it.
pub async fn run(session: Arc<Session>, duty: Option<Duty>) {
    let mut gate = None;
    let replicating = async {
        let Err(error) = match &duty {
            Some(duty) => Box::pin(checkpoints::send(&session, duty, &mut gate)).await,
            None => Err(anyhow!("its agent was restarted")),
        };
        report_failure(&session, &format!("{error:#}")).await
    };
    let wanted = tokio::select! {
        biased;
        wanted = session.leaves(&[Replicate, HandOver]) => wanted,
        never = replicating => never,
    };
    if wanted.task == Some(Remove) {
        drop(gate);
        session.remove_copy().await;
        if wanted.session != session.id {
            // The session of that duty reports the removal.
            return;
        }
        // Else the last list would show a second copy.
        session.mover.inputs.reported().await;
        session.set_state(ReplicaState::Done, "");
        session.leaves(&[Remove]).await;
        return;
    }
    if let Some(gate) = &gate
        && !gate.open().await
    {
        metrics::fallback("packets_dropped", session.vm.as_str(), "QEMU did not take them");
    }
    session.insist(|| continue_alone(&session)).await;
}

/// Keeps reporting whether the VM has outlived its replication. That decides about a failover.
async fn report_failure(session: &Session, why: &str) -> ! {
    let (vms, name) = (&session.mover.vms, session.vm.as_str());
    let mut changes = vms.changes();
    loop {
        let vm = vms.summary(name).await.filter(|vm| !vm.powered_off);
        let has_quit = vms.get(name).is_ok_and(|vm| vm.has_quit());
        let run_state = run_state(session).await;
        let note = session.note();
        let is_destroyed = matches!(&note, Ok(Some(note)) if note.is_destroyed);
        match vm.map(|vm| vm.run_state).filter(|_| !has_quit && !is_destroyed) {
            None => session.set_state(ReplicaState::Failed, "the VM was shut down"),
            _ if matches!(note, Ok(None)) => session.set_state(ReplicaState::Failed, why),
            Some(VmState::Dead) => session.set_state(ReplicaState::Died, "its QEMU died"),
            Some(VmState::Unknown) => session.set_state(ReplicaState::Hung, why),
            // libvirt reports a domain as running for a moment after its QEMU has died.
            Some(_) if run_state.is_none() => session.set_state(ReplicaState::Hung, why),
            // The backup may have the only disk that works.
            Some(_) if run_state == Some(RunState::IoError) => {
                session.set_state(ReplicaState::Hung, DISK_ERROR)
            }
            Some(_) => {
                session.set_state(ReplicaState::Failed, why);
                if matches!(note, Ok(Some(note)) if !note.is_handed_over)
                    && let Err(error) = end_pause(session).await
                {
                    metrics::fallback("replica_step_repeated", name, format!("{error:#}"));
                }
            }
        }
        // Either way it is checked again.
        let _ = timeout(CHECK_EVERY, changes.changed()).await;
    }
}

/// None if its QEMU does not answer. A domain that is in no pair is not asked: that would taint it.
async fn run_state(session: &Session) -> Option<RunState> {
    if matches!(session.note(), Ok(None)) {
        return None;
    }
    monitor(session).ok()?.within(CHECK_EVERY).run_state().await.ok()
}

/// Resumes a VM whose last checkpoint was cut short.
async fn end_pause(session: &Session) -> Result<()> {
    if session.note()?.is_some_and(|note| note.is_pausing) {
        let qmp = monitor(session)?;
        if qmp.run_state().await? == RunState::Paused {
            qmp.cont().await?;
        }
        session.mover.vms.get(session.vm.as_str())?.set_replicated(false);
        // A full disk must not keep the VM mute.
        if let Err(error) = session.change_note(|note| note.is_pausing = false).await {
            metrics::fallback("replica_step_repeated", session.vm.as_str(), format!("{error:#}"));
        }
    }
    Ok(())
}

/// Leaves the VM as it was before it was protected.
async fn continue_alone(session: &Session) -> Result<()> {
    let vm = session.mover.vms.summary(session.vm.as_str()).await;
    let is_ours = session.note()?.is_some_and(|note| !note.is_destroyed);
    if is_ours && vm.is_some_and(|vm| vm.run_state != VmState::Dead) {
        end_pause(session).await?;
        OutputGate::remove(&monitor(session)?).await?;
        Primary::clean_up(&monitor(session)?).await?;
    }
    if let Some(definitions) = session.note()?.and(session.mover.vms.definitions()) {
        definitions.restore(session.vm.as_str()).await?;
    }
    session.set_note(None).await
}

fn monitor(session: &Session) -> Result<Qmp> {
    session.mover.vms.get(session.vm.as_str())?.monitor().context("it has no monitor")
}
