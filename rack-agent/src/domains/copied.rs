//! Which disks of a domain are copied along with it.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Error, Result};
use futures::future::join_all;
use rackferry_libvirt::domain::{Description, Image};

use super::description;
use crate::agent::Agent;
use crate::storage::StorageError;
use crate::vm::{CopiedDisk, Vm};

/// `qemu-img` has looked at an image within this, or its storage counts as hung.
const LOOKED_AT_WITHIN: Duration = Duration::from_secs(10);

/// The disks of a domain that its host does not share: they have to go along.
///
/// # Errors
/// One of them cannot be copied, or libvirt does not answer.
pub async fn of(agent: &Agent, vm: &Vm) -> Result<Vec<CopiedDisk>> {
    let Some(libvirt) = agent.vms().libvirt().filter(|_| vm.spec().is_domain()) else {
        return Ok(Vec::new());
    };
    if !vm.spec().needs().disks.iter().any(|path| libvirt.is_local(path)) {
        return Ok(Vec::new());
    }
    let images = libvirt.copied(Description::read(&description(agent, vm).await?)?.disks);
    // All of them: what is not waited for is not known to hang.
    join_all(images.into_iter().map(|image| look(agent, image))).await.into_iter().collect()
}

async fn look(agent: &Agent, Image { name, path, format, .. }: Image) -> Result<CopiedDisk> {
    let look = move |path: &Path| CopiedDisk::look(&name, path, &format).map_err(io::Error::other);
    let looked = agent.storage().ask_within(LOOKED_AT_WITHIN, &path, look).await;
    looked.map_err(|error| match error {
        StorageError::Failed(error) => error.into(),
        silent => Error::new(silent).context(path.display().to_string()),
    })
}
