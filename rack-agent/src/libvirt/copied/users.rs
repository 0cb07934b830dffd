//! Other VMs of this host that have a disk which is to be copied.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Error, Result};
use futures::{StreamExt, stream};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{PoolError, drives};
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::wire::Domain;
use rackferry_libvirt::wire::call::{self, storage};
use rustix::io::Errno;

use super::{Located, Survey};
use crate::host::files::unless_missing;
use crate::host::storage::disk_identity::{Place, place};
use crate::host::storage::{Storage, StorageError, image};
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::vm::{Vm, VmManager};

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
    let images = images(&survey.client, Some(&survey.domain), vms).await?;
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

/// A domain or VM that has this image, or one whose header leads to it. Fails if one cannot be read.
pub async fn any(vms: &VmManager, libvirt: &Libvirt, image: &Path) -> Result<Option<String>> {
    let wanted = vms.storage().place(image).await?.file();
    for (path, user) in images(&libvirt.connect().await?, None, &vms.all()).await? {
        let parts = vms.storage().ask_within(FILES_WITHIN, &path, parts).await;
        let parts = parts.with_context(|| format!("{} of {user}", path.display()))?;
        if parts.iter().any(|part| part.file() == wanted) {
            return Ok(Some(user));
        }
    }
    Ok(None)
}

/// An image with its bases and their data files: definitions do not name those. Blocks.
fn parts(path: &Path) -> io::Result<Vec<Place>> {
    let is_no_image = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput)
            || Errno::from_io_error(error) == Some(Errno::NOMEDIUM)
    };
    let bases = match image::chain(path) {
        Err(error) if is_no_image(&error) => return Ok(Vec::new()),
        chain => chain?.images,
    };
    let mut parts = Vec::new();
    for path in bases.iter().map(PathBuf::as_path).chain([path]) {
        parts.push(place(path)?);
        if let Some(data) = image::data_file(path)? {
            parts.extend(unless_missing(place(&data))?);
        }
    }
    Ok(parts)
}

/// The images of these VMs and of all domains `except` one, with the name of one that has each.
async fn images(
    client: &Client,
    except: Option<&Domain>,
    vms: &[Arc<Vm>],
) -> Result<BTreeMap<PathBuf, String>> {
    let mut all = client.call(call::list_active()).await?;
    all.extend(client.call(call::list_inactive()).await?);
    let mut images = BTreeMap::new();
    for other in all.iter().filter(|other| except.is_none_or(|it| it.uuid != other.uuid)) {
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
    for other in vms.iter().filter(|other| !other.spec().is_domain()) {
        let files = other.spec().needs().files.into_iter();
        images.extend(files.map(|(path, _)| (path.to_owned(), other.name().to_owned())));
    }
    Ok(images)
}
