//! The steps of a pair that shares block devices (decision 98).
//!
//! **Invariant:** a backup writes to the devices only after ownership has passed from a primary
//! that is gone, and before its own guest runs.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rackferry_migrator::replication::{Replicas, Rollback};
use rackferry_model::protection::DeviceWriter;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::offer::READ_WITHIN;
use super::session::Session;
use crate::host::storage::{Storage, StorageError};
use crate::spec::{DiskFormat, VmSpec};
use crate::vm::{RollbackStage, SharedDevice, VmState};

/// The block devices among a VM's writable disks: all or none. With each disk comes whether the
/// guest sees its plain bytes, and has them for itself.
pub(crate) async fn among(
    storage: &Storage,
    disks: Vec<(PathBuf, bool)>,
) -> Result<Vec<SharedDevice>> {
    let mut devices = Vec::new();
    for (path, is_plain) in &disks {
        let shown = path.display().to_string();
        let place = storage.place(path).await.with_context(|| shown.clone())?;
        if !place.is_device {
            continue;
        }
        ensure!(
            *is_plain,
            "the block device {shown} must be a raw disk, and not encrypted, sliced or shareable"
        );
        ensure!(
            !place.name.is_empty() && !place.is_shared(),
            "the block device {shown} has no WWID or UUID; use a whole LUN or a logical volume"
        );
        devices.push(SharedDevice { path: path.clone(), volume: place.name });
    }
    ensure!(
        devices.is_empty() || devices.len() == disks.len(),
        "it writes to both block devices and files; move its disks to one kind of storage"
    );
    Ok(devices)
}

pub(super) async fn of_spec(storage: &Storage, spec: &VmSpec) -> Result<Vec<SharedDevice>> {
    let written = spec.disks().iter().filter(|disk| !disk.readonly);
    let written = written.map(|it| (it.path.clone(), it.format() == DiskFormat::Raw)).collect();
    among(storage, written).await
}

/// Gives a backup a copy of each device, by the number of its disk.
pub(crate) async fn prepare(
    session: &Session,
    disks: &mut Replicas,
    devices: Vec<(u16, SharedDevice)>,
) -> Result<()> {
    let vms = &session.context.vms;
    for (index, (disk, device)) in devices.into_iter().enumerate() {
        ensure!(
            session.wanted().device_writer.is_some(),
            "the coordinator is too old for block devices; update it"
        );
        let file = open(session, &device).await?;
        session.change_note(|note| note.devices.push(device.clone())).await?;
        disks.set_copy(disk, vms.create_device_copy(session.vm.as_str(), index, file).await?);
        session.set_has_devices();
    }
    Ok(())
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
    match session.wanted().device_writer {
        _ if devices.is_empty() => return Ok(()),
        Some(DeviceWriter::Paused) => return Ok(()),
        Some(DeviceWriter::Gone) => {}
        Some(DeviceWriter::Active) | None => {
            bail!("its primary may still write to the block devices; update all coordinators")
        }
    }
    for (index, device) in devices.iter().enumerate() {
        open(session, device).await?;
        let copy = session.context.vms.device_copy(session.vm.as_str(), index);
        let flushed = spawn_blocking(move || File::open(copy)?.sync_all()).await?;
        flushed.with_context(|| format!("cannot flush the copy of {}", device.path.display()))?;
    }
    session.change_note(|note| note.rollback = Some(RollbackStage::Due)).await
}

/// Takes the devices back to the checkpoint, if that is due. May be repeated. Not cancel safe.
pub(super) async fn roll_back(session: &Session) -> Result<()> {
    let name = session.vm.as_str();
    let mut plans = Vec::new();
    for (index, device) in noted(session)?.iter().enumerate() {
        if !is_due(session).await? {
            return Ok(());
        }
        let file = open(session, device).await?;
        let copy = session.context.vms.device_copy(name, index);
        let plan = spawn_blocking(move || Rollback::plan(File::open(copy)?, file)).await?;
        plans.push(plan.with_context(|| format!("cannot compare {}", device.path.display()))?);
    }
    if !is_due(session).await? {
        return Ok(());
    }
    session.change_note(|note| note.rollback = Some(RollbackStage::Writing)).await?;
    // An operator's start of the VM takes the note away, but is refused from now on.
    ensure!(session.note()?.is_some(), "the VM was started anew");
    let apply = move || Rollback::apply_all(&plans);
    let bytes = spawn_blocking(apply).await?.context("cannot roll its block devices back")?;
    info!(vm = name, bytes, "its block devices are rolled back");
    // Another rollback would undo the guest's writes.
    session.change_note(|note| note.rollback = None).await
}

/// Without the backup's memory, untouched devices are the better disks.
async fn is_due(session: &Session) -> Result<bool> {
    Ok(match session.note()?.and_then(|note| note.rollback) {
        None => false,
        Some(RollbackStage::Writing) => true,
        Some(RollbackStage::Due) => backup_lives(session).await,
    })
}

/// Precedes a backup's removal. The VM may have booted elsewhere while this host was off, unless its
/// devices are still sealed. A QEMU that lives proves that the host was not off.
pub(super) async fn finish_rollback(session: &Session) -> Result<()> {
    if !session.note()?.is_some_and(|note| note.session == session.id && note.is_torn()) {
        return Ok(());
    }
    let is_sealed = are_sealed(session).await.unwrap_or_else(|error| {
        session.step_failed(&error);
        false
    });
    if is_sealed || session.wanted().task.is_none() && backup_lives(session).await {
        return roll_back(session).await;
    }
    warn!(
        vm = %session.vm,
        "its block devices were rolled back in part; unless it has run since, write the copies in \
         STATE/devices/NAME.kept-N to them before it boots"
    );
    Ok(())
}

async fn are_sealed(session: &Session) -> Result<bool> {
    let mut seals = Vec::new();
    for (index, device) in noted(session)?.iter().enumerate() {
        let file = open(session, device).await?;
        let copy = session.context.vms.device_copy(session.vm.as_str(), index);
        seals
            .extend(spawn_blocking(move || Rollback::is_sealed(&File::open(copy)?, &file)).await??);
    }
    Ok(!seals.is_empty() && !seals.contains(&false))
}

async fn backup_lives(session: &Session) -> bool {
    let vm = session.context.vms.summary(session.vm.as_str()).await;
    vm.is_some_and(|vm| vm.standing.is_backup() && vm.run_state != VmState::Dead)
}

fn noted(session: &Session) -> Result<Vec<SharedDevice>> {
    Ok(session.note()?.map(|note| note.devices).unwrap_or_default())
}

async fn open(session: &Session, device: &SharedDevice) -> Result<File> {
    session.context.vms.open_device(device).await.with_context(|| device.path.display().to_string())
}
