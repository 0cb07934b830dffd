//! The disks of a pair that are files on shared storage (decision 97).
//!
//! **Invariant:** a backup's QEMU never has the primary's image, and runs only when its copies have
//! the images' names. Each copy and mount is noted before it is made.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_proto::v1;
use rackferry_text::causes;

use super::copies_seen::Seen;
use crate::disks::IMAGE_LIMIT;
use crate::disks::replica::ReplicaNote;
use crate::host::files::unless_missing;
use crate::host::storage::shared::cover::Qemu;
use crate::host::storage::shared::{self, SharedFile};
use crate::host::storage::{ImageLocked, StorageError, disk_identity, open_files, writer};
use crate::metrics::Fallback;
use crate::vm::{MigrationId, Supervisor, Vm, VmError, VmManager};

/// A replaced primary waits so long for its backup's swap, and as long again for its storage.
pub(super) const SWAPPED_WITHIN: Duration = Duration::from_secs(5);
/// Why the copy of an earlier backup stays.
const OF_OTHER_HOST: &str = "an earlier backup has made it, and only that host would delete it";

/// What a pair does with a writable disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskKind {
    /// Each host has its own file under the path.
    Local,
    /// The backup's copy lies beside the image.
    SharedFile,
    Device,
}

impl DiskKind {
    /// The kind of a disk in a primary's offer.
    pub(crate) fn of(disk: &v1::DiskPlace) -> Self {
        match disk.usage() {
            _ if disk.device => Self::Device,
            v1::DiskUsage::Written => Self::SharedFile,
            _ => Self::Local,
        }
    }

    pub(crate) fn paths(self, disks: &[v1::DiskPlace]) -> Vec<PathBuf> {
        disks.iter().filter(|it| Self::of(it) == self).map(|it| it.path.clone().into()).collect()
    }
}

impl VmManager {
    /// With the disk as a primary offers it. Cancel safe.
    pub(crate) async fn disk_kind(&self, path: &Path) -> Result<(DiskKind, v1::DiskPlace)> {
        let shown = || path.display().to_string();
        let place = self.storage().place(path).await.with_context(shown)?;
        if !place.is_device {
            self.on_storage(path, shared::ensure_room_for_suffix).await?;
        }
        let is_shared = place.is_shared() && !self.is_own_disk(path).await.with_context(shown)?;
        let mut place = place.of(&shown());
        if is_shared {
            place.set_usage(v1::DiskUsage::Written);
        }
        Ok((DiskKind::of(&place), place))
    }

    /// For a primary whose backup is prepared. Seeing the copies proves that both hosts have the
    /// same folders, whatever the file system. Cancel safe.
    pub(crate) async fn find_copies(
        &self,
        session: MigrationId,
        paths: &[PathBuf],
    ) -> Result<Vec<SharedFile>> {
        let mut files = Vec::new();
        for path in paths {
            let file = self.on_storage(path, move |it| SharedFile::find(it, session.0)).await?;
            let has_copy = self.has_copy(&file).await?;
            if !has_copy && self.disk_kind(path).await?.0 == DiskKind::Local {
                // The backup's host does not see this file, and has made its own.
                continue;
            }
            ensure!(
                has_copy,
                "the backup's host has made no copy beside {}; mount that storage there under the \
                 same path, and update its agent",
                path.display()
            );
            files.push(file);
        }
        Ok(files)
    }

    pub(crate) async fn has_copy(&self, file: &SharedFile) -> Result<bool> {
        let asked = file.clone();
        self.on_storage(&file.path, move |_| asked.has_copy()).await
    }

    /// Whether this host sees the very file that is local `there`: hosts may be containers of one
    /// machine.
    pub(crate) async fn sees_local(&self, there: &v1::DiskPlace) -> bool {
        let here = self.storage().place(there.path.as_ref()).await;
        here.is_ok_and(|here| !here.is_shared() && here.name == there.place)
    }

    /// Part of a rollback, if the VM has shared files too. May be repeated. Not cancel safe.
    pub(crate) async fn swap_files(&self, name: &str) -> Result<(), VmError> {
        let _taken = self.supervisor.table.take(name).await;
        match self.replica_note(name)?.filter(ReplicaNote::is_mixed) {
            Some(note) => self.supervisor.put_in_place(name, &note).await,
            None => Ok(()),
        }
    }

    /// For a backup that owns its VM, but must not replace the images. May be repeated.
    pub(crate) async fn give_up_copies(&self, name: &str) -> Result<(), VmError> {
        let _taken = self.supervisor.table.take(name).await;
        let Some(note) = self.replica_note(name)? else { return Ok(()) };
        self.supervisor.leave_shared(name, &note).await?;
        // The copies of torn devices get the name under which they stay.
        self.supervisor.remove_device_copies(name).await
    }

