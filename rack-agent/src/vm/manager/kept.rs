//! The disks that a pair has left on this host, from which its VM can boot if no newer ones exist
//! (decision 77). Their note is `kept/NAME.json` in the state directory.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use rackferry_migrator::replication::redo;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, openat, renameat, renameat_with, unlinkat};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::replicas::{IMAGE_LIMIT, ReplicaNote, read_note, read_notes};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::shared::{OF_BACKUP, OF_PRIMARY};
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir};
use crate::vm::{MigrationId, Supervisor, VmError, VmManager};

pub(super) const FOLDER: &str = "kept";
/// Of a copy that has lost an image. It must not replace one that is whole.
const OF_PART: &str = ".rackferry-partial";

/// Identifies an image under any name. File systems reuse inodes, and images do not shrink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageMark {
    inode: u64,
    created: Option<SystemTime>,
    bytes: u64,
}

impl ImageMark {
    pub(crate) fn of(about: &Metadata) -> Self {
        Self { inode: about.ino(), created: about.created().ok(), bytes: about.len() }
    }

    pub(crate) fn matches(self, about: &Metadata) -> bool {
        Self { bytes: about.len().min(self.bytes), ..Self::of(about) } == self
    }

    pub(super) fn is_at(self, folder: &File, file: &Path) -> io::Result<bool> {
        Ok(metadata(folder, file)?.is_some_and(|about| self.matches(&about)))
    }
}

impl VmManager {
    /// The copy that this pair, or a later one, has left.
    pub(crate) fn kept_copy(&self, name: &str, pair: MigrationId) -> Result<ReplicaNote> {
        let note = read_note(&self.supervisor.kept_path(name)?)?;
        // Earlier agents have not flushed their backups, and have noted no marks.
        let is_usable = |it: &ReplicaNote| it.session >= pair && it.marks.len() == it.images.len();
        note.filter(is_usable).context("its agent has no record of a usable copy")
    }

    /// Gives the images of a copy their names back. May be repeated. Not cancel safe.
    pub(crate) async fn bring_back(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        self.claim_for_kept(name, note).await?;
        for (path, &mark) in note.images.iter().zip(&note.marks) {
            let suffix = note.suffix();
            let rename = move |folder: &File, file: &Path| {
                let aside = with_suffix(file, &suffix);
                if mark.is_at(folder, file)? {
                    return Ok(());
                }
                if !mark.is_at(folder, &aside)? {
                    let why =
                        format!("its copy {} was deleted, replaced or truncated", aside.display());
                    return Err(io::Error::other(why));
                }
                Ok(renameat_with(folder, aside, folder, file, RenameFlags::NOREPLACE)?)
            };
            self.supervisor.in_folder(name, path, rename).await?;
        }
        self.supervisor.complete_checkpoint(name, &note.in_place()).await?;
        self.put_aside(name, &note.device_images()).await?;
        self.ensure_devices_fit(name, note).await
    }

    /// Undoes [`VmManager::bring_back`] for a VM that has not started. Not cancel safe.
    pub(crate) async fn put_aside(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        for (path, &mark) in note.images.iter().zip(&note.marks) {
            let suffix = note.suffix();
            let rename = move |folder: &File, file: &Path| {
                if mark.is_at(folder, file)? {
                    let aside = with_suffix(file, &suffix);
                    renameat_with(folder, file, folder, aside, RenameFlags::NOREPLACE)?;
                }
                Ok(())
            };
            self.supervisor.in_folder(name, path, rename).await?;
        }
        Ok(())
    }
}

impl Supervisor {
    fn kept_path(&self, name: &str) -> Result<PathBuf, VmError> {
        let note = self.replica_path(name);
        let file = note.as_deref().and_then(Path::file_name);
        let file = file.ok_or_else(|| VmError::Unknown { name: name.to_owned() })?;
        Ok(self.config.state_dir.join(FOLDER).join(file))
    }

    /// Renames the images of a copy whose QEMU is gone, and keeps its note. May be repeated.
    pub(super) async fn keep(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        let note = &self.with_free_suffix(name, note.clone()).await?;
        let is_whole = self.is_whole(name, note).await?;
        if !is_whole {
            self.remove_journal(name, note).await?;
        } else if let Err(error) = self.complete_checkpoint(name, note).await {
            // A restart from this copy tries again.
            Fallback::CheckpointNotCompleted.report(name, format!("{error:#}"));
        }
        self.leave_shared(name, note).await?;
        for path in &note.images {
            let suffix = if is_whole { note.suffix() } else { OF_PART.to_owned() };
            let rename = move |folder: &File, file: &Path| {
                let renamed = renameat(folder, file, folder, with_suffix(file, &suffix));
                unless_missing(renamed).map(drop)
            };
            self.in_folder(name, path, rename).await?;
        }
        if !is_whole {
            return self.remove_replica_note(name).await;
        }
        let from = self.replica_path(name).unwrap_or_default();
        let to = self.kept_path(name)?;
        let state = self.config.state_dir.clone();
        let keep = move || {
            let folder = state.join(FOLDER);
            fs::create_dir_all(&folder).map_err(at(&folder))?;
            sync_dir(&state)?;
            fs::rename(&from, &to).map_err(at(&to))?;
            [folder.as_path()].into_iter().chain(from.parent()).try_for_each(sync_dir)
        };
        if let Err(error) = blocking(keep).await {
            // A full disk must not keep the pair from ending.
            Fallback::CopyNotNoted.report(name, rackferry_text::causes(&error));
        }
        self.remove_replica_note(name).await
    }

