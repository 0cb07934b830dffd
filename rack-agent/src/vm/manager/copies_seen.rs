//! The versions in which a backup was last seen to have its copies of shared files (decision 190).
//! Once its QEMU has ended, a copy of any other version stays: nothing shows who has written that.

use std::fs::{self, Metadata};
use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use rackferry_agent_core::protection::custody::{WITNESS_EVERY, is_unwitnessed};
use rackferry_text::causes;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::disks::IMAGE_LIMIT;
use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::lock::Lock;
use crate::host::storage::shared::SharedFile;
use crate::host::storage::version::Version;
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::at;
use crate::vm::{ReplicaNote, Supervisor, VmError};

/// One version in each line.
const SEEN: Note<String> = Note::text(&kinds::COPIES_SEEN);

pub(super) type Test = fn(&Seen, &Metadata) -> bool;

/// The last look at the copies of a backup.
pub(super) struct Seen {
    at: SystemTime,
    /// None until a backup receives, and if an older agent has begun it. `at` is then the time of
    /// its record.
    versions: Option<String>,
}

impl Seen {
    /// Whether nobody has written a copy since that look.
    pub(super) fn proves(&self, about: &Metadata) -> bool {
        match &self.versions {
            Some(all) => all.lines().any(|it| it == Version::of(about).to_string()),
            None => about.modified().is_ok_and(|at| at <= self.at),
        }
    }

    /// Whether a copy was written only while its backup received, or just afterwards. That counts
    /// only as long as the backup's QEMU has the copy.
    fn covers(&self, about: &Metadata) -> bool {
        // The storage has a clock of its own, which is not asked about a copy that was seen just now.
        let is_fresh = !is_unwitnessed(SystemTime::now(), self.at..=self.at);
        let made = about.created().unwrap_or(SystemTime::UNIX_EPOCH);
        self.proves(about)
            || is_fresh
            || about.modified().is_ok_and(|at| !is_unwitnessed(at, made..=self.at))
    }
}

