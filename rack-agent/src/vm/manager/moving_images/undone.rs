//! The copies of a migration that is undone, and those of a backup that never became complete
//! (decisions 148, 165 and 178). The source's host may be lost for good, so they become left images
//! unless that host has called the move off itself. One that somebody may have written since its
//! QEMU's end always does, and is pinned (decision 211).

use std::fs;
use std::path::Path;

use anyhow::Result;
use rackferry_agent_core::disks::may_have_written;
use rackferry_model::Generation;
use rackferry_text::causes;
use tokio::task::spawn_blocking;

use crate::disks::left::Record;
use crate::disks::moving::MOVING_IMAGES;
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::{MigrationId, Side, Supervisor, VmDir, identity};

const MAY_BE_USED: &str = "nothing proves that nobody has written it since its QEMU ended";

impl Supervisor {
    /// The source has said that it keeps the VM, so the copies here go with the VM's folder.
    pub(crate) async fn note_source_stays(&self, name: &str) {
        let copies = self.state.vm(name).copies();
        if let Err(why) = blocking(move || Ok(copies.note_outdated()?)).await {
            Fallback::LeftImageStays.report(name, causes(&why));
        }
    }

    /// Hands the copies that may be the last ones to the image collector. Their QEMU must be
    /// gone. Those for which this fails are spared when the VM's folder goes. May be repeated.
    pub(super) async fn keep_undone_copies(&self, name: &str) {
        let mark = self.table.standing(name).and_then(|standing| standing.mark);
        let (migration, generation) = match (mark, self.replica_note(name)) {
            (Some(mark), _) if mark.side == Side::Target => (mark.migration, None),
            (None, Ok(Some(note))) if note.generation.is_some() => (note.session, note.generation),
            // If the note cannot be read, the copies are spared.
            _ => return,
        };
        let (vm, dir, state) =
            (name.to_owned(), self.state.vm(name), self.config.state_dir.clone());
        let kept = spawn_blocking(move || keep(&vm, &dir, &state, migration, generation)).await;
        match kept.map_err(anyhow::Error::from).flatten() {
            Ok(false) => {}
            Ok(true) => self.disks.news.notify_one(),
            Err(why) => Fallback::LeftImageStays.report(name, format!("{why:#}")),
        }
    }
}