    /// VMs of different hosts may have disks of the same path, and no copy may replace another VM's.
    async fn with_free_suffix(
        &self,
        name: &str,
        mut note: ReplicaNote,
    ) -> Result<ReplicaNote, VmError> {
        let folder = self.config.state_dir.join(FOLDER);
        let mut is_taken = false;
        for (other, kept) in read_notes(&folder)? {
            let has_path = kept.images.iter().any(|path| note.images.contains(path));
            is_taken |= other != name && has_path && kept.suffix() == note.suffix();
        }
        for path in &note.images {
            let suffix = note.suffix();
            let is_folder = move |folder: &File, file: &Path| {
                Ok(metadata(folder, &with_suffix(file, &suffix))?.is_some_and(|it| it.is_dir()))
            };
            is_taken |= self.in_folder(name, path, is_folder).await?;
        }
        if is_taken && note.kept_for.is_none() {
            note.kept_for = Some(name.to_owned());
            self.write_replica_note(name, note.clone()).await?;
        }
        Ok(note)
    }

    /// Whether each image is the file that was noted, under its name or renamed already.
    async fn is_whole(&self, name: &str, note: &ReplicaNote) -> Result<bool, VmError> {
        for (path, &mark) in note.images.iter().zip(&note.marks) {
            let suffix = note.suffix();
            let find = move |folder: &File, file: &Path| {
                Ok(mark.is_at(folder, file)? || mark.is_at(folder, &with_suffix(file, &suffix))?)
            };
            if !self.in_folder(name, path, find).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stores the rest of the checkpoint that a backup was storing when it ended.
    async fn complete_checkpoint(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let Some(journal) = note.journal() else { return Ok(()) };
        let socket = self.config.state_dir.join(format!("redo-{}.sock", note.session.0));
        let mut owners = BTreeMap::new();
        for file in &note.shared {
            owners.extend([(file.copy_path(), file.owner()), (file.real.clone(), file.owner())]);
        }
        let done =
            timeout(IMAGE_LIMIT, Box::pin(redo(&journal, &note.disks, &owners, &socket))).await;
        ensure!(done.is_ok(), "its last checkpoint is not stored within {IMAGE_LIMIT:?}");
        done?.context("cannot store the rest of its last checkpoint")?;
        Ok(self.remove_journal(name, note).await?)
    }

    pub(super) async fn remove_journal(
        &self,
        name: &str,
        note: &ReplicaNote,
    ) -> Result<(), VmError> {
        let Some((image, journal)) = note.disks.last().zip(note.journal()) else { return Ok(()) };
        let remove = move |folder: &File, _: &Path| {
            let removed =
                unlinkat(folder, journal.file_name().unwrap_or_default(), AtFlags::empty());
            unless_missing(removed).map(drop)
        };
        self.in_folder(name, &image.path, remove).await
    }
}

impl ReplicaNote {
    pub(super) fn suffix(&self) -> String {
        let role = if self.is_backup { OF_BACKUP } else { OF_PRIMARY };
        self.kept_for.as_ref().map_or_else(|| role.to_owned(), |vm| format!("{role}.{vm}"))
    }

    /// Once its shared copies have the names of their images.
    fn in_place(&self) -> Self {
        let mut note = self.clone();
        for disk in note.disks.iter_mut().filter(|_| self.journal().is_some()) {
            if let Some(file) = self.shared.iter().find(|file| file.copy_path() == disk.path) {
                disk.path.clone_from(&file.real);
            }
        }
        note
    }

    pub(super) fn kept_images(&self) -> impl Iterator<Item = PathBuf> {
        self.images.iter().map(|image| with_suffix(image, &self.suffix()))
    }

    /// Beside the last image. Its name has the session, so that no other copy gets its writes. None
    /// if all are shared: no VM boots from copies of those alone.
    pub(crate) fn journal(&self) -> Option<PathBuf> {
        let suffix = format!(".rackferry-journal-{}", self.session.0);
        let last = self.disks.last().filter(|it| !self.is_shared_copy(&it.path))?;
        Some(with_suffix(&last.path, &suffix))
    }

    pub(super) fn is_shared_copy(&self, path: &Path) -> bool {
        self.shared.iter().any(|file| file.copy_path() == path)
    }

    /// A primary's mirrored files.
    pub(crate) fn mirrored(self) -> Vec<PathBuf> {
        let shared = self.shared.into_iter().filter(|file| !file.is_unmirrored);
        self.images.into_iter().chain(shared.map(|file| file.path)).collect()
    }

    pub(crate) fn is_shared(&self, path: &Path) -> bool {
        self.shared.iter().any(|file| file.path == path)
    }
}

pub(super) fn metadata(folder: &File, file: &Path) -> io::Result<Option<Metadata>> {
    let opened = openat(folder, file, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    unless_missing(opened)?.map(|it| File::from(it).metadata()).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::storage::shared::SharedFile;
    use crate::vm::{ManagerConfig, NotedDomain};

    struct Host {
        folder: tempfile::TempDir,
        vms: VmManager,
    }

    impl Host {
        async fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let config = ManagerConfig {
                state_dir: folder.path().join("state"),
                memory_ceiling_bytes: 0,
                qemu: Default::default(),
                preallocate: None,
                policy: crate::policy::Policy {
                    paths: vec![folder.path().to_owned()],
                    ..Default::default()
                },
                qemu_uids: Default::default(),
                devices: Default::default(),
            };
            Self { vms: VmManager::open(config).await.unwrap().0, folder }
        }

        fn path(&self, suffix: &str) -> PathBuf {
            self.folder.path().join(format!("disk{suffix}"))
        }

        fn with_shared_file(&self) -> ReplicaNote {
            fs::write(self.path(""), "").unwrap();
            let shared = vec![SharedFile::find(&self.path(""), 0).unwrap()];
            ReplicaNote { shared, ..Default::default() }
        }

        /// A complete backup of a VM ends. Its disk has the VM's name.
        async fn keep(&self, vm: &str) -> ReplicaNote {
            fs::write(self.path(""), vm).unwrap();
            let note =
                ReplicaNote { is_backup: true, images: vec![self.path("")], ..Default::default() };
            self.vms.change_replica_note(vm, |old| *old = Some(note)).await.unwrap();
            self.vms.note_complete(vm).await.unwrap();
            self.vms.remove_replica(vm, MigrationId(0)).await.unwrap();
            assert!(!self.path("").is_symlink() && !self.path("").exists());
            self.vms.kept_copy(vm, MigrationId(0)).unwrap()
        }

        async fn assert_comes_back(&self, vm: &str, note: &ReplicaNote) {
            self.vms.bring_back(vm, note).await.unwrap();
            assert_eq!(fs::read_to_string(self.path("")).unwrap(), vm);
            self.vms.put_aside(vm, note).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_copy_replaces_neither_that_of_another_vm_nor_a_folder() {
        let host = Host::new().await;
        let db = host.keep("db").await;
        let web = host.keep("web").await;
        host.assert_comes_back("db", &db).await;
        host.assert_comes_back("web", &web).await;

        let host = Host::new().await;
        fs::create_dir(host.path(OF_BACKUP)).unwrap();
        host.assert_comes_back("db", &host.keep("db").await).await;
    }

    #[tokio::test]
    async fn a_disk_may_be_a_link_but_a_copy_must_be_whole() {
        let host = Host::new().await;
        std::os::unix::fs::symlink("disk-real", host.path("")).unwrap();
        let note = host.keep("db").await;
        host.assert_comes_back("db", &note).await;
        fs::write(host.path("-real"), "").unwrap();
        let why = format!("{:#}", host.vms.bring_back("db", &note).await.unwrap_err());
        assert!(why.contains("truncated"), "{why}");
    }

    #[tokio::test]
    async fn a_redo_follows_a_shared_copy_to_its_new_name() {
        let host = Host::new().await;
        let mut note = host.with_shared_file();
        let image = |disk, path| rackferry_migrator::replication::Image {
            disk,
            path,
            format: "raw".into(),
        };
        note.disks = vec![image(0, note.shared[0].copy_path()), image(1, host.path("-local"))];
        assert_eq!(note.in_place().disks[0].path, note.shared[0].real);
        assert_eq!(note.in_place().journal(), note.journal());
    }

    #[tokio::test]
    async fn no_old_definition_boots_shared_disks() {
        let host = Host::new().await;
        let mut note = host.with_shared_file();
        host.vms.bring_back("db", &note).await.unwrap();
        note.domain = Some(NotedDomain { xml: String::new(), autostart: false, transient: false });
        let why = host.vms.bring_back("db", &note).await.unwrap_err().to_string();
        assert!(why.contains("older than its shared disks"), "{why}");
    }

    #[tokio::test]
    async fn a_primary_is_not_released_onto_a_replaced_image() {
        let host = Host::new().await;
        let note = ReplicaNote { is_handed_over: true, ..host.with_shared_file() };
        host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
        host.vms.ensure_not_replaced("db").await.unwrap();
        fs::rename(host.path(""), host.path(OF_PRIMARY)).unwrap();
        fs::write(host.path(""), "").unwrap();
        host.vms.ensure_not_replaced("db").await.unwrap_err();
    }
}
