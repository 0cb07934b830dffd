//! The local volumes that a domain has left, and those whose migration was undone (decisions 191 and
//! 204). A volume keeps its name, so it gives up its head instead, without which nothing boots from it.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rackferry_agent_core::domain::leaving::Noted;
use tokio::task::spawn_blocking;

use crate::disks::left::Record;
use crate::host::note::{Note, kinds};
use crate::host::storage::version::ImageMark;
use crate::host::storage::volume;
use crate::libvirt::copied::users;
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{LocalRole, Supervisor, Vm, VmDir};

const ARRIVING: Note<Vec<Record>> = Note::json(&kinds::ARRIVING_VOLUMES);
const HEADS: &str = "volume-heads";
const BEGUN: &str = "a migration has begun to copy that disk into this volume";
const LEFT: &str = "its domain has left with a copy of this volume";
const UNDONE: &str = "a migration has copied that disk into this volume, and was undone";
const MAY_HAVE_RUN: &str = " (the domain may have run here after the copy)";

/// Notes a volume that is proved to be blank and this host's own, before its copy begins.
pub(in crate::libvirt) async fn note_arriving(
    supervisor: &Supervisor,
    vm: &Vm,
    path: &Path,
) -> Result<()> {
    let migration = vm.status().standing.mark.context("its migration has ended")?.migration;
    let about = supervisor.storage.find(path).await?.context("it is gone")?;
    let record = Record::new(vm.name(), migration, path.to_owned(), ImageMark::of(&about));
    let dir = vm.dir().clone();
    spawn_blocking(move || add_arriving(&dir, record)).await??;
    supervisor.disks.note_spared(vm.name(), path, BEGUN.to_owned()).await;
    Ok(())
}

/// The domain belongs here, so the volumes that have arrived are its disks. It may be shut off before
/// anybody has seen it run from them.
pub(in crate::libvirt) fn note_arrived(supervisor: &Supervisor, vm: &str) -> Result<()> {
    let all = ARRIVING.at(supervisor.state.vm(vm)).read()?.unwrap_or_default();
    all.iter().try_for_each(|record| supervisor.disks.forget_spared(&record.path, BEGUN))
}

/// Blocks.
fn add_arriving(dir: &VmDir, record: Record) -> Result<()> {
    /// All volumes of a domain are proved at once, and a note has one writer at a time.
    static TURN: Mutex<()> = Mutex::new(());
    let (_turn, file) = (TURN.lock(), ARRIVING.at(dir));
    let mut all = file.read()?.unwrap_or_default();
    all.retain(|it| it.path != record.path);
    all.push(record);
    Ok(file.write(&all)?)
}

/// The volumes that the present migration of a domain may have written on its target. Blocks.
fn arriving(dir: &VmDir, standing: &LocalRole) -> Result<Vec<Record>> {
    let mut all = ARRIVING.at(dir).read()?.unwrap_or_default();
    all.retain(|record| is_of_this_move(record, standing));
    Ok(all)
}

/// Whether our own migration has sent a domain away with its copies. `is_confirmed` ends with its
/// agent, and the note does not. After somebody else's migration, its target may use this very volume.
fn is_sent(dir: &VmDir, standing: &LocalRole, is_confirmed: bool) -> bool {
    is_confirmed || note::of_stream(dir, standing) == Noted::Sent
}

impl Libvirt {
    /// Retires a volume on the source. Does nothing to a file. `is_confirmed`: no guest has run here
    /// since the copy.
    pub(super) async fn leave_volume(
        &self,
        supervisor: &Supervisor,
        record: &Record,
        is_confirmed: bool,
    ) -> Result<()> {
        let dir = supervisor.state.vm(&record.vm);
        let standing = dir.read_status()?.standing;
        if !is_of_this_move(record, &standing) {
            return Ok(());
        }
        let what = format!("{LEFT}{}", if is_confirmed { "" } else { MAY_HAVE_RUN });
        self.retire(supervisor, record, &what, is_sent(&dir, &standing, is_confirmed)).await
    }

    /// Retires the volumes of a domain that is discarded on its target: after a rollback in the
    /// downtime they have their heads. A failure is only reported, and `doctor` names them anyway.
    pub(in crate::libvirt) async fn undo_volumes(&self, supervisor: &Supervisor, vm: &str) {
        let dir = supervisor.state.vm(vm);
        let undo = async {
            if !ARRIVING.at(&dir).exists() {
                return Ok(());
            }
            let standing = dir.read_status()?.standing;
            let doubt = if standing.may_have_run(true) { MAY_HAVE_RUN } else { "" };
            let what = format!("{UNDONE}{doubt}");
            for record in arriving(&dir, &standing)? {
                if let Err(why) = self.retire(supervisor, &record, &what, true).await {
                    Fallback::LeftImageStays.report(vm, format!("{why:#}"));
                }
            }
            anyhow::Ok(())
        };
        if let Err(why) = undo.await {
            Fallback::LeftImageStays.report(vm, format!("{why:#}"));
        }
    }

