//! The steps of a pair that shares block devices (decision 98). The rules of their rollback are in
//! [`rollback`].

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rackferry_agent_core::protection::rollback::{
    self, Facts, Files, RollbackStage, Seals, Unheard, Used, Verdict, Write,
};
use rackferry_migrator::replication::{Device, Image, Replicas, Rollback, Unfit, check_image_tool};
use rackferry_model::protection::ReplicaTask;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use super::offer::READ_WITHIN;
use super::session::{RETRY, Session};
use super::{other_writer, stale_device};
use crate::host::storage::StorageError;
use crate::host::storage::folder::Suffix;
use crate::spec::{DiskFormat, VmSpec};
use crate::vm::{ReplicaNote, SharedDevice, VmManager, VmState};

/// The block devices among a VM's writable disks. With each disk comes its format, unless it is
/// encrypted, sliced or shareable.
pub(crate) async fn among(
    vms: &VmManager,
    disks: Vec<(PathBuf, Option<DiskFormat>)>,
) -> Result<Vec<SharedDevice>> {
    let mut found = Vec::new();
    for (path, format) in &disks {
        let shown = path.display().to_string();
        let place = vms.storage().place(path).await.with_context(|| shown.clone())?;
        if !place.is_device {
            continue;
        }
        ensure!(
            format.is_some(),
            "the block device {shown} must be raw or qcow2, and not encrypted, sliced or shareable"
        );
        ensure!(
            !place.name.is_empty() && !place.is_shared(),
            Unfit::new(
                format!("the block device {shown} has no WWID or UUID"),
                "use a whole LUN or a logical volume"
            )
        );
        found.push((path, place.name, *format == Some(DiskFormat::Qcow2)));
    }
    let is_mixed = found.len() < disks.len();
    let mut devices = Vec::new();
    for (path, name, is_qcow2) in found {
        let device = SharedDevice::new(path, &name, is_qcow2, is_mixed);
        vms.examine_device(&device).await?;
        devices.push(device);
    }
    Ok(devices)
}

pub(super) async fn of_spec(vms: &VmManager, spec: &VmSpec) -> Result<Vec<SharedDevice>> {
    let written = spec.disks().iter().filter(|disk| !disk.readonly);
    let written = written.map(|it| (it.path.clone(), Some(it.format()))).collect();
    among(vms, written).await
}

/// Gives a backup a copy of each device, by the number of its disk. Returns those that must be as
/// durable as its local images, with their sizes.
pub(crate) async fn prepare(
    session: &Session,
    disks: &mut Replicas,
    devices: Vec<(u16, SharedDevice)>,
) -> Result<Vec<(Image, u64)>> {
    let local = session.note()?.and_then(|note| note.images.into_iter().next());
    let mut images = Vec::new();
    let vms = &session.context.vms;
    for (index, (disk, mut device)) in devices.into_iter().enumerate() {
        ensure!(
            session.wanted().device_writer.is_some(),
            "the coordinator is too old for block devices; update it"
        );
        let (_, bytes) = open(session, &device).await?;
        check_image_tool().await?;
        if let Some(local) = local.as_ref().filter(|_| device.is_mixed()) {
            let path = Suffix::Device.numbered(local, index);
            session.change_note(|note| note.images.push(path.clone())).await?;
            device.copy = Some(path.clone());
            images.push((Image { disk, path, format: "raw".to_owned() }, bytes));
        }
        session.change_note(|note| note.devices.push(device.clone())).await?;
        let copy = vms.create_device_copy(session.vm.as_str(), index, &device, bytes).await?;
        disks.set_copy(disk, copy);
        session.set_has_devices();
    }
    Ok(images)
}

/// Leaves no write of a primary in its host's page cache, from where it could reach a device later.
pub(super) async fn flush(session: &Session) -> Result<()> {
    let storage = session.context.vms.storage();
    for SharedDevice { path, .. } in noted(session)? {
        let flush = |path: &Path| File::open(path)?.sync_data();
        match storage.ask_within(READ_WITHIN, &path, flush).await {
            // The host has booted, and has not activated the volume.
            Err(StorageError::Failed(error)) if error.kind() == ErrorKind::NotFound => {}
            flushed => flushed.with_context(|| format!("cannot flush {}", path.display()))?,
        }
    }
    Ok(())
}

/// Comes before a backup loads, so that any later agent can roll back.
pub(super) async fn note_rollback(session: &Session) -> Result<()> {
    let devices = noted(session)?;
    if devices.is_empty() {
        return Ok(());
    }
    let Some(stage) = rollback::at_load(session.wanted().device_writer)? else { return Ok(()) };
    for (index, device) in devices.iter().enumerate() {
        open(session, device).await?;
        let copy = open_copy(session, index, device).await?;
        let flushed = spawn_blocking(move || copy.sync_all()).await?;
        flushed.with_context(|| format!("cannot flush the copy of {}", device.path.display()))?;
    }
    session.change_note(|note| note.rollback = Some(stage)).await
}

