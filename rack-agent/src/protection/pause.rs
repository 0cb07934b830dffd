//! A primary's pauses that outlast a checkpoint, and their ends (decisions 125 and 132).

use anyhow::Result;
use rackferry_agent_core::protection::note::{Pauser, Role};
use rackferry_migrator::qmp::RunState;
use tracing::{info, warn};

use super::session::Session;
use super::witness;
use crate::vm::Vm;

/// Notes whether the agent pauses the VM for checkpoints, so that the next agent may resume it.
pub async fn set_pausing(session: &Session, vm: &Vm, is_pausing: bool) -> Result<()> {
    let pauser = if is_pausing { Pauser::Checkpoints } else { Pauser::Others };
    session.change_note(|note| note.role = Role::Primary(pauser)).await?;
    vm.set_replicated(is_pausing);
    Ok(())
}

/// Pauses a mute guest, whose writes to block devices would keep its backup from taking over. False
/// if the guest did not run.
pub async fn stall(vm: &Vm) -> Result<bool> {
    let qmp = vm.monitor();
    if qmp.run_state().await? != RunState::Running {
        return Ok(false);
    }
    qmp.stop().await?;
    info!(vm = vm.name(), "it is paused, because its backup has confirmed no checkpoint");
    Ok(true)
}

/// Ends a pause that the agent may have begun, unless an operator has suspended the guest.
pub async fn resume(session: &Session, vm: &Vm) -> Result<()> {
    let qmp = vm.monitor();
    if qmp.run_state().await? != RunState::Paused {
        return Ok(());
    }
    if is_suspended(session, vm).await? {
        warn!(vm = vm.name(), "an operator has suspended it, so only virsh resume lets it run");
        return Ok(());
    }
    Ok(qmp.cont().await?)
}

/// Resumes a VM whose replication has ended in a pause, and leaves all later pauses to others.
pub async fn end(session: &Session) -> Result<()> {
    let role = session.note()?.map(|note| note.role);
    if matches!(role, Some(Role::Primary(Pauser::Checkpoints | Pauser::HandOver))) {
        let vm = session.context.vms.get(session.vm.as_str())?;
        resume(session, &vm).await?;
        vm.set_replicated(false);
        // A full disk must not keep the VM mute.
        if let Err(error) = set_pausing(session, &vm, false).await {
            session.step_failed(&error);
        }
    }
    Ok(())
}

/// A libvirt that has restarted blames an operator for any pause that it has missed, so only the
/// daemon from the beginning of the pair is believed.
async fn is_suspended(session: &Session, vm: &Vm) -> Result<bool> {
    let says_so = session.context.backends.of(vm.spec()).is_suspended(vm).await?;
    let daemon = session.context.vms.supervisor().daemon();
    Ok(says_so && witness::of_pair(session).is_some_and(|record| record.daemon == daemon))
}
