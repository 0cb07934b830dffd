//! The record of the disks that one move of a shut-off domain has brought here. Only those count as
//! copied, and only those are deleted if the move is undone.

use std::fs::{File, Metadata};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rackferry_proto::v1;
use serde::{Deserialize, Serialize};
use tracing::info;
use uuid::Uuid;

use super::Version;
use crate::disks::in_the_way;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::folder;
use crate::libvirt::copied::users;
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::migration::preflight::disks::judge::{self, Verdict};
use crate::vm::{MigrationId, VmManager};

const ARRIVED: Note<Vec<Entry>> = Note::json(&kinds::ARRIVED_DISKS);

#[derive(Clone, Debug)]
pub struct Arrived {
    state: PathBuf,
    name: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    pub vm: String,
    pub path: PathBuf,
    pub original: Version,
    pub copy: Version,
    /// The strict version of the copy, once that has its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named: Option<Version>,
    /// The disk that the file was to become, if it has the hidden name of an unfinished copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part_of: Option<PathBuf>,
}

impl Entry {
    fn is_untouched(&self, about: &Metadata) -> bool {
        self.named.unwrap_or(self.copy).matches(about)
    }
}

impl Arrived {
    pub fn new(state: &Path, uuid: [u8; 16], copy: MigrationId) -> Self {
        let name = format!("{}-{}", Uuid::from_bytes(uuid), copy.0);
        Self { state: state.to_owned(), name }
    }

    fn note(&self) -> NoteFile<Vec<Entry>> {
        ARRIVED.of(&self.state, &self.name)
    }

    fn entries(&self) -> Result<Vec<Entry>> {
        Ok(self.note().read()?.unwrap_or_default())
    }

    /// Notes a copy before it is written, and before it gets its name.
    pub(super) async fn add(&self, entry: Entry) -> Result<()> {
        let mut entries = self.entries()?;
        entries.retain(|known| known.path != entry.path);
        entries.push(entry);
        Ok(self.note().save(&entries).await?)
    }

    /// Where the copy of a disk is to be made; none if it is there. Fails if another file is.
    pub async fn lacked(&self, vms: &VmManager, disk: &v1::DiskPlace) -> Result<Option<PathBuf>> {
        let path = match judge::locate(vms, disk).await {
            Ok(path) => path,
            Err(Verdict::Missing(found) | Verdict::Refused(found)) => bail!(found.cause),
            Err(_) => bail!("{} has no place here", disk.path),
        };
        let Some(here) = vms.storage().find(&path).await? else { return Ok(Some(path)) };
        let entry =
            self.entries()?.into_iter().find(|it| it.path == path && it.is_untouched(&here));
        let original = entry.with_context(|| in_the_way(&path))?.original;
        ensure!(original.to_string() == disk.version, "{} has changed since its copy", disk.path);
        // An agent may have been killed before the name was durable.
        let sync =
            |path: &Path| path.ancestors().take(2).try_for_each(|it| File::open(it)?.sync_all());
        vms.storage().ask_within(FILES_WITHIN, &path, sync).await?;
        Ok(None)
    }

    /// Whether one of the whole copies was changed or replaced.
    pub async fn is_written(&self, vms: &VmManager) -> Result<bool> {
        for entry in self.entries()?.into_iter().filter(|it| it.part_of.is_none()) {
            if vms.storage().find(&entry.path).await?.is_some_and(|now| !entry.copy.matches(&now)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Deletes the copies. Fails at one that a domain has; spares one that others may have used.
    pub async fn delete(&self, vms: &VmManager, libvirt: &Libvirt) -> Result<()> {
        Self::delete_each(vms, libvirt, self.entries()?).await
    }

    /// Deletes the unfinished copies of a disk whose copy has become whole.
    pub(super) async fn delete_unfinished(
        &self,
        vms: &VmManager,
        libvirt: &Libvirt,
        disk: &Path,
    ) -> Result<()> {
        let mut entries = self.entries()?;
        entries.retain(|entry| entry.part_of.as_deref() == Some(disk));
        Self::delete_each(vms, libvirt, entries).await
    }

    async fn delete_each(vms: &VmManager, libvirt: &Libvirt, entries: Vec<Entry>) -> Result<()> {
        for entry in entries {
            let Entry { vm, path, .. } = entry.clone();
            if vms.storage().find(&path).await?.is_none() {
                continue;
            }
            let stays = || format!("the copy {} stays", path.display());
            users::ensure_unused(vms, Some(libvirt), &path, FILES_WITHIN)
                .await
                .with_context(stays)?;
            let delete = move |parent: &File, name: &Path| {
                Ok(folder::delete(parent, name, |about| entry.is_untouched(about)))
            };
            match vms.supervisor().disks.in_folder(&vm, &path, delete).await.with_context(stays)? {
                Ok(_) => info!(vm, path = %path.display(), "the copy of a disk is removed"),
                Err(why) => vms.supervisor().disks.spare(&vm, &path, why).await,
            }
        }
        Ok(())
    }

    pub async fn forget(&self) -> Result<()> {
        Ok(self.note().discard().await.map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use rackferry_tests::released::agents::{IMAGE_BLOCKS, reopened};

    use super::*;

    #[test]
    fn the_records_of_released_agents_open_whole() {
        for entries in reopened::<Vec<Entry>>("arrived-disks", ".json").unwrap() {
            let found = Vec::from_iter(entries.iter().map(|it| (it.vm.as_str(), it.copy.bytes)));
            assert_eq!(found, [("off", (IMAGE_BLOCKS as u64) << 12)]);
        }
    }
}