/// Takes the devices back to the checkpoint, if that is due. May be repeated. Not cancel safe.
/// `keeps` says whether what this undoes may have been confirmed, so that an image of each device is
/// kept. Fails with [`Used`] if the devices must stay as they are.
pub(super) async fn roll_back(session: &Session, keeps: impl Fn() -> bool) -> Result<()> {
    let name = session.vm.as_str();
    let ReplicaNote { devices, rollback: stage, .. } = session.note()?.unwrap_or_default();
    let has_begun = stage == Some(RollbackStage::Writing);
    let mut found = Vec::new();
    for (index, device) in devices.iter().enumerate() {
        if !is_due(session).await? {
            return Ok(());
        }
        let (copy, disk) = open_both(session, index, device).await?;
        let plan = spawn_blocking(move || Rollback::plan(copy, disk)).await?;
        found.push(plan.with_context(|| format!("cannot compare {}", device.path.display()))?);
    }
    if !has_begun && !found.is_empty() {
        let digests = found.iter().map(Rollback::digest).collect();
        other_writer::note(session, digests).await?;
    }
    // The plans also undo what another guest has written while the devices were read.
    let keeps = keeps();
    let mut plans = Vec::new();
    for (index, (device, plan)) in devices.iter().zip(found).enumerate() {
        // A rollback that has begun has kept them already.
        plans.push(match keeps && !has_begun && plan.bytes() > 0 {
            true => stale_device::keep(session, index, device, plan).await?,
            false => plan,
        });
    }
    if !is_due(session).await? {
        return Ok(());
    }
    let begin = |note: &mut ReplicaNote| {
        note.rollback = Some(RollbackStage::Writing);
        note.devices.iter_mut().for_each(|device| device.seen = None);
    };
    session.change_note(begin).await?;
    rackferry_hold::hold!(RollbackNoted);
    // An operator's start of the VM takes the note away, but is refused from now on.
    ensure!(session.note()?.is_some(), "the VM was started anew");
    let plans = match other_writer::ensure_none(session, devices, plans, has_begun).await {
        Ok(plans) => plans,
        Err(error) => {
            // This attempt has written nothing.
            session.change_note(|note| note.rollback = stage).await?;
            if error.is::<Unheard>() {
                await_hosts(session).await?;
            }
            return Err(error);
        }
    };
    let (vms, vm, runtime) = (session.context.vms.clone(), name.to_owned(), Handle::current());
    let swap = move || runtime.block_on(vms.swap_files(&vm)).map_err(io::Error::other);
    let bytes = spawn_blocking(move || apply(plans, swap))
        .await?
        .context("cannot roll its block devices back")?;
    info!(vm = name, bytes, "its block devices are rolled back");
    rackferry_hold::hold!(DevicesUnsealed);
    // Another rollback would undo the guest's writes.
    session.change_note(|note| note.rollback = None).await
}

/// Waits until no silent host may run the VM, or the rollback is no longer due.
async fn await_hosts(session: &Session) -> Result<()> {
    warn!(vm = %session.vm, "its rollback waits for a silent host: see rackferry doctor");
    while session.wanted().awaits_host && is_due(session).await? {
        sleep(RETRY).await;
    }
    // The end of its duty ends the wait too, but vouches for no host.
    if session.wanted().task != Some(ReplicaTask::Run) {
        bail!(Used::GivenUp);
    }
    Ok(())
}

/// Returns the bytes that differed, and are durable now. Blocks.
fn apply(mut plans: Vec<Rollback>, swap_files: impl Fn() -> io::Result<()>) -> io::Result<usize> {
    let bytes: usize = plans.iter().map(Rollback::bytes).sum();
    for write in rollback::writes(plans.len(), bytes > 0) {
        match write {
            Write::Seal(at) => plans[at].seal()?,
            Write::Restore(at) => plans[at].restore()?,
            Write::SwapFiles => swap_files()?,
            Write::Unseal(at) => plans[at].unseal()?,
        }
        let last = plans.len().saturating_sub(1);
        if write == Write::Seal(last) {
            rackferry_hold::hold!(blocking DevicesSealed);
        }
        if write == Write::Restore(last) {
            rackferry_hold::hold!(blocking DevicesWritten);
        }
    }
    plans.into_iter().try_for_each(Rollback::close).map(|()| bytes)
}

