//! Carries out the effects of a [`Primary`].

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_agent_core::protection::primary::{
    Effect, Ending, Event, Findings, Monitor, Note, Primary,
};
use rackferry_migrator::qmp::{Qmp, RunState};
use rackferry_migrator::replication::{self, OutputGate};
use rackferry_model::protection::Duty;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::local_disks::{self, Abandoned};
use super::session::Session;
use super::witness::{self, Route};
use super::{checkpoints, devices, pause, revocation, taps};
use crate::metrics::Fallback;
use crate::vm::VmState;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// `duty` is `None` after the agent's restart.
pub async fn run(session: Arc<Session>, duty: Option<Duty>) {
    let mut primary = Primary::new(session.id, duty.is_some());
    let mut gate = None;
    let mut abandoned = Abandoned::new(&session);
    let mut revoking = None;
    let mut changes = session.context.vms.changes();
    while primary.effect() != Effect::Exit {
        let effect = primary.effect();
        let carry_out = async {
            match effect {
                Effect::Replicate => {
                    let duty = duty.as_ref().expect("only a new primary replicates");
                    let Err(error) = Box::pin(checkpoints::send(&session, duty, &mut gate)).await;
                    return Event::ReplicationFailed(format!("{error:#}"));
                }
                Effect::Examine => {
                    return Event::Examined(
                        examine(&session, &mut abandoned, duty.is_none()).await,
                    );
                }
                Effect::EndPause => {
                    if let Err(error) = pause::end(&session).await {
                        session.step_failed(&error);
                    }
                }
                Effect::Sleep => _ = timeout(CHECK_EVERY, changes.changed()).await,
                Effect::Release => {
                    revoking = None;
                    release(&session, gate.as_ref()).await;
                    witness::note_decided(&session).await;
                }
                Effect::Remove => {
                    gate = None;
                    remove(&session, &mut abandoned).await;
                }
                Effect::SendList => session.context.inputs.reported().await,
                Effect::AwaitWithdrawal | Effect::Exit => pending().await,
            }
            Event::Done
        };
        let interrupted = session.wait_for(|wanted| effect.is_interrupted_by(session.id, *wanted));
        let event = tokio::select! {
            biased;
            wanted = interrupted => Event::Interrupted(wanted),
            event = carry_out => event,
        };
        if matches!(event, Event::Examined(found) if found.outdate_backup()) && revoking.is_none() {
            let send = |backup| tokio::spawn(revocation::send(session.clone(), backup));
            revoking = route(&session, duty.as_ref()).map(send).map(AbortOnDropHandle::new);
        }
        session.publish(primary.handle(event));
    }
}

/// None unless the backup may have a checkpoint.
fn route(session: &Session, duty: Option<&Duty>) -> Option<Route> {
    match duty {
        Some(_) if session.report().figures.checkpoints == 0 => None,
        // An agent that has a duty is welcomed.
        Some(duty) => Route::to(session, &duty.peer).ok(),
        None => witness::of_pair(session)?.backup,
    }
}

async fn remove(session: &Session, abandoned: &mut Abandoned) {
    // The order may be the first thing that a returned host hears.
    let looked = if witness::lives(session) { Ok(()) } else { abandoned.look(session).await };
    let is_unknown = looked.inspect_err(|error| session.step_failed(error)).is_err();
    let were_used = abandoned.were_used() || is_unknown;
    session.retry_until_done(|| local_disks::keep_if_ahead(session, were_used)).await;
    // The next agent must not take the end of this QEMU for a reason to revoke the checkpoint.
    witness::note_decided(session).await;
    session.context.backends.libvirt.before_removal(session).await;
    session
        .context
        .backends
        .libvirt
        .end_start_guard(session, Box::pin(session.remove_copy()))
        .await;
    local_disks::note_unmoved(session).await;
    session.retry_until_done(taps::free).await;
}

