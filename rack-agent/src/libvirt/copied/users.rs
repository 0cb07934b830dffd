//! Other VMs of this host that have a disk which is to be copied.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Error, Result};
use futures::{StreamExt, stream};
use rackferry_libvirt::disks::{PoolError, drives};
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::wire::call::{self, storage};

use super::{Located, Survey};
use crate::host::storage::{Storage, StorageError};
use crate::libvirt::Libvirt;
use crate::vm::Vm;

/// Images that are looked up at a time.
const AT_A_TIME: usize = 4;

/// Reports one of a domain's own disks that another domain or one of these VMs has too, under
/// whichever name. Domains that are shut off count.
pub async fn other(
    storage: &Storage,
    libvirt: &Libvirt,
    survey: &Survey,
    vms: &[Arc<Vm>],
) -> Result<Option<Obstacle>> {
    let mut own = Vec::new();
    for Located { path, .. } in survey.own() {
        let place = storage.place(path).await.with_context(|| path.display().to_string())?;
        own.push((place.file(), path));
    }
    if own.is_empty() {
        return Ok(None);
    }
    let mut images = of_domains(survey).await?;
    for other in vms.iter().filter(|other| !other.spec().is_domain()) {
        let files = other.spec().needs().files.into_iter();
        images.extend(files.map(|(path, _)| (path.to_owned(), other.name().to_owned())));
    }
    let look = |(path, user): (PathBuf, String)| async move {
        let place = storage.place(&path).await;
        (path, user, place)
    };
    let mut places = stream::iter(images).map(look).buffer_unordered(AT_A_TIME);
    let mut found = None;
    while let Some((path, user, place)) = places.next().await {
        match place {
            Ok(place) => {
                let same = own.iter().find(|(file, _)| *file == place.file());
                found = found.or(same.map(|(_, path)| ((*path).clone(), user)));
            }
            Err(error @ (StorageError::Hangs | StorageError::Full)) if libvirt.is_local(&path) => {
                return Err(Error::new(error).context(path.display().to_string()));
            }
            // It is missing, or on storage that hangs, whereas these disks have answered.
            Err(_) => {}
        }
    }
    Ok(found.map(|(path, user)| Obstacle {
        cause: format!(
            "{} is a disk of {user} as well: a copy would make two disks of it",
            path.display()
        ),
        remedy: "move it to storage that all hosts share, or detach it from one of both",
    }))
}

/// The images of all other domains, with the name of one that has each.
async fn of_domains(Survey { client, domain, .. }: &Survey) -> Result<BTreeMap<PathBuf, String>> {
    let mut all = client.call(call::list_active()).await?;
    all.extend(client.call(call::list_inactive()).await?);
    let mut images = BTreeMap::new();
    for other in all.iter().filter(|other| other.uuid != domain.uuid) {
        let mut sources = Vec::new();
        for described in [call::live_xml(other), storage::next_xml(other)] {
            let xml = match client.call(described).await {
                Err(error) if error.is_no_domain() => continue,
                xml => xml?,
            };
            for drive in drives(&xml).with_context(|| format!("the domain {}", other.name))? {
                sources.extend(drive.bases.into_iter().flatten().filter_map(|base| base.source));
                sources.push(drive.source);
            }
        }
        sources.dedup();
        for source in sources {
            match source.path(client).await {
                Ok(path) => drop(images.insert(path, other.name.clone())),
                Err(PoolError::Libvirt(_, error)) if error.code().is_none() => {
                    return Err(error.into());
                }
                // A volume that is no file of this host.
                Err(_) => {}
            }
        }
    }
    Ok(images)
}
