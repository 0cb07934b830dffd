//! Carries out the effects of a [`Backup`].

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, bail};
use rackferry_agent_core::protection::backup::{Backup, Effect, Event};
use rackferry_agent_core::protection::custody::may_undo_confirmed;
use rackferry_agent_core::protection::kept::is_lossless;
use rackferry_agent_core::protection::rollback::Used;
use rackferry_migrator::precedence::Need;
use rackferry_migrator::receiver::Receiver;
use rackferry_migrator::replication::{self, ReplicationError};
use rackferry_migrator::vm::ArrivingVm;
use rackferry_model::Generation;
use rackferry_model::protection::{
    Duty, ProtectionMode, ReplicaFigures, ReplicaRole, ReplicaState,
};
use rackferry_text::causes;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::session::{RETRY, Session};
use super::unmerged::{self, Stale};
use super::vigil::Vigil;
use super::{devices, local_disks, offer, revocation, taps};
use crate::host::files::unless_missing;
use crate::host::storage::shared::{OF_BACKUP, SharedFile};
use crate::metrics::Fallback;
use crate::migration::preflight::disks::compared;
use crate::peer::Purpose;
use crate::vm::{ReplicaNote, Vm, VmState};

const PRIMARY_FIRST: Duration = Duration::from_secs(1);
/// Long enough to read large block devices.
const CHECKED_WITHIN: Duration = Duration::from_secs(3600);

/// A backup that has stopped receiving, and can be loaded.
struct Received {
    vm: Arc<Vm>,
    arriving: Arc<dyn ArrivingVm>,
    backup: replication::Backup,
}

/// `duty` is `None` after the agent's restart.
pub async fn run(session: Arc<Session>, duty: Option<Duty>) {
    let mut backup = Backup::new(duty.as_ref().map(|duty| duty.task));
    let mut received = None;
    let mut vigil = None;
    let mode = duty.as_ref().map(|duty| duty.mode).unwrap_or_default();
    loop {
        let effect = backup.effect();
        // Any other effect closes the connections to the primary and the disks first.
        let to_load = received.take().filter(|_| effect == Effect::Load);
        let event = match effect {
            Effect::StandBy => {
                let duty = duty.as_ref().expect("only a new backup stands by");
                Box::pin(stand_by(&session, duty, &mut received, &mut vigil)).await
            }
            Effect::Examine => examine(&session).await,
            Effect::Load => Box::pin(load(&session, mode, to_load, vigil.as_ref())).await,
            Effect::Watch => watch(&session).await,
            Effect::AwaitDecision | Effect::AwaitWithdrawal => {
                Ok(interrupted(&session, effect).await)
            }
            Effect::Run(generation) => {
                Ok(Box::pin(take_over(&session, mode, generation, vigil.take())).await)
            }
            Effect::Remove => {
                vigil = None;
                session.context.backends.libvirt.before_backup_removal(&session).await;
                session.retry_until_done(|| Box::pin(devices::finish_rollback(&session))).await;
                let files = shared_files(&session);
                session.remove_copy().await;
                spare_displaced(&session, files).await;
                Ok(Event::Done)
            }
            Effect::Exit => {
                return session.context.peers.expected().remove(Purpose::Replica, session.id);
            }
        };
        let is_overwritten = event.as_ref().is_err_and(|error| {
            matches!(
                error.downcast_ref::<ReplicationError>(),
                Some(ReplicationError::Overwritten(_))
            )
        });
        let event = event.unwrap_or_else(|error| Event::Failed(format!("{error:#}")));
        session.publish(backup.handle(event));
        if is_overwritten {
            session.retry_until_done(|| Box::pin(local_disks::give_up_overwritten(&session))).await;
        }
    }
}

/// Cancel safe.
async fn interrupted(session: &Session, effect: Effect) -> Event {
    Event::Interrupted(session.wait_for_task(|task| effect.is_interrupted_by(task)).await)
}

async fn examine(session: &Session) -> Result<Event> {
    let vm = session.context.vms.summary(session.vm.as_str()).await;
    // The last agent may have resumed it already.
    let may_run = session.report().origin.is_some_and(|it| it.role == ReplicaRole::Successor);
    let is_loaded = vm.is_some_and(|vm| {
        vm.run_state == VmState::Loaded || may_run && vm.run_state != VmState::Dead
    });
    if !is_loaded {
        session.recall_checkpoint()?;
    }
    Ok(Event::Examined { is_loaded })
}