impl Supervisor {
    /// Notes that a backup has its copies, for as long as this is polled. Cancel safe.
    pub(crate) async fn witness_copies(&self, name: &str) -> ! {
        if self.replica_note(name).is_ok_and(|note| note.is_none_or(|it| it.shared.is_empty())) {
            pending::<!>().await;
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

    /// Notes the versions of copies that only their backup has written. A failure can only make them
    /// stay.
    async fn see_copies(&self, name: &str, note: &ReplicaNote) {
        if self.are_copies_covered(name, note).await
            && let Err(error) = self.note_copies_seen(name).await
        {
            Fallback::GuardMissing.report(name, causes(&error));
        }
    }

    /// Follows at once when a backup that stood by has failed. No look has seen its last writes.
    pub(crate) async fn see_copies_at_failure(&self, name: &str) {
        // The next step reports a note that cannot be read.
        let Ok(Some(note)) = self.replica_note(name) else { return };
        // The primary may wait to hear of the failure.
        if timeout(WITNESS_EVERY, self.see_copies(name, &note)).await.is_err() {
            info!(vm = name, "the last look at the copies takes too long, so they may stay");
        }
    }

    /// Runs the `end` of a backup's QEMU, which may write the copies as it closes them. A lock keeps
    /// other QEMUs from them meanwhile, and a later write is not taken for one of that QEMU.
    pub(super) async fn see_copies_across<T>(
        &self,
        name: &str,
        note: &ReplicaNote,
        end: impl Future<Output = T>,
    ) -> T {
        let report = |error: VmError| Fallback::GuardMissing.report(name, causes(&error));
        let lock = |files: &[SharedFile]| -> io::Result<Vec<Lock>> {
            files.iter().filter_map(|file| unless_missing(file.lock_copy()).transpose()).collect()
        };
        let locks = self.with_shared(name, note, IMAGE_LIMIT, lock).await.map_err(report);
        let Ok(locks) = locks else { return end.await };
        self.see_copies(name, note).await;
        let ended = end.await;
        self.see_copies(name, note).await;
        // Storage may hang in an unlock too.
        let unlock = move |_: &[SharedFile]| {
            drop(locks);
            Ok(())
        };
        self.with_shared(name, note, IMAGE_LIMIT, unlock).await.unwrap_or_else(report);
        ended
    }

    /// False if there are no copies, or in doubt: a failure must not keep a QEMU alive.
    async fn are_copies_covered(&self, name: &str, note: &ReplicaNote) -> bool {
        if !note.is_backup() || note.shared.is_empty() {
            return false;
        }
        let used = self.used_copies(name, note, Seen::covers).await;
        used.inspect_err(|error| Fallback::GuardMissing.report(name, causes(error)))
            .is_ok_and(|used| used.is_empty())
    }

    /// The copies of a backup that somebody else may have written.
    pub(super) async fn used_copies(
        &self,
        name: &str,
        note: &ReplicaNote,
        test: Test,
    ) -> Result<Vec<PathBuf>, VmError> {
        let seen = self.copies_seen(name).await?;
        let find = move |files: &[SharedFile]| -> io::Result<Vec<PathBuf>> {
            // Their folder may be gone.
            let used = |file: &SharedFile| unless_missing(file.used_copy(&|it| test(&seen, it)));
            files.iter().filter_map(|file| used(file).map(Option::flatten).transpose()).collect()
        };
        self.with_shared(name, note, IMAGE_LIMIT, find).await
    }

    pub(super) async fn copies_seen(&self, name: &str) -> Result<Seen, VmError> {
        let note = self.seen_note(name);
        let paths = [self.seen_note(name).path(), self.disks.replica_file(name).path()]
            .map(ToOwned::to_owned);
        let find = move || {
            let versions = note.read()?;
            for path in &paths {
                if let Some(about) = unless_missing(fs::metadata(path)).map_err(at(path))? {
                    return about.modified().map(|at| Seen { at, versions }).map_err(at(path));
                }
            }
            Ok(Seen { at: SystemTime::UNIX_EPOCH, versions })
        };
        blocking(find).await
    }

    async fn note_copies_seen(&self, name: &str) -> Result<(), VmError> {
        let Some(note) = self.replica_note(name)? else { return Ok(()) };
        let look = |files: &[SharedFile]| -> io::Result<String> {
            let mut versions = Vec::new();
            for file in files {
                let about = unless_missing(file.describe_copy())?.flatten();
                versions.extend(about.map(|it| Version::of(&it).to_string()));
            }
            Ok(versions.join("\n"))
        };
        let versions = self.with_shared(name, &note, IMAGE_LIMIT, look).await?;
        Ok(self.seen_note(name).save(&versions).await?)
    }

    pub(super) fn seen_note(&self, name: &str) -> NoteFile<String> {
        SEEN.of(&self.config.state_dir, name)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rackferry_agent_core::protection::note::Role;

    use super::*;
    use crate::host::storage::folder::tests::let_the_clock_tick;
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
            supervisor.note_copies_seen("db").await.unwrap();
            if is_used {
                let_the_clock_tick();
                fs::write(&copy, "just after the backup's end").unwrap();
            }
            vms.remove_replica("db", MigrationId(0)).await.unwrap();
            assert_eq!(copy.exists(), is_used);
            assert_eq!(supervisor.spared_images().await.len(), usize::from(is_used));
            assert!(!supervisor.seen_note("db").exists());
        }
    }

    #[tokio::test]
    async fn only_the_writes_of_the_qemu_that_ends_leave_a_copy_untouched() {
        for is_late in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let vms = open_in(temp.path()).await;
            let (supervisor, image) = (&vms.supervisor, temp.path().join("disk"));
            fs::write(&image, "").unwrap();
            let mut file = SharedFile::find(&image, 0).unwrap();
            file.inode = file.create_copy(|_, copy| copy.set_len(512)).unwrap();
            let copy = file.copy_path();
            let note = ReplicaNote { role: Role::Backup, shared: vec![file], ..Default::default() };
            vms.change_replica_note("db", |old| *old = Some(note.clone())).await.unwrap();
            let touch = |path: &std::path::Path, at: SystemTime| {
                fs::File::open(path).unwrap().set_modified(at).unwrap();
            };
            let end = async {
                let mut other = Command::new("qemu-io");
                let other = other.args(["-f", "raw", "-c", "write 0 512"]).arg(&copy);
                assert!(!other.output().unwrap().status.success());
                let_the_clock_tick();
                let now = SystemTime::now();
                touch(&copy, now);
                // A late write follows the last look after an agent was frozen.
                let seen = if is_late { now - IMAGE_LIMIT } else { now };
                touch(supervisor.seen_note("db").path(), seen);
            };
            supervisor.see_copies_across("db", &note, end).await;
            vms.remove_replica("db", MigrationId(0)).await.unwrap();
            assert_eq!(copy.exists(), is_late);
        }
    }
}
