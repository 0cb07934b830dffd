//! The record of the disks that one move of a shut-off domain has brought here. Only those count as
//! copied, and only those are deleted if the move is undone.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rackferry_proto::v1;
use rustix::fs::{AtFlags, Mode, OFlags, openat, unlinkat};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::info;
use uuid::Uuid;

use super::Version;
use crate::host::files::read_json;
use crate::libvirt::copied::users;
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::migration::preflight::disks::judge::{self, Verdict};
use crate::vm::copies::in_the_way;
use crate::vm::state_dir::{remove_if_there, sync_dir};
use crate::vm::{MigrationId, VmManager, write_durably};

/// In the state directory.
const FOLDER: &str = "arrived-disks";

#[derive(Clone, Debug)]
pub struct Arrived {
    state: PathBuf,
    name: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    pub vm: String,
    pub path: PathBuf,
    pub original: Version,
    pub copy: Version,
}

impl Arrived {
    pub fn new(state: &Path, uuid: [u8; 16], copy: MigrationId) -> Self {
        Self {
            state: state.to_owned(),
            name: format!("{}-{}.json", Uuid::from_bytes(uuid), copy.0),
        }
    }

    fn file(&self) -> PathBuf {
        self.state.join(FOLDER).join(&self.name)
    }

    fn entries(&self) -> Result<Vec<Entry>> {
        let file = self.file();
        Ok(read_json(&file).with_context(|| file.display().to_string())?.unwrap_or_default())
    }

    /// Notes a copy before it gets its name.
    pub(super) async fn add(&self, entry: Entry) -> Result<()> {
        let mut entries = self.entries()?;
        entries.retain(|known| known.path != entry.path);
        entries.push(entry);
        let Self { state, name } = self.clone();
        let save = move || {
            fs::create_dir_all(state.join(FOLDER))?;
            sync_dir(&state)?;
            Ok(write_durably(&state.join(FOLDER), &name, &serde_json::to_vec(&entries)?)?)
        };
        spawn_blocking(save).await?
    }

    /// Where the copy of a disk is to be made; none if it is there. Fails if another file is.
    pub async fn lacked(&self, vms: &VmManager, disk: &v1::DiskPlace) -> Result<Option<PathBuf>> {
        let path = match judge::locate(vms, disk).await {
            Ok(path) => path,
            Err(Verdict::Missing(found) | Verdict::Refused(found)) => bail!(found.cause),
            Err(_) => bail!("{} has no place here", disk.path),
        };
        let Some(here) = Version::at(vms.storage(), &path).await? else { return Ok(Some(path)) };
        let entry = self.entries()?.into_iter().find(|it| it.path == path && it.copy == here);
        let original = entry.with_context(|| in_the_way(&path))?.original;
        ensure!(original.to_string() == disk.version, "{} has changed since its copy", disk.path);
        // An agent may have been killed before the name was durable.
        let sync =
            |path: &Path| path.ancestors().take(2).try_for_each(|it| File::open(it)?.sync_all());
        vms.storage().ask_within(FILES_WITHIN, &path, sync).await?;
        Ok(None)
    }

    /// Whether one of the copies was changed or replaced.
    pub async fn is_written(&self, vms: &VmManager) -> Result<bool> {
        for Entry { path, copy, .. } in self.entries()? {
            if Version::at(vms.storage(), &path).await?.is_some_and(|now| now != copy) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Deletes the copies. Fails at one that was changed, or that a domain uses.
    pub async fn delete(&self, vms: &VmManager, libvirt: &Libvirt) -> Result<()> {
        for Entry { vm, path, copy, .. } in self.entries()? {
            if Version::at(vms.storage(), &path).await?.is_none() {
                continue;
            }
            let stays = || format!("the copy {} stays", path.display());
            let user = timeout(FILES_WITHIN, users::any(vms, Some(libvirt), &path)).await;
            if let Some(user) = user.with_context(stays)?.with_context(stays)? {
                bail!("{}: {user} uses it", stays());
            }
            let delete = move |folder: &File, name: &Path| delete_unchanged(folder, name, copy);
            vms.supervisor().in_folder(&vm, &path, delete).await.with_context(stays)?;
            info!(vm, path = %path.display(), "the copy of a disk is removed");
        }
        Ok(())
    }

    pub async fn forget(&self) -> Result<()> {
        let file = self.file();
        Ok(spawn_blocking(move || remove_if_there(&file)).await??)
    }
}

fn delete_unchanged(folder: &File, name: &Path, copy: Version) -> io::Result<()> {
    let found =
        openat(folder, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    if Version::of(&File::from(found).metadata()?) != copy {
        return Err(io::Error::other("it has changed"));
    }
    Ok(unlinkat(folder, name, AtFlags::empty())?)
}