async fn watch(session: &Session) -> Result<Event> {
    let decided = interrupted(session, Effect::Watch);
    let Ok(vm) = session.context.vms.get(session.vm.as_str()) else { return Ok(decided.await) };
    tokio::select! {
        () = vm.died() => Err(anyhow!("the backup's QEMU died")),
        event = decided => Ok(event),
    }
}

/// After the agent's restart `vigil` is None, and `mode` is standby.
async fn take_over(
    session: &Session,
    mode: ProtectionMode,
    generation: Generation,
    mut vigil: Option<Vigil>,
) -> Event {
    let vms = &session.context.vms;
    let name = session.vm.as_str();
    // A full disk must not keep the VM down.
    if let Err(error) = session.change_note(|note| note.origin = session.report().origin).await {
        Fallback::GuardMissing.report(name, format!("{error:#}"));
    }
    rackferry_hold::hold!(TakeOverDue);
    let files = shared_files(session);
    if let Err(why) = check_again(session, &mut vigil).await {
        vigil = None;
        stand_back(session, why).await;
    }
    let kept = shared_files(session).into_iter().filter_map(|file| file.unmerged_path());
    unmerged::note(session, kept.map(Stale::Renamed).collect()).await;
    let keeps = || may_undo_confirmed(mode, Duration::from_millis(session.report().age_ms));
    while let Err(error) = Box::pin(devices::roll_back(session, keeps)).await {
        if error.is::<Used>() {
            vigil = None;
            stand_back(session, error).await;
            break;
        }
        session.step_failed(&error);
        sleep(RETRY).await;
    }
    if let Ok(vm) = vms.get(name)
        && vm.status().standing.is_backup()
        && !vm.is_dead()
        && let Err(error) = taps::empty(&vm).await
    {
        Fallback::TapsNotEmptied.report(name, format!("{error:#}"));
    }
    session.retry_until_done(|| async { Ok(vms.run_backup(name, generation.0).await?) }).await;
    rackferry_hold::hold!(TakenOver);
    drop(vigil);
    spare_displaced(session, files).await;
    Event::Done
}

/// Follows the end of a backup. Deletes the older images that its files have replaced, and has
/// `doctor` name those that stay.
async fn spare_displaced(session: &Session, files: Vec<SharedFile>) {
    let (vms, name) = (&session.context.vms, session.vm.as_str());
    for file in files {
        match vms
            .on_storage(&file.path.clone(), move |_| unless_missing(file.clear_displaced()))
            .await
        {
            Ok(displaced) => {
                for (path, why) in displaced.unwrap_or_default() {
                    let why = format!("a newer copy has taken its name, and {why}");
                    vms.supervisor().disks.spare(name, &path, why).await;
                }
            }
            Err(error) => Fallback::CopyNotNoted.report(name, format!("{error:#}")),
        }
    }
}

/// The steps that need the note report one that cannot be read.
fn shared_files(session: &Session) -> Vec<SharedFile> {
    session.note().ok().flatten().map(|note| note.shared).unwrap_or_default()
}

/// The order to run may come long after the load. An error unless the disks are still as the
/// primary has left them, or this backup has begun to use them.
async fn check_again(session: &Session, vigil: &mut Option<Vigil>) -> Result<()> {
    let vm = session.context.vms.summary(session.vm.as_str()).await;
    let has_run = vm.is_some_and(|vm| {
        !vm.standing.is_backup() || matches!(vm.run_state, VmState::Running | VmState::Paused)
    });
    // The next step reports a note that cannot be read, until it can.
    let Some(note) = session.note().ok().flatten().filter(|_| !has_run) else { return Ok(()) };
    if note.is_torn() {
        return devices::ensure_still_torn(session).await;
    }
    revocation::ensure_none(session)?;
    while vigil.is_none() {
        // After a boot of this host, its storage may not be there yet.
        match Vigil::start(session, ProtectionMode::default()).await {
            Ok(started) => *vigil = Some(started),
            Err(error) if session.note()?.is_none_or(|note| note.stage.is_destroyed()) => {
                return Err(error);
            }
            Err(error) => {
                session.step_failed(&error);
                sleep(RETRY).await;
            }
        }
    }
    let Some(vigil) = vigil else { return Ok(()) };
    let evidence = vigil.check(true).await?;
    // The note changes only if an image must be kept, and the load has not noted that.
    session.retry_until_done(|| session.change_note(|note| evidence.keep_doubtful(note))).await;
    Ok(())
}