    /// Takes the head of a volume if it `is_copied` by our migration, and has `doctor` say `what` has
    /// become of it.
    async fn retire(
        &self,
        supervisor: &Supervisor,
        record: &Record,
        what: &str,
        is_copied: bool,
    ) -> Result<()> {
        let about = supervisor.storage.find(&record.path).await?;
        let Some(about) = about.filter(|it| it.file_type().is_block_device()) else {
            return Ok(());
        };
        let taken = async {
            ensure!(is_copied, "another migration may have moved its domain");
            ensure!(record.mark.matches(&about), "another volume may have got its name");
            self.take_head(supervisor, record).await
        };
        let why = match taken.await {
            Ok(None) => what.to_owned(),
            Ok(Some(head)) => {
                format!("{what}. So that it does not boot, its start is in {}", head.display())
            }
            Err(why) => {
                let why = format!("it may still boot, because {why:#}");
                let shown = record.path.display();
                Fallback::LeftImageStays.report(&record.vm, format!("{shown}: {why}"));
                format!("{what}, and {why}")
            }
        };
        supervisor.disks.note_spared(&record.vm, &record.path, why).await;
        Ok(())
    }

    async fn take_head(&self, supervisor: &Supervisor, record: &Record) -> Result<Option<PathBuf>> {
        let Record { vm, path, migration, .. } = record;
        let storage = &supervisor.storage;
        let mut others = supervisor.table.all();
        others.retain(|other| other.name() != vm.as_str());
        users::ensure_unused_by(storage, &others, Some(self), path, FILES_WITHIN).await?;
        let heads = supervisor.config.state_dir.join(HEADS);
        let name = path.file_name().unwrap_or_default().display();
        let kept = heads.join(format!("{vm}-{}-{name}", migration.0));
        let take = move |path: &Path| {
            DirBuilder::new().recursive(true).mode(0o700).create(&heads)?;
            volume::take_head(path, &kept)
        };
        Ok(storage.ask_within(FILES_WITHIN, path, take).await?)
    }
}

/// The record of an attempt that has failed lasts until another one replaces it. Its volume may have
/// been detached since, or found to be shared, and then no copy of it has left.
fn is_of_this_move(record: &Record, standing: &LocalRole) -> bool {
    standing.mark.is_some_and(|mark| mark.migration == record.migration)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::{Mark, MigrationId, Side, StateDir, Status};

    fn in_migration(id: u64, side: Side) -> LocalRole {
        let mark = Mark { migration: MigrationId(id), generation: 1, side };
        LocalRole { mark: Some(mark), ..LocalRole::owned(0) }
    }

    #[tokio::test]
    async fn the_next_agent_retires_a_volume_only_if_our_migration_has_sent_its_domain() {
        let temp = tempfile::tempdir().unwrap();
        let standing = in_migration(1, Side::Source);
        let status = Status::new(standing, true);
        let dir = StateDir::open(temp.path()).unwrap().create("db", "", &status).unwrap();
        note::mark_stream_incomplete(&dir, MigrationId(1)).unwrap();
        assert!(!is_sent(&dir, &standing, false), "virsh migrate has moved it");
        note::mark_stream_sent(&dir).await.unwrap();
        assert!(is_sent(&dir, &standing, false));
        assert!(!is_sent(&dir, &in_migration(2, Side::Source), false));
        note::clear_stream_sent(&dir).unwrap();
        assert!(!is_sent(&dir, &standing, false), "it was rolled back");
    }

    #[test]
    fn a_target_retires_each_volume_that_this_migration_has_proved_once() {
        let temp = tempfile::tempdir().unwrap();
        let dir = VmDir::at(temp.path().to_owned());
        let paths = |id| {
            let all = arriving(&dir, &in_migration(id, Side::Target)).unwrap();
            Vec::from_iter(all.iter().map(|it| it.path.display().to_string()))
        };
        assert!(paths(1).is_empty());
        for path in ["a", "b", "a"] {
            let record = Record::new("db", MigrationId(1), path.into(), ImageMark::noted(1, None));
            add_arriving(&dir, record).unwrap();
        }
        assert_eq!(paths(1), ["b", "a"]);
        assert!(paths(2).is_empty());
    }

    #[test]
    fn a_volume_that_only_an_earlier_attempt_has_offered_is_not_left() {
        let record = Record::new("db", MigrationId(1), "volume".into(), ImageMark::noted(1, None));
        let found = [Some(1), Some(2), None].map(|id| {
            let mark =
                id.map(|id| Mark { migration: MigrationId(id), generation: 1, side: Side::Source });
            is_of_this_move(&record, &LocalRole { mark, ..LocalRole::owned(0) })
        });
        assert_eq!(found, [true, false, false]);
    }
}
