//! The disks of a domain that arrives: its volumes, and files for those that are copied.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{Drive, Source, Startup, drives};
use tokio::task::spawn_blocking;

use super::Launcher;
use crate::disks::not_own;
use crate::libvirt::CopiedDisk;
use crate::libvirt::images::{self, New};
use crate::vm::Toolstack;

impl Launcher<'_> {
    /// Makes the disks of an offered domain ready for libvirt to open. The policy judges those that
    /// its spec does not name. Gives the files that were made.
    pub(super) async fn make_disks(
        &self,
        name: &str,
        xml: &str,
        copied: Vec<CopiedDisk>,
        is_backup: bool,
    ) -> Result<Vec<PathBuf>> {
        let drives = drives(xml)?;
        let client = self.libvirt.connect().await?;
        let mut folders = self.libvirt.local_disks().to_vec();
        let mut files = Vec::new();
        let (shared, copied): (Vec<_>, Vec<_>) =
            copied.into_iter().partition(|disk| disk.shared_copy.is_some());
        for disk in copied {
            // A migration has made sure of its volume, and a backup takes none.
            if disk.is_device {
                ensure!(!is_backup, not_own(&disk.path));
                continue;
            }
            let drive = drives.iter().find(|drive| drive.name == disk.name);
            let drive = drive.with_context(|| format!("the domain has no disk {}", disk.name))?;
            let file = self.new_file(&client, drive, disk).await?;
            let storage = &self.supervisor.storage;
            let shown = || file.path.display().to_string();
            if !self.libvirt.is_own(storage, &file.path).await.with_context(shown)? {
                // A backup's copy may be wherever the policy allows, on a local file system.
                ensure!(is_backup, not_own(&file.path));
                let mut folder = self.allowed(file.path.clone()).await?;
                folder.pop();
                let place = storage.place(&folder).await.with_context(shown)?;
                ensure!(!place.is_shared(), not_own(&file.path));
                folders.push(folder);
            }
            files.push(file);
        }
        let state = Arc::clone(&self.supervisor.state);
        let name = name.to_owned();
        let made = files.iter().map(|file| file.path.clone());
        let made = made.chain(shared.into_iter().map(|disk| disk.path)).collect();
        let xml = xml.to_owned();
        spawn_blocking(move || images::make(&state, &name, &files, &folders, &xml)).await??;
        // This also has pools notice the new files.
        for drive in &drives {
            let bases = drive.bases.iter().flatten().filter_map(|base| base.source.as_ref());
            for source in bases.chain([&drive.source]) {
                if let Source::Volume(volume) = source {
                    match volume.path(&client).await {
                        // libvirt leaves the drive empty.
                        Err(_) if drive.startup != Startup::Mandatory => {}
                        path => drop(self.allowed(path?).await?),
                    }
                }
            }
        }
        Ok(made)
    }

    /// The XML goes before the source's list: libvirt opens what it names.
    async fn new_file(&self, client: &Client, drive: &Drive, disk: CopiedDisk) -> Result<New> {
        let path = match &drive.source {
            Source::Path(path) => path.clone(),
            Source::Volume(volume) => self.allowed(volume.new_path(client).await?).await?,
        };
        let mut base = disk.base;
        if let Some((base, _)) = &mut base {
            if let Some(source) = drive.base().and_then(|base| base.source.as_ref()) {
                *base = source.path(client).await?;
            }
            ensure!(base.is_absolute(), "the base of {} is no file", path.display());
            self.allowed(base.clone()).await?;
        }
        let format = drive.format.clone();
        let takes = drive.copy_takes(disk.bytes, disk.used);
        let CopiedDisk { bytes, luks, layout, access, .. } = disk;
        Ok(New { path, format, base, bytes, takes, luks, layout, access })
    }

    async fn allowed(&self, path: PathBuf) -> Result<PathBuf> {
        let breach =
            self.supervisor.config.policy.breach_of_disk(&path, &self.supervisor.storage).await;
        match breach.with_context(|| path.display().to_string())? {
            Some(breach) => bail!("{breach}: {}", breach.fix()),
            None => Ok(path),
        }
    }
}
