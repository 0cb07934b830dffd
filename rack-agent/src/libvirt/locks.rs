//! Finds the lock on each disk that a domain writes, for [`rackferry_agent_core::locks`].

use std::io::ErrorKind;

use anyhow::{Context, Result};
use rackferry_agent_core::locks::Lock;
use rackferry_libvirt::disks::{Drive, Source, drives, remotes};

use crate::host::storage::{StorageError, disk_identity};
use crate::metrics::Fallback;
use crate::vm::VmManager;

/// The locks of the domain `name`, by its definition. A disk that cannot be examined counts as
/// unlocked.
pub(super) async fn of(vms: &VmManager, name: &str, xml: &str) -> Result<Vec<Lock>> {
    let on_servers = remotes(xml)?.into_iter().filter(|it| it.is_written);
    let mut locks = Vec::from_iter(on_servers.map(|_| Lock::Missing));
    for drive in drives(xml)?.into_iter().filter(|it| !it.readonly && !it.is_transient) {
        locks.push(of_drive(vms, &drive).await.unwrap_or_else(|error| {
            // A disk has no name for a moment in a failover, and `doctor` names one that stays away.
            if !is_missing(&error) {
                let why = format!("the lock on {} is unknown: {error:#}", drive.name);
                Fallback::DomainDescription.report(name, why);
            }
            Lock::Missing
        }));
    }
    Ok(locks)
}

fn is_missing(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StorageError::Failed(it)) if it.kind() == ErrorKind::NotFound)
}

async fn of_drive(vms: &VmManager, drive: &Drive) -> Result<Lock> {
    let path = match &drive.source {
        _ if drive.is_direct => return Ok(Lock::Missing),
        Source::Path(path) => path.clone(),
        Source::Volume(volume) => vms.volume_path(volume, false).await.context("no pools")??,
    };
    if vms.is_own_disk(&path).await? {
        Ok(Lock::Unshared)
    } else if drive.shareable {
        Ok(Lock::Missing)
    } else {
        Ok(vms.storage().ask(&path, disk_identity::lock).await?)
    }
}