/// Ends a backup that has got the order to run, because somebody else has used its disks.
async fn stand_back(session: &Session, why: Error) {
    Fallback::SharedCopyStays.report(session.vm.as_str(), refuse(session, why).await);
    session.retry_until_done(|| Box::pin(give_way(session))).await;
}

/// Has the copies of shared files kept, and says so.
async fn refuse(session: &Session, why: Error) -> String {
    let keep = |note: &mut ReplicaNote| note.shared.iter_mut().for_each(|it| it.is_refused = true);
    if let Err(error) = session.change_note(keep).await {
        session.step_failed(&error);
    }
    let has_copies = session.note().is_ok_and(|it| it.is_some_and(|it| !it.shared.is_empty()));
    let copies = if has_copies {
        format!(", and its copy is kept as PATH{OF_BACKUP}")
    } else {
        String::new()
    };
    format!("{why:#}; the backup does not take over{copies}")
}

/// Ends a backup that owns its VM, but is outdated. If all disks are shared, the VM stays here, dead,
/// and boots from them.
async fn give_way(session: &Session) -> Result<()> {
    let (vms, name) = (&session.context.vms, session.vm.as_str());
    if let Ok(vm) = vms.get(name) {
        vms.supervisor().kill_backup(&vm).await?;
    }
    let is_dead = vms.summary(name).await.is_some_and(|vm| vm.run_state == VmState::Dead);
    if !is_dead || session.note()?.is_some_and(|note| !note.images.is_empty()) {
        session.remove_copy().await;
        return Ok(());
    }
    vms.give_up_copies(name).await?;
    session.change_note(|note| (note.shared, note.rollback) = (Vec::new(), None)).await
}

/// Not cancel safe.
async fn stand_by(
    session: &Session,
    duty: &Duty,
    received: &mut Option<Received>,
    vigil: &mut Option<Vigil>,
) -> Result<Event> {
    let context = &session.context;
    let id = session.id;
    for purpose in [Purpose::Setup, Purpose::Replica] {
        let primary = Some(duty.peer.host.clone());
        context.peers.expected().insert(purpose, id, session.vm.as_str(), primary);
    }
    let framed = tokio::select! {
        Some(framed) = session.caller() => framed,
        event = interrupted(session, Effect::StandBy) => return Ok(event),
    };
    let mut call = context.peers.accept(framed).await?;
    let (vm, disks) = offer::take(session, duty, &mut call).await?;
    session.note_protected().await;
    if let Err(error) = context.vms.set_covers_writable(vm.name(), false).await {
        Fallback::GuardMissing.report(vm.name(), causes(&error));
    }
    let vigil = &*vigil.insert(Vigil::start(session, duty.mode).await?);
    let rack = session.rack()?;
    context.memories.watch_memory(&vm);
    let first_copy = tokio::select! {
        Some(first_copy) = offer::confirmed(&mut call) => first_copy,
        event = interrupted(session, Effect::StandBy) => return Ok(event),
    };
    session.change_note(|note| note.compared = vm.compared()).await?;
    context.vms.note_first_copy(vm.name(), duty.generation).await?;
    let placed = context.memories.placed(&rack, &vm, id.0).context("its memory is out of reach")?;
    let lane = context.peers.rdma().map(|rdma| rdma.take_lane((id, 0))).unwrap_or_default();
    // The guest's output waits for each checkpoint.
    let _need = Need::urgent();
    let mut receiver = Receiver::start(call.into_framed(), lane, rack, id.0, Some(placed));
    context.peers.tenancy().arrives(vm.name(), receiver.watch_dedup());
    let arriving = vm.arriving()?;
    let receive = async {
        let mut backup =
            replication::Backup::start(arriving.clone(), disks, receiver, first_copy).await?;
        follow(session, &vm, &mut backup, vigil).await?;
        vigil.stream_ended();
        *received = Some(Received { vm: vm.clone(), arriving: arriving.clone(), backup });
        Ok(interrupted(session, Effect::StandBy).await)
    };
    let event = tokio::select! {
        event = receive => event,
        () = session.revoked() => Err(revocation::error()),
        error = lost(session, &vm, &*arriving) => Err(error),
    };
    if event.is_err() {
        Box::pin(context.vms.supervisor().see_copies_at_failure(vm.name())).await;
    }
    event
}