async fn is_due(session: &Session) -> Result<bool> {
    let note = session.note()?.unwrap_or_default();
    let facts = Facts {
        stage: note.rollback,
        files: files(session, &note).await?,
        backup_lives: backup_lives(session).await,
        is_destroyed: note.stage.is_destroyed(),
    };
    match rollback::verdict(facts) {
        Verdict::Lost(file) => bail!(
            "{} was deleted, so the backup cannot run; end it with rackferry-agent vm destroy \
             --force",
            note.shared[file].copy_path().display()
        ),
        verdict => Ok(verdict == Verdict::RollBack),
    }
}

async fn files(session: &Session, note: &ReplicaNote) -> Result<Files> {
    if !note.is_mixed() {
        return Ok(Files::None);
    }
    // Once the rollback has begun, the swap renames the copies, and checks them itself.
    if note.rollback == Some(RollbackStage::Due) {
        for (at, file) in note.shared.iter().enumerate() {
            if !session.context.vms.has_copy(file).await? {
                return Ok(Files::Lost(at));
            }
        }
    }
    Ok(Files::Copied)
}

/// Precedes a backup's removal.
pub(super) async fn finish_rollback(session: &Session) -> Result<()> {
    if !session.note()?.is_some_and(|note| note.session == session.id && note.is_torn()) {
        return Ok(());
    }
    let (seals, lives) = (seals(session).await, backup_lives(session).await);
    if seals.let_leaver_finish(lives, session.wanted().task.is_some()) {
        match roll_back(session, || false).await {
            Err(why) if why.is::<Used>() => info!(vm = %session.vm, "{why}"),
            ended => return ended,
        }
    }
    warn!(
        vm = %session.vm,
        "its block devices were rolled back in part; unless it has run since, write their copies \
         to them before it boots: see \"A block device looks empty\" in the manual's recover.md"
    );
    Ok(())
}

/// Precedes the rest of a rollback that this host's failure has interrupted.
pub(super) async fn ensure_still_torn(session: &Session) -> Result<()> {
    let seals = seals(session).await;
    ensure!(
        seals.let_owner_go_on(backup_lives(session).await),
        "its block devices are not sealed, so it may have run since their rollback began"
    );
    Ok(())
}

async fn seals(session: &Session) -> Seals {
    let sealed = read_seals(session).await.inspect_err(|error| session.step_failed(error));
    sealed.map_or(Seals::Unknown, |sealed| Seals::of(&sealed))
}

/// Whether each device is sealed. The list is empty if seals would prove nothing.
async fn read_seals(session: &Session) -> Result<Vec<bool>> {
    let mut seals = Vec::new();
    for (index, device) in noted(session)?.iter().enumerate() {
        if !device.is_idle_while_sealed() {
            return Ok(Vec::new());
        }
        let (copy, disk) = open_both(session, index, device).await?;
        seals.extend(spawn_blocking(move || Rollback::is_sealed(&copy, disk)).await??);
    }
    Ok(seals)
}

async fn backup_lives(session: &Session) -> bool {
    let vm = session.context.vms.summary(session.vm.as_str()).await;
    vm.is_some_and(|vm| vm.standing.is_backup() && vm.run_state != VmState::Dead)
}

fn noted(session: &Session) -> Result<Vec<SharedDevice>> {
    Ok(session.note()?.map(|note| note.devices).unwrap_or_default())
}

/// Opens a device, and gives the size of its disk too.
async fn open(session: &Session, device: &SharedDevice) -> Result<(File, u64)> {
    let vms = &session.context.vms;
    let file = vms.open_device(device).await.with_context(|| device.path.display().to_string())?;
    Ok((file, vms.examine_device(device).await?))
}

/// Opens a device's copy, and its disk.
async fn open_both(
    session: &Session,
    index: usize,
    device: &SharedDevice,
) -> Result<(File, Device)> {
    let (file, _) = open(session, device).await?;
    let copy = open_copy(session, index, device).await?;
    if !device.is_qcow2() {
        return Ok((copy, Device::Raw(file)));
    }
    let socket = session.context.vms.rollback_socket(session.id.0, index);
    let path = device.path.clone();
    let disk = spawn_blocking(move || Device::qcow2(&path, &socket)).await?;
    Ok((copy, disk.with_context(|| device.path.display().to_string())?))
}

async fn open_copy(session: &Session, index: usize, device: &SharedDevice) -> Result<File> {
    let (vms, name) = (&session.context.vms, session.vm.as_str());
    let path = vms.device_copy(name, index, device);
    match device.copy {
        Some(_) => Ok(vms.open_image(name, &path).await?),
        None => File::open(&path).with_context(|| path.display().to_string()),
    }
}