    /// Creates a backup's copy of the image that its primary has `there`. Not cancel safe.
    pub(crate) async fn create_shared_copy(
        &self,
        name: &str,
        (path, there): (&Path, &v1::DiskPlace),
        is_unmirrored: bool,
        format: impl FnOnce(&File, &File) -> io::Result<()> + Send + 'static,
    ) -> Result<SharedFile> {
        let note = self.replica_note(name)?.context("its backup is not noted")?;
        let other = || {
            let path = path.display();
            format!("{path} is not the VM's file on shared storage; mount that under the same path")
        };
        let session = note.session.0;
        let found = self.on_storage(path, move |it| SharedFile::find(it, session)).await;
        let mut file = found.with_context(other)?;
        let (kind, here) = self.disk_kind(path).await?;
        let is_shared = kind == DiskKind::SharedFile || self.sees_local(there).await;
        ensure!(is_shared && disk_identity::is_same(&here, there), other());
        (file.inode, file.is_unmirrored) = (0, is_unmirrored);
        self.note_shared(name, &file).await?;
        let new = file.clone();
        let created = self.on_storage(path, move |_| new.create_copy(format)).await;
        file.inode = created.context("the backup cannot create its copy beside the image")?;
        self.note_shared(name, &file).await?;
        if note.domain.is_some() {
            let daemon = self.supervisor.daemon().context("libvirt's process is not known")?;
            let new = file.clone();
            let covered = self.on_storage(path, move |_| new.cover_with_copy(daemon)).await;
            let cover = covered.context("the backup cannot mount its copy over the image")?;
            self.supervisor.keep_cover(&note, cover, Qemu::Comes)?;
        }
        Ok(file)
    }

    /// Decides whether a QEMU that starts on this host could write the copies of a domain's backup.
    pub(crate) async fn set_covers_writable(
        &self,
        name: &str,
        are_writable: bool,
    ) -> Result<(), VmError> {
        let note = self.replica_note(name)?.filter(|note| note.domain.is_some());
        let Some((note, daemon)) = note.zip(self.supervisor.daemon()) else { return Ok(()) };
        let change = move |files: &[SharedFile]| {
            files.iter().try_for_each(|file| file.set_cover_writable(daemon, are_writable))
        };
        self.supervisor.with_shared(name, &note, IMAGE_LIMIT, change).await
    }

    async fn note_shared(&self, name: &str, file: &SharedFile) -> Result<(), VmError> {
        let add = |note: &mut Option<ReplicaNote>| {
            if let Some(note) = note {
                note.shared.retain(|known| known.path != file.path);
                note.shared.push(file.clone());
            }
        };
        self.change_replica_note(name, add).await
    }

    /// A domain's QEMU opens its images anew by their paths, and somebody may have removed a mount.
    pub(crate) async fn ensure_copies_are_open(&self, vm: &Vm) -> Result<()> {
        for file in self.replica_note(vm.name())?.into_iter().flat_map(|note| note.shared) {
            let pid = vm.process().context("its process is not known")?.id().pid;
            let copy = file.copy_path();
            let key =
                self.storage().key(&copy).await.with_context(|| copy.display().to_string())?;
            let open = self.on_storage(&copy, move |_| open_files::of_process(pid)).await?;
            let is_open = open.iter().any(|it| Some(it.key) == key);
            ensure!(is_open, "the backup's QEMU does not have {} open", copy.display());
        }
        Ok(())
    }

    /// Precedes the release of a primary: restored coordinators do not know of its failover.
    pub(crate) async fn ensure_not_replaced(&self, name: &str) -> Result<()> {
        let note = self.replica_note(name)?.filter(|note| note.is_handed_over());
        for file in note.map(|note| note.shared).unwrap_or_default() {
            let path = file.real.clone();
            ensure!(
                self.on_storage(&path, move |_| file.is_in_place()).await?,
                "a failover has replaced {}, so this copy stays paused; end it with \
                 rackferry-agent vm destroy --force",
                path.display()
            );
        }
        Ok(())
    }

    /// Precedes a boot from disks whose identities were saved, perhaps before a failover.
    pub(crate) async fn claim_saved_disks(
        &self,
        name: &str,
        disks: Vec<(PathBuf, &mut v1::DiskPlace)>,
    ) -> Result<()> {
        let mut paths = Vec::new();
        for (path, saved) in disks {
            let earlier = saved.inode;
            let now = self.on_storage(&path, move |it| shared::successor(it, earlier)).await?;
            saved.inode = now.unwrap_or(earlier);
            let here = self.storage().place(&path).await;
            // Else the boot is refused.
            if here.is_ok_and(|here| disk_identity::is_same(&here.of(""), saved)) {
                paths.push(path);
            }
        }
        self.claim_unlocked(name, paths).await
    }

    pub(super) async fn claim_unlocked(&self, name: &str, paths: Vec<PathBuf>) -> Result<()> {
        self.supervisor.claim_images(name, paths.clone()).await?;
        for path in paths {
            let is_used = self.storage().ask(&path, writer::has_writer).await;
            let path = path.display();
            ensure!(!is_used.context(path.to_string())?, ImageLocked(path.to_string()));
        }
        Ok(())
    }

