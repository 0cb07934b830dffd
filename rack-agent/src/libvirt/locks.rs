//! Finds the lock on each disk that a domain writes, for [`rackferry_agent_core::locks`], and holds a
//! restart back where no lock would (decision 222).

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use rackferry_agent_core::locks::{Lock, admit_second_writer};
use rackferry_libvirt::disks::{Drive, Remote, Source, drives, remotes};
use tokio::time::error::Elapsed;

use super::Libvirt;
use super::preflight::ceph;
use crate::host::storage::{StorageError, disk_identity};
use crate::metrics::Fallback;
use crate::recovery::{MayBeInUse, Recovery};
use crate::vm::VmManager;

/// Fails with [`MayBeInUse`] if a boot by this definition could be the second writer of a disk.
pub(super) async fn ensure_sole_writer(
    recovery: &Recovery,
    libvirt: &Libvirt,
    name: &str,
    xml: &str,
) -> Result<()> {
    // Ceph forgets a client that is only cut off, so its list proves nothing of such a host.
    if let Some(host) = &recovery.unheard
        && admit_second_writer(&of(&recovery.vms, name, xml).await?)
    {
        bail!(MayBeInUse(format!(
            "its disks have no lock, and virsh migrate may have moved it to {host}, which does not \
             answer; restart that agent; only if no domain of the dead host runs there, this lets \
             them all start: rackferry cordon {host} --vouch"
        )));
    }
    let is_its_own = |it: &Remote| it.protocol == "rbd" && it.is_written && !it.is_shareable;
    let images = Vec::from_iter(remotes(xml)?.into_iter().filter(is_its_own));
    let answers = join_all(images.iter().map(|image| ceph::clients(libvirt, image))).await;
    for (image, clients) in images.iter().zip(answers) {
        match clients {
            Ok(all) if all.len() <= recovery.stopped_copies => {}
            Ok(all) => bail!(MayBeInUse(format!(
                "its network disk {image} is open at {}; Ceph forgets a dead client after 30 s, and \
                 one that remains may be this VM, after a virsh migrate",
                Vec::from_iter(all.into_iter().take(3).map(|it| it.address)).join(", ")
            ))),
            Err(why) if why.is::<Elapsed>() => {
                return Err(StorageError::Hangs).context(format!("its network disk {image}"));
            }
            Err(why) => Fallback::DisksNotCompared.report(name, format!("{image}: {why:#}")),
        }
    }
    Ok(())
}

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

pub(super) async fn path_of(vms: &VmManager, drive: &Drive) -> Result<PathBuf> {
    match &drive.source {
        Source::Path(path) => Ok(path.clone()),
        Source::Volume(volume) => {
            Ok(vms.volume_path(volume, false).await.context("no pools")??)
        }
    }
}

async fn of_drive(vms: &VmManager, drive: &Drive) -> Result<Lock> {
    if drive.is_direct {
        return Ok(Lock::Missing);
    }
    let path = path_of(vms, drive).await?;
    if vms.is_own_disk(&path).await? {
        Ok(Lock::Unshared)
    } else if drive.shareable {
        Ok(Lock::Missing)
    } else {
        Ok(vms.storage().ask(&path, disk_identity::lock).await?)
    }
}