/// False if the VM has no such copies. A backup has a `generation`. Blocks.
fn keep(
    vm: &str,
    dir: &VmDir,
    state: &Path,
    migration: MigrationId,
    generation: Option<Generation>,
) -> Result<bool> {
    let copies = dir.copies();
    let may_be_last = copies.may_be_last();
    // Whatever cannot be looked at here is spared when the VM's folder goes.
    let mut all = if may_be_last { copies.noted()? } else { copies.noted().unwrap_or_default() };
    all.retain(|made| may_be_last || copies.may_be_used_hidden(made).unwrap_or(false));
    if !may_be_last && all.is_empty() {
        return Ok(false);
    }
    let report = |why: anyhow::Error| Fallback::LeftImageStays.report(vm, format!("{why:#}"));
    let may_have_run = dir.read_status()?.standing.may_have_run(true);
    let is_unfinished = !copies.are_whole();
    let uuid = identity::read(dir)?.as_ref().map(identity::uuid).unwrap_or_default();
    // A VM that is no domain has records already, and each image must get only one.
    let noted = MOVING_IMAGES.at(dir.path()).read()?.unwrap_or_default();
    for made in all {
        let known = noted.iter().find(|it| it.path == made.path).cloned();
        let record =
            known.unwrap_or_else(|| Record::new(vm, migration, made.path.clone(), made.mark()));
        // Nobody misses the snapshots of an unfinished image, whose tables may not be readable.
        let is_qcow2 = record.is_qcow2 && !is_unfinished;
        let record = Record { uuid: uuid.clone(), migration, is_unfinished, is_qcow2, ..record };
        let leave = || -> Result<()> {
            let aside = copies.set_aside(&made, &record.label(), may_have_run)?;
            let Some(namesakes) = aside else { return Ok(()) };
            let record = Record { id: None, namesakes, is_undone: true, generation, ..record };
            let mut record = Record { is_renamed: true, is_doubted: true, ..record };
            if copies.may_be_used(&fs::metadata(record.present_path())?) {
                (record.pinned, record.is_unsealed) = (Some(MAY_BE_USED.to_owned()), true);
            }
            record.leave(state, !may_have_written(made.placeholder.is_some(), may_have_run))
        };
        leave().unwrap_or_else(report);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::arriving::{Made, Placeholder};
    use crate::disks::left::LEFT_IMAGE;
    use crate::disks::unfinished;
    use crate::vm::manager::tests::open_in;
    use crate::vm::{LocalRole, Mark, ReplicaNote, Role, StateDir, Status};

    fn status(standing: LocalRole) -> Status {
        Status {
            standing,
            process: None,
            memfd: None,
            attached: false,
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        }
    }

    #[tokio::test]
    async fn the_first_copy_of_a_backup_outlasts_its_pair_once_it_has_begun() {
        for has_begun in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let vms = open_in(temp.path()).await;
            let status = status(LocalRole { role: Role::Incoming, ..LocalRole::owned(1) });
            let dir = vms.supervisor.state.create("web", "", &status).unwrap();
            let disk = temp.path().join("disk");
            fs::write(unfinished(&disk), "half").unwrap();
            let about = fs::metadata(unfinished(&disk)).unwrap();
            dir.copies().note(vec![Made::new(disk.clone(), &about, 0, None)]).unwrap();
            let images = vec![disk.clone()];
            let note = ReplicaNote { session: MigrationId(4), images, ..Default::default() };
            vms.change_replica_note("web", |old| *old = Some(note)).await.unwrap();
            if has_begun {
                vms.note_first_copy("web", Generation(3)).await.unwrap();
            }
            vms.supervisor.forget("web").await.unwrap();
            let kept = fs::read(temp.path().join("disk.rackferry-left-4-unfinished")).ok();
            assert_eq!(kept, has_begun.then(|| b"half".to_vec()));
            assert!(!unfinished(&disk).exists());
            let records = LEFT_IMAGE.read_all(&vms.supervisor.config.state_dir).unwrap();
            let found = Vec::from_iter(records.iter().map(|(_, it)| (it.is_undone, it.generation)));
            assert_eq!(found, Vec::from_iter(has_begun.then_some((true, Some(Generation(3))))));
        }
    }

    #[test]
    fn a_copy_that_was_written_after_its_qemu_is_pinned_whatever_its_source_has_said() {
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };
        for (may_be_last, is_written) in [(true, false), (true, true), (false, true)] {
            let temp = tempfile::tempdir().unwrap();
            let status = status(LocalRole::incoming(mark));
            let dir = StateDir::open(temp.path()).unwrap().create("web", "", &status).unwrap();
            let (disk, copies) = (temp.path().join("disk"), dir.copies());
            fs::write(unfinished(&disk), "data").unwrap();
            let about = fs::metadata(unfinished(&disk)).unwrap();
            copies.note(vec![Made::new(disk.clone(), &about, 0, None)]).unwrap();
            if may_be_last {
                copies.note_begun().unwrap();
            }
            copies.seal_at_end().unwrap();
            if is_written {
                fs::write(unfinished(&disk), "repaired").unwrap();
            }
            assert!(keep("web", &dir, temp.path(), mark.migration, None).unwrap());
            let (_, record) = LEFT_IMAGE.read_all(temp.path()).unwrap().remove(0);
            assert_eq!(record.pinned.as_deref(), is_written.then_some(MAY_BE_USED));
            assert_eq!(record.is_unsealed, is_written);
        }
    }

    #[test]
    fn a_copy_is_kept_and_is_pinned_if_a_guest_may_have_written_it() {
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };
        for (is_whole, about_to_run, placeholder, is_pinned) in [
            (false, false, None, false),
            (true, false, None, false),
            (true, true, None, true),
            (true, true, Some(Placeholder::Empty), false),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let status = status(LocalRole { about_to_run, ..LocalRole::incoming(mark) });
            let dir = StateDir::open(temp.path()).unwrap().create("web", "", &status).unwrap();
            let disk = temp.path().join("disk");
            fs::write(unfinished(&disk), "data").unwrap();
            let about = fs::metadata(unfinished(&disk)).unwrap();
            dir.copies().note(vec![Made::new(disk, &about, 0, placeholder)]).unwrap();
            assert!(!keep("web", &dir, temp.path(), mark.migration, None).unwrap(), "it is blank");
            dir.copies().note_begun().unwrap();
            if is_whole {
                dir.copies().note_whole().unwrap();
            }
            assert!(keep("web", &dir, temp.path(), mark.migration, None).unwrap());
            let (_, record) = LEFT_IMAGE.read_all(temp.path()).unwrap().remove(0);
            assert_eq!(fs::read(record.present_path()).unwrap(), b"data");
            let name = ["disk.rackferry-left-1-unfinished", "disk.rackferry-left-1"];
            assert_eq!(record.present_path(), temp.path().join(name[usize::from(is_whole)]));
            assert_eq!(record.doubt().1.contains("mv -n"), is_whole);
            assert_eq!(record.pinned.is_some(), is_pinned, "{about_to_run} {placeholder:?}");
        }
    }
}
