//! The disks that a pair has left on this host, from which its VM can boot if no newer ones exist
//! (decision 77). Their note is `kept/NAME.json` in the state directory.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use rackferry_migrator::replication::redo;
use rustix::fs::{AtFlags, unlinkat};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::replicas::{IMAGE_LIMIT, ReplicaNote, read_note, read_notes};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::folder;
pub(super) use crate::host::storage::folder::metadata;
use crate::host::storage::lock::{Against, is_busy};
use crate::host::storage::shared::{OF_BACKUP, OF_PRIMARY};
use crate::host::storage::version::changed;
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir};
use crate::vm::{MigrationId, Supervisor, VmError, VmManager};

pub(super) const FOLDER: &str = "kept";
/// Of a copy that has lost an image. It must not replace one that is whole.
const OF_PART: &str = ".rackferry-partial";
/// A QEMU that loses its agent has closed its images within this.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);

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

    /// Whatever its size is.
    pub(crate) fn is_same_file(self, about: &Metadata) -> bool {
        Self { bytes: self.bytes, ..Self::of(about) } == self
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
                let _lock = folder::lock(folder, &aside, Against::Writers)?;
                folder::rename(folder, &aside, file)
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
                    let _lock = folder::lock(folder, file, Against::Writers)?;
                    folder::rename(folder, file, &with_suffix(file, &suffix))?;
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
        let is_used = self.spare_if_used(name, note).await?;
        let is_whole = !is_used && self.is_whole(name, note).await?;
        if !is_whole {
            self.remove_journal(name, note).await?;
        } else if let Err(error) = self.complete_checkpoint(name, note).await {
            // A restart from this copy tries again.
            Fallback::CheckpointNotCompleted.report(name, format!("{error:#}"));
        }
        self.leave_shared(name, note).await?;
        for (at, path) in note.images.iter().enumerate().filter(|_| !is_used) {
            let suffix = if is_whole { note.suffix() } else { OF_PART.to_owned() };
            self.keep_image(name, path, note.marks.get(at).copied(), suffix).await?;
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

    /// Spares all images of a copy if somebody else has taken one of them for a disk.
    async fn spare_if_used(&self, name: &str, note: &ReplicaNote) -> Result<bool, VmError> {
        let started = self.started;
        // The journal of an encrypted backup does not show when a checkpoint is being stored.
        let is_encrypted = note.domain.as_ref().is_some_and(|it| it.xml.contains("<encryption"));
        for (at, path) in note.images.iter().enumerate() {
            let (journal, mark) = (note.journal(), note.marks.get(at).copied());
            let look = move |parent: &File, file: &Path| {
                let lock = match folder::lock(parent, file, Against::Writers) {
                    Err(why) if is_busy(&why) => return Ok(Some(why.to_string())),
                    lock => lock?,
                };
                // The backup's own QEMU may have closed such an image at any later time.
                let lock = match lock {
                    Some(lock) if lock.is_written_on_close()? => None,
                    lock => lock,
                };
                let about = lock.map(|lock| lock.metadata()).transpose()?;
                let about = about.filter(|about| mark.is_some_and(|it| it.is_same_file(about)));
                let is_later = about
                    .zip(journal)
                    .map(|(it, journal)| is_after_journal(&it, &journal, started, is_encrypted));
                let why = "it was written after the backup's last checkpoint";
                Ok(is_later.transpose()?.unwrap_or(false).then(|| why.to_owned()))
            };
            if let Some(why) = self.in_folder(name, path, look).await? {
                for image in &note.images {
                    self.spare(name, image, format!("{}: {why}", path.display())).await;
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Renames one image, unless another file has taken its name. Earlier agents have no marks.
    async fn keep_image(
        &self,
        name: &str,
        path: &Path,
        mark: Option<ImageMark>,
        suffix: String,
    ) -> Result<(), VmError> {
        let older_note = self.kept_path(name)?;
        let rename = move |parent: &File, file: &Path| {
            let Some(lock) = folder::lock(parent, file, Against::Writers)? else { return Ok(None) };
            let about = lock.metadata()?;
            if mark.is_some_and(|mark| !mark.is_same_file(&about)) {
                return Ok(Some((
                    file.to_owned(),
                    "it has replaced the image of a pair".to_owned(),
                )));
            }
            let kept = with_suffix(file, &suffix);
            let kept_at = unless_missing(fs::metadata(older_note))?.as_ref().map(changed);
            let spared = make_way(parent, &kept, kept_at)?;
            folder::rename(parent, file, &kept).map(|()| spared)
        };
        if let Some((file, why)) = self.in_folder(name, path, rename).await? {
            self.spare(name, &path.with_file_name(file), why).await;
        }
        Ok(())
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

/// Whether a backup's image was written after the backup had ended, and before this agent `started`.
/// A backup touches its journal before and after the writes of each checkpoint. Blocks.
fn is_after_journal(
    image: &Metadata,
    journal: &Path,
    started: SystemTime,
    may_be_storing: bool,
) -> io::Result<bool> {
    let Some(journal) = unless_missing(File::open(journal))? else { return Ok(false) };
    let touched = changed(&journal.metadata()?);
    // A journal begins with a hash for as long as its checkpoint is being stored.
    let mut hash = [0; blake3::OUT_LEN];
    let is_storing = journal.read_at(&mut hash, 0)? < hash.len() || hash != [0; blake3::OUT_LEN];
    let ended = touched + if is_storing || may_be_storing { IMAGE_LIMIT } else { CLOSED_WITHIN };
    // The image's ctime says nothing, as libvirt changes its owner. But `cp -p` sets the other time
    // back to before the image was made.
    let modified = image.modified()?;
    let is_restored = image.created().is_ok_and(|created| modified < created);
    Ok(touched < started && (modified > ended || is_restored))
}

/// Frees the name of a kept image. The file there is deleted only if it has not changed since a copy
/// was last kept, `kept_at`. Otherwise it gets another name, which is given with the reason. Blocks.
fn make_way(
    parent: &File,
    kept: &Path,
    kept_at: Option<SystemTime>,
) -> io::Result<Option<(PathBuf, String)>> {
    let is_untouched = |about: &Metadata| kept_at.is_some_and(|at| changed(about) <= at);
    let why = match folder::delete(parent, kept, is_untouched) {
        Ok(_) if folder::is_free(parent, kept)? => return Ok(None),
        Ok(_) => "it is a link to nothing".to_owned(),
        Err(why) => why.to_string(),
    };
    let mut other = with_suffix(kept, "+");
    while !folder::is_free(parent, &other)? {
        other = with_suffix(&other, "+");
    }
    folder::rename(parent, kept, &other)?;
    Ok(Some((other, format!("a newer copy has taken its name, and {why}"))))
}

#[cfg(test)]
mod tests {
    use rackferry_migrator::replication::Image;

    use super::*;
    use crate::host::storage::folder::tests::DEEDS;
    use crate::host::storage::shared::SharedFile;
    use crate::host::storage::version::Version;
    use crate::vm::{ManagerConfig, NotedDomain};

    struct Host {
        folder: tempfile::TempDir,
        vms: VmManager,
    }

    impl Host {
        async fn new() -> Self {
            Self::open(tempfile::tempdir().unwrap()).await
        }

        async fn open(folder: tempfile::TempDir) -> Self {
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

        async fn spared(&self) -> usize {
            self.vms.supervisor.spared_images().await.len()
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
    async fn a_copy_replaces_an_older_one_only_if_nobody_has_used_that() {
        let host = Host::new().await;
        host.keep("db").await;
        host.keep("db").await;
        assert_eq!(host.spared().await, 0);
        for (deed, act) in DEEDS {
            let host = Host::new().await;
            host.keep("db").await;
            let _user = act(&host.path(OF_BACKUP));
            let theirs = fs::read(host.path(OF_BACKUP)).unwrap();
            host.assert_comes_back("db", &host.keep("db").await).await;
            assert_eq!(fs::read(host.path(&format!("{OF_BACKUP}+"))).unwrap(), theirs, "{deed}");
            assert_eq!(host.spared().await, 1, "{deed}");
        }
    }

    #[tokio::test]
    async fn the_image_of_a_backup_that_others_have_used_keeps_its_name() {
        for (is_complete, (deed, act)) in
            [false, true].into_iter().flat_map(|it| DEEDS.map(|deed| (it, deed)))
        {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("disk");
            fs::write(&path, "ours").unwrap();
            let about = fs::metadata(&path).unwrap();
            let image = Image { disk: 0, path: path.clone(), format: "raw".into() };
            let note = ReplicaNote {
                is_backup: true,
                is_complete,
                images: vec![path.clone()],
                marks: vec![ImageMark::of(&about)],
                blanks: vec![Version::of(&about)],
                disks: vec![image],
                ..Default::default()
            };
            fs::write(note.journal().unwrap(), [0; 40]).unwrap();
            let host = Host::open(folder).await;
            host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
            if is_complete {
                tokio::time::sleep(CLOSED_WITHIN).await;
            }
            let _user = act(&path);
            host.vms.remove_replica("db", MigrationId(0)).await.unwrap();
            assert!(path.exists() && host.spared().await == 1, "{is_complete}: {deed}");
            assert!(host.vms.kept_copy("db", MigrationId(0)).is_err(), "{is_complete}: {deed}");
        }
    }

    #[tokio::test]
    async fn a_backup_is_kept_although_its_qemu_has_written_lazy_refcounts() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        let mut create = std::process::Command::new("qemu-img");
        create.args(["create", "-q", "-f", "qcow2", "-o", "lazy_refcounts=on"]).arg(&path);
        assert!(create.arg("1M").status().unwrap().success());
        let note = ReplicaNote {
            is_backup: true,
            is_complete: true,
            images: vec![path.clone()],
            marks: vec![ImageMark::of(&fs::metadata(&path).unwrap())],
            disks: vec![Image { disk: 0, path: path.clone(), format: "qcow2".into() }],
            ..Default::default()
        };
        fs::write(note.journal().unwrap(), [0; 40]).unwrap();
        let closed = SystemTime::now() + 10 * CLOSED_WITHIN;
        File::open(&path).unwrap().set_modified(closed).unwrap();
        let host = Host::open(folder).await;
        host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
        host.vms.remove_replica("db", MigrationId(0)).await.unwrap();
        assert_eq!((host.path(OF_BACKUP).exists(), host.spared().await), (true, 0));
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
        let image = |disk, path| Image { disk, path, format: "raw".into() };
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