async fn load(
    session: &Session,
    mode: ProtectionMode,
    received: Option<Received>,
    vigil: Option<&Vigil>,
) -> Result<Event> {
    let (Received { vm, arriving, backup }, vigil) =
        received.zip(vigil).context("it has no checkpoint")?;
    info!(vm = vm.name(), age_ms = session.report().age_ms, "loading the last checkpoint");
    let load = async {
        check(session, mode, vigil).await?;
        Box::pin(compared::ensure_fit_for_failover(session.context.vms.storage(), &vm)).await?;
        session.context.vms.set_covers_writable(vm.name(), true).await?;
        devices::note_rollback(session).await?;
        rackferry_hold::hold!(LoadDue);
        backup.load().await?;
        session.context.backends.of(vm.spec()).finish_load(&*arriving).await?;
        session.context.vms.ensure_copies_are_open(&vm).await?;
        rackferry_hold::hold!(BackupLoaded);
        Ok(Event::Done)
    };
    tokio::select! {
        event = load => event,
        error = lost(session, &vm, &*arriving) => Err(error),
    }
}

/// An error unless the shared disks are as the primary has left them.
async fn check(session: &Session, mode: ProtectionMode, vigil: &Vigil) -> Result<()> {
    revocation::ensure_none(session)?;
    let checked = timeout(CHECKED_WITHIN, vigil.check(false)).await;
    let evidence = match checked.context("its shared disks do not answer").flatten() {
        Ok(evidence) => evidence,
        Err(why) => bail!(refuse(session, why).await),
    };
    let is_lossless = is_lossless(mode, session.wanted().device_writer);
    let write = |note: &mut ReplicaNote| {
        note.shared.iter_mut().for_each(|file| file.is_ahead = !is_lossless && !file.is_unmirrored);
        evidence.write_to(note);
    };
    match session.change_note(write).await {
        // A full disk must not keep the VM down, unless confirmed writes would not be kept.
        Err(error) if is_lossless => {
            Fallback::GuardMissing.report(session.vm.as_str(), format!("{error:#}"));
            Ok(())
        }
        written => written,
    }
}

/// Waits until the backup's QEMU is out of reach. Cancel safe.
async fn lost(session: &Session, vm: &Vm, arriving: &dyn ArrivingVm) -> Error {
    tokio::select! {
        error = session.context.backends.of(vm.spec()).lost(arriving) => error,
        () = vm.died() => anyhow!("the backup's QEMU died {}", vm.dir().log_tail()),
    }
}

/// Receives checkpoints while that is its task and the primary sends them.
async fn follow(
    session: &Session,
    vm: &Vm,
    backup: &mut replication::Backup,
    vigil: &Vigil,
) -> Result<()> {
    let mut checkpoints = backup.checkpoints();
    let reporting = async {
        checkpoints.changed().await?;
        session.context.vms.note_complete(session.vm.as_str()).await?;
        loop {
            session.checkpointed(ReplicaFigures::default(), *checkpoints.borrow());
            vigil.checkpointed(*checkpoints.borrow());
            session.set_state(ReplicaState::Ready, "");
            checkpoints.changed().await?;
        }
    };
    let stop = async {
        interrupted(session, Effect::StandBy).await;
    };
    let followed = tokio::select! {
        followed = backup.follow(stop) => followed,
        failed = reporting => return failed,
        changed = Box::pin(compared::watch(session.context.vms.storage(), vm)) => return Err(changed),
        never = session.context.vms.supervisor().witness_copies(session.vm.as_str()) => match never {},
    };
    match followed {
        Err(error) if backup.has_checkpoint() && session.report().state == ReplicaState::Ready => {
            info!(vm = %session.vm, why = causes(&error), "the backup keeps its last checkpoint");
            Ok(())
        }
        Err(error) => {
            // If the primary has hung up, its reason is the better one.
            let _ = timeout(PRIMARY_FIRST, interrupted(session, Effect::StandBy)).await;
            Err(error.into())
        }
        Ok(()) => Ok(()),
    }
}