    pub(crate) async fn on_storage<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let done = self.storage().ask_within(IMAGE_LIMIT, path, work).await;
        done.with_context(|| path.display().to_string())
    }
}

impl Supervisor {
    /// Precedes a boot: no backup replaces those of these images that are shared any more.
    pub(super) async fn claim_images(&self, name: &str, all: Vec<PathBuf>) -> Result<(), VmError> {
        let Some(first) = all.first().cloned() else { return Ok(()) };
        let revoke = move |_: &Path| {
            all.iter().try_for_each(|path| shared::ensure_named(path))?;
            // The boot says what is wrong with the others.
            let is_shared = |path: &PathBuf| {
                disk_identity::place(path).is_ok_and(|it| it.is_shared() && !it.is_device)
            };
            shared::revoke_copies(&Vec::from_iter(all.into_iter().filter(is_shared)))
        };
        let revoked = self.storage.ask_within(2 * SWAPPED_WITHIN, &first, revoke).await;
        for copy in revoked.map_err(failed(name, &first))? {
            self.disks.spare(name, &copy, OF_OTHER_HOST).await;
        }
        Ok(())
    }

    /// Makes the disks of a backup that owns its VM those that the VM would boot from. May be
    /// repeated.
    pub(super) async fn put_in_place(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        self.uncover(name, note).await?;
        match self.with_shared(name, note, IMAGE_LIMIT, shared::put_in_place).await {
            Err(error) if note.stage.is_destroyed() => {
                Fallback::SharedCopyStays.report(name, causes(&error));
                Ok(())
            }
            placed => placed,
        }
    }

    /// Follows the end of a QEMU that the log has decided against. May be repeated.
    pub(super) async fn leave_shared(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        self.uncover(name, note).await?;
        if note.is_backup() {
            // The images are newer, but fit no kept copy of local disks.
            let are_wanted = note.stage.is_complete() && !note.images.is_empty()
                || note.is_mixed() && note.is_torn();
            let seen = self.copies_seen(name).await?;
            let give_up = move |files: &[SharedFile]| {
                let stays = shared::give_up(files, are_wanted, &|about| seen.proves(about));
                // Their folder may be gone.
                Ok(unless_missing(stays)? == Some(true))
            };
            if self.with_shared(name, note, IMAGE_LIMIT, give_up).await? {
                let why = "somebody has used it, its image is gone, or its failover is incomplete";
                Fallback::SharedCopyStays.report(name, why);
                for copy in self.used_copies(name, note, Seen::proves).await? {
                    let why = "it was written after its backup was last seen to have it";
                    self.disks.spare(name, &copy, why).await;
                }
            }
        } else if note.domain.is_some() {
            let restore = |files: &[SharedFile]| {
                files.iter().try_fold(false, |was, file| Ok(file.restore_owner()? || was))
            };
            match self.with_shared(name, note, IMAGE_LIMIT, restore).await {
                Ok(false) => {}
                Ok(true) => Fallback::FileOwner.report(name, "libvirt had given an image to root"),
                Err(error) => Fallback::FileOwner.report(name, causes(&error)),
            }
        }
        Ok(())
    }

    /// Has `doctor` name the copies of earlier backups, whose hosts may never return.
    pub(super) async fn spare_older_copies(&self, name: &str, note: &ReplicaNote) {
        let find = |files: &[SharedFile]| -> io::Result<Vec<_>> {
            files.iter().map(SharedFile::older_copies).collect()
        };
        let found = self.with_shared(name, note, IMAGE_LIMIT, find).await;
        let found = found.map_err(|error| Fallback::SharedCopyStays.report(name, causes(&error)));
        for copy in found.unwrap_or_default().concat() {
            self.disks.spare(name, &copy, OF_OTHER_HOST).await;
        }
    }

    async fn uncover(&self, name: &str, note: &ReplicaNote) -> Result<(), VmError> {
        if note.domain.is_none() {
            return Ok(());
        }
        let daemon = self.daemon();
        let uncover =
            move |files: &[SharedFile]| files.iter().try_for_each(|it| it.uncover(daemon));
        self.with_shared(name, note, IMAGE_LIMIT, uncover).await
    }

    pub(crate) fn daemon(&self) -> Option<u32> {
        self.toolstack.as_ref()?.daemon()
    }

    pub(super) async fn with_shared<T: Default + Send + 'static>(
        &self,
        name: &str,
        note: &ReplicaNote,
        limit: Duration,
        work: impl FnOnce(&[SharedFile]) -> io::Result<T> + Send + 'static,
    ) -> Result<T, VmError> {
        let Some(first) = note.shared.first() else { return Ok(T::default()) };
        let files = note.shared.clone();
        let done = self.storage.ask_within(limit, &first.path, move |_| work(&files)).await;
        done.map_err(failed(name, &first.path))
    }
}

pub(super) fn failed(name: &str, path: &Path) -> impl FnOnce(StorageError) -> VmError {
    move |source| VmError::Open { name: name.to_owned(), path: path.to_owned(), source }
}