/// `is_inherited`: an earlier agent has taken the checkpoints.
async fn examine(session: &Session, abandoned: &mut Abandoned, is_inherited: bool) -> Findings {
    let vms = &session.context.vms;
    let vm = vms.summary(session.vm.as_str()).await;
    let has_quit = vms.get(session.vm.as_str()).is_ok_and(|vm| vm.has_quit());
    let mut vm = vm.filter(|vm| !vm.powered_off && !has_quit).map(|vm| vm.run_state);
    if vm == Some(VmState::Dead)
        && let Err(error) = devices::flush(session).await
    {
        session.step_failed(&error);
        vm = Some(VmState::Unknown);
    }
    // A disk that fails must not hold up the failover.
    if vm == Some(VmState::Dead)
        && let Err(error) = abandoned.look(session).await
    {
        session.step_failed(&error);
    }
    // The backup may still take over, also after the change that has ended its checkpoints.
    if matches!(session.note(), Ok(Some(note)) if !note.stage.is_destroyed())
        && let Err(error) =
            session.context.backends.libvirt.bar_after_boot(vms, session.vm.as_str()).await
    {
        session.step_failed(&error);
    }
    match session.note() {
        Ok(None) => session.set_origin(None),
        // Its backup is about to roll those disks back, or to replace them.
        Ok(Some(note))
            if vm == Some(VmState::Dead)
                && (!note.shared.is_empty() || !note.devices.is_empty()) =>
        {
            if let Err(error) = vms.bar_start(session.vm.as_str()).await {
                Fallback::GuardMissing.report(session.vm.as_str(), format!("{error:#}"));
            }
        }
        _ => {}
    }
    Findings {
        vm,
        monitor: match run_state(session).await {
            None => Monitor::Silent,
            Some(RunState::IoError) => Monitor::DiskError,
            Some(_) => Monitor::Healthy,
        },
        note: match session.note() {
            Err(_) => Note::Unreadable,
            Ok(None) => Note::Absent,
            Ok(Some(note)) if note.stage.is_destroyed() => Note::Destroyed,
            Ok(Some(_)) if abandoned.were_used() => Note::Overwritten,
            Ok(Some(note)) if note.is_handed_over() => Note::HandedOver,
            Ok(Some(_))
                if vm == Some(VmState::Dead) && ending(session, is_inherited).is_outrun() =>
            {
                Note::Outrun
            }
            Ok(Some(note))
                if !note.devices.is_empty()
                    && witness::of_pair(session).is_some_and(|it| it.is_mute) =>
            {
                Note::MuteOnDevices
            }
            Ok(Some(_)) => Note::Paired,
        },
    }
}

fn ending(session: &Session, is_inherited: bool) -> Ending {
    let (was_mute, has_host_booted) =
        witness::of_pair(session).map_or((false, false), |it| (it.is_mute, it.predates_boot()));
    Ending { is_inherited, was_mute, has_host_booted }
}

/// None if its QEMU does not answer. A domain that is in no pair is not asked: that would taint it.
async fn run_state(session: &Session) -> Option<RunState> {
    if matches!(session.note(), Ok(None)) {
        return None;
    }
    monitor(session).ok()?.within(CHECK_EVERY).run_state().await.ok()
}

async fn release(session: &Session, gate: Option<&OutputGate>) {
    if let Some(gate) = gate
        && !gate.open().await
    {
        Fallback::PacketsDropped.report(session.vm.as_str(), "QEMU did not take them");
    }
    session.context.backends.libvirt.end_start_guard(session, Box::pin(async {})).await;
    session.retry_until_done(|| continue_alone(session)).await;
}

/// Leaves the VM as it was before it was protected.
async fn continue_alone(session: &Session) -> Result<()> {
    let vm = session.context.vms.summary(session.vm.as_str()).await;
    let is_ours = session.note()?.is_some_and(|note| !note.stage.is_destroyed());
    if is_ours && vm.is_some_and(|vm| vm.run_state != VmState::Dead) {
        session.context.vms.ensure_not_replaced(session.vm.as_str()).await?;
        pause::end(session).await?;
        let vm = session.context.vms.get(session.vm.as_str())?;
        let pid = vm.process().context("its process is not known")?.id().pid;
        OutputGate::remove(&vm.monitor(), pid).await?;
        // The removal of mirrors pauses the guest once more.
        if vm.monitor().run_state().await? == RunState::Running
            && let Err(error) = pause::set_pausing(session, &vm, true).await
        {
            session.step_failed(&error);
        }
        let cleaned = replication::Primary::clean_up(&monitor(session)?).await;
        // Also after a failure, or the next try would undo an operator's pause.
        pause::end(session).await?;
        cleaned?;
        if let Err(error) = restore_ksm(session).await {
            Fallback::KsmNotRestored.report(session.vm.as_str(), format!("{error:#}"));
        }
    } else {
        taps::free().await?;
    }
    if session.note()?.is_some() {
        session.context.vms.restore_autostart(session.vm.as_str()).await?;
    }
    session.set_note(None).await
}

async fn restore_ksm(session: &Session) -> Result<()> {
    let vm = session.context.vms.get(session.vm.as_str())?;
    let Some(process) = vm.process() else { return Ok(()) };
    Ok(replication::ksm::restore(&vm.monitor(), process.id().pid, &process.pidfd()?).await?)
}

fn monitor(session: &Session) -> Result<Qmp> {
    Ok(session.context.vms.get(session.vm.as_str())?.monitor())
}
