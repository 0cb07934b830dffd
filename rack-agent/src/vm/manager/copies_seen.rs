//! When a backup last had its copies of shared files (decision 178). A later change of such a copy
//! is somebody else's, so its host does not delete it.

use std::convert::Infallible;
use std::fs::{self, File};
use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use rackferry_agent_core::protection::custody::WITNESS_EVERY;
use rackferry_text::causes;
use tokio::time::sleep;

use crate::disks::IMAGE_LIMIT;
use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::shared::SharedFile;
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::at;
use crate::vm::{ReplicaNote, Supervisor, VmError};

const SEEN: Note<()> = Note::mark(&kinds::COPIES_SEEN);

impl Supervisor {
    /// Notes that a backup has its copies, for as long as this is polled. Cancel safe.
    pub(crate) async fn witness_copies(&self, name: &str) -> Infallible {
        if self.replica_note(name).is_ok_and(|note| note.is_none_or(|it| it.shared.is_empty())) {
            return pending().await;
        }
        let mut has_failed = false;
        loop {
            let noted = self.note_copies_seen(name).await;
            let had_failed = std::mem::replace(&mut has_failed, noted.is_err());
            if let Some(error) = noted.err().filter(|_| !had_failed) {
                Fallback::GuardMissing.report(name, causes(&error));
            }
            sleep(WITNESS_EVERY).await;
        }
    }

    /// Precedes the end of a backup's QEMU, which may write to a qcow2 copy when it closes that. A
    /// failure can only make the copies stay, so it must not keep that QEMU alive.
    pub(super) async fn see_copies_last(&self, name: &str, note: &ReplicaNote) {
        let runs = self.table.get(name).is_some_and(|vm| !vm.is_dead());
        if !runs || !note.is_backup() || note.shared.is_empty() {
            return;
        }
        let see = async {
            match self.used_copies(name, note).await?.is_empty() {
                true => self.note_copies_seen(name).await,
                false => Ok(()),
            }
        };
        if let Err(error) = see.await {
            Fallback::GuardMissing.report(name, causes(&error));
        }
    }

    /// The copies of a backup that somebody else may have written.
    pub(super) async fn used_copies(
        &self,
        name: &str,
        note: &ReplicaNote,
    ) -> Result<Vec<PathBuf>, VmError> {
        let seen = self.copies_seen(name).await?;
        let find = move |files: &[SharedFile]| -> io::Result<Vec<PathBuf>> {
            files.iter().filter_map(|file| file.used_copy(seen).transpose()).collect()
        };
        self.with_shared(name, note, IMAGE_LIMIT, find).await
    }

    /// Until a backup receives, and if an older agent has begun it, the time of its record counts.
    pub(super) async fn copies_seen(&self, name: &str) -> Result<SystemTime, VmError> {
        let paths = [self.seen_note(name).path(), self.disks.replica_file(name).path()]
            .map(ToOwned::to_owned);
        let find = move || {
            for path in &paths {
                if let Some(about) = unless_missing(fs::metadata(path)).map_err(at(path))? {
                    return about.modified().map_err(at(path));
                }
            }
            Ok(SystemTime::UNIX_EPOCH)
        };
        blocking(find).await
    }

    async fn note_copies_seen(&self, name: &str) -> Result<(), VmError> {
        let (note, now) = (self.seen_note(name), SystemTime::now());
        let touch = move || {
            if !note.exists() {
                note.write(&())?;
            }
            let file = File::open(note.path()).map_err(at(note.path()))?;
            file.set_modified(now).and_then(|()| file.sync_all()).map_err(at(note.path()))
        };
        blocking(touch).await
    }

    pub(super) fn seen_note(&self, name: &str) -> NoteFile<()> {
        SEEN.of(&self.config.state_dir, name)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rackferry_agent_core::protection::note::Role;

    use super::*;
    use crate::vm::MigrationId;
    use crate::vm::manager::tests::open_in;

    #[tokio::test]
    async fn a_copy_that_was_written_after_its_backup_stays_and_is_named() {
        for is_used in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let vms = open_in(temp.path()).await;
            let (supervisor, image) = (&vms.supervisor, temp.path().join("disk"));
            fs::write(&image, "").unwrap();
            let mut file = SharedFile::find(&image, 0).unwrap();
            file.inode = file.create_copy(|_, _| Ok(())).unwrap();
            let copy = file.copy_path();
            let note = ReplicaNote { role: Role::Backup, shared: vec![file], ..Default::default() };
            vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
            // The backup has lived until a minute before the last write, or until after it.
            supervisor.note_copies_seen("db").await.unwrap();
            let (now, minute) = (SystemTime::now(), Duration::from_secs(60));
            let seen = if is_used { now - minute } else { now + minute };
            File::open(supervisor.seen_note("db").path()).unwrap().set_modified(seen).unwrap();
            vms.remove_replica("db", MigrationId(0)).await.unwrap();
            assert_eq!(copy.exists(), is_used);
            assert_eq!(supervisor.spared_images().await.len(), usize::from(is_used));
            assert!(!supervisor.seen_note("db").exists());
        }
    }
}
