//! The record of one left image (decision 89), and the changes to its file. All calls block.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use rackferry_agent_core::MigrationId;
use rackferry_agent_core::disks::{Copy, Doubt, Left, Name, Whose};
use rackferry_model::Generation;
use serde::{Deserialize, Serialize};

use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::folder::{Files, Proofs, Suffix, is_free};
use crate::host::storage::version::{ImageMark, Version, changed};

pub const LEFT_IMAGE: Note<Record> = Note::json(&kinds::LEFT_IMAGE);
/// The images of a domain's last offer, in its folder.
pub const OFFERED: Note<Vec<Record>> = Note::json(&kinds::OFFERED_IMAGES);

const MAY_BE_WRITTEN: &str = "nothing proves that nobody has written it since its VM stopped here";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The name of the record's file. A recovered cluster may repeat the numbers of migrations.
    pub name: String,
    /// A random number. The copies of the image name it among their ancestors.
    pub id: Option<u64>,
    pub vm: String,
    /// Empty unless the VM is a domain.
    pub uuid: String,
    #[serde(default)]
    pub quota: Quota,
    pub migration: MigrationId,
    /// Where the VM had the image.
    pub path: PathBuf,
    pub is_qcow2: bool,
    pub mark: ImageMark,
    /// The VM's QEMU was gone by then.
    pub left_at: SystemTime,
    /// Why no limit may delete the image.
    pub pinned: Option<String>,
    pub is_renamed: bool,
    /// Why the image of a shut-off domain was not renamed. That is tried only once.
    pub rename_error: Option<String>,
    /// How many files had the name that it was to get. Each adds a `+`.
    #[serde(default)]
    pub namesakes: usize,
    /// A later ctime of the image is not the agent's doing. Earlier agents have not noted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handled_at: Option<SystemTime>,
    /// It was renamed before its VM was known to have run elsewhere, so it may be the current disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_doubted: bool,
    /// It is the copy of a migration to this host that was undone. It goes, whatever the
    /// limits are, once the VM runs on from its source's disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_undone: bool,
    /// That copy was not whole yet, so no VM may boot from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unfinished: bool,
    /// That copy is pinned because somebody may have written it, so `doctor` always names it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unsealed: bool,
    /// The generation of the VM, if that copy was the first one of a backup. `migration` is then
    /// the number of its pair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    /// The image is a base or a volume, which is not renamed when its VM leaves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_name: bool,
}

/// The settings that limit an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quota {
    /// `left_images_mib` and `left_days`.
    Agent,
    /// The settings of those names in the section `libvirt`.
    #[default]
    Libvirt,
}

impl Record {
    /// The record of an image that its VM still has.
    pub fn new(vm: &str, migration: MigrationId, path: PathBuf, mark: ImageMark) -> Self {
        let id = uuid::Uuid::new_v4().as_u64_pair().1;
        Self {
            name: format!("{}-{id:x}.json", migration.0),
            id: Some(id),
            vm: vm.to_owned(),
            uuid: String::new(),
            quota: Quota::Agent,
            migration,
            path,
            is_qcow2: false,
            mark,
            left_at: SystemTime::now(),
            pinned: None,
            is_renamed: false,
            rename_error: None,
            namesakes: 0,
            handled_at: None,
            is_doubted: false,
            is_undone: false,
            is_unfinished: false,
            is_unsealed: false,
            generation: None,
            keeps_name: false,
        }
    }

    /// Saves it once its QEMU is gone. The first call counts, even if its record is damaged: the
    /// image collector reports that. `is_confirmed`: no guest has run here since the copy.
    pub fn leave(self, state: &Path, is_confirmed: bool) -> Result<()> {
        self.leave_at(SystemTime::now(), state, is_confirmed)
    }

    fn leave_at(mut self, moment: SystemTime, state: &Path, is_confirmed: bool) -> Result<()> {
        if self.note(state).path().try_exists()? {
            return Ok(());
        }
        (self.left_at, self.handled_at) = (moment, Some(moment));
        if !is_confirmed {
            self.pinned = Some("its VM may have run here after the copy".to_owned());
        }
        self.save(state)
    }

    /// [`Self::leave`] on a source. If its QEMU has ended as migrated, `seals` are the versions that
    /// the images had when that QEMU stopped (decision 221).
    pub fn leave_sent(mut self, state: &Path, seals: Option<&[Version]>) -> Result<()> {
        // The time comes first, so that it shows each write that the look misses.
        let (moment, about) = (SystemTime::now(), fs::metadata(self.present_path()));
        if !about.is_ok_and(|it| seals.unwrap_or_default().contains(&Version::of(&it))) {
            self.pinned.get_or_insert_with(|| MAY_BE_WRITTEN.to_owned());
        }
        self.leave_at(moment, state, seals.is_some())
    }

    pub fn note(&self, state: &Path) -> NoteFile<Self> {
        LEFT_IMAGE.of(state, self.name.strip_suffix(".json").unwrap_or(&self.name))
    }

    pub fn save(&self, state: &Path) -> Result<()> {
        Ok(self.note(state).write(self)?)
    }

    /// [`Record::save`] on a thread that may block.
    pub async fn save_in_background(&self, state: &Path) -> Result<()> {
        Ok(self.note(state).save(self).await?)
    }

    pub fn age(&self) -> Duration {
        self.left_at.elapsed().unwrap_or_default()
    }

    /// What follows the suffix in the name of the image.
    pub fn label(&self) -> String {
        format!("{}{}", self.migration.0, if self.is_unfinished { "-unfinished" } else { "" })
    }

    pub fn aside(&self, path: &Path) -> PathBuf {
        left_name(path, &self.label(), self.namesakes)
    }

    pub fn present_path(&self) -> PathBuf {
        if self.is_renamed { self.aside(&self.path) } else { self.path.clone() }
    }

    /// The space that the image takes, if it is at this path.
    pub fn bytes_at(&self, path: &Path) -> io::Result<Option<u64>> {
        let about = unless_missing(fs::metadata(path))?;
        Ok(about.filter(|it| self.mark.matches(it)).map(|it| it.blocks() * 512))
    }

    /// Renames or deletes the image, as far as `left` allows that. `file` is its present name.
    pub fn follow(&self, left: Left, parent: &File, file: &Path) -> io::Result<()> {
        let files = match left {
            Left::Expired { .. } => Files::new(parent).at(Name::Aside, file),
            _ => Files::new(parent).at(Name::Disk, file).at(Name::Aside, self.aside(file)),
        };
        let has_changed = files.run(Copy::Left(left), self)?.strict()?;
        if has_changed { Ok(()) } else { Err(io::Error::other(Doubt::Lost)) }
    }

    /// What to tell an operator of a doubted image: a cause, and a fix.
    pub fn doubt(&self) -> (String, String) {
        let (vm, present, path) = (&self.vm, self.present_path(), self.path.display());
        let present = present.display();
        if self.is_unfinished {
            let cause = format!("{present} is an unfinished copy of the disk {path} of {vm}");
            let fix = format!(
                "never boot from it. Delete it if the host that {vm} came from still has that disk; \
                 else keep it, as some of the data may be salvaged from it"
            );
            return (cause, fix);
        }
        let cause = format!("{present} may be the only current copy of the disk {path} of {vm}");
        let fix = format!(
            "keep it until {vm} runs again. If it runs nowhere, and no host has a newer file at \
             {path} or with a name like this one, give it its name back before you start {vm} here: \
             mv -n '{present}' '{path}'"
        );
        (cause, fix)
    }
}

impl Proofs for Record {
    const FOLLOWS_LINKS: bool = false;

    fn whose(&self, _: Name, about: &Metadata) -> Whose {
        if self.mark.matches(about) { Whose::Copy } else { Whose::Foreign }
    }

    fn prove(&self, _: Name, about: &Metadata) -> io::Result<()> {
        if !about.is_file() || about.nlink() != 1 {
            return Err(io::Error::other("it is a link"));
        }
        let is_untouched = self.mark.matches(about)
            && about.modified().is_ok_and(|at| at <= self.left_at)
            && self.handled_at.is_none_or(|at| changed(about) <= at);
        if is_untouched {
            Ok(())
        } else {
            Err(io::Error::other("it has changed since its VM left"))
        }
    }
}

fn left_name(image: &Path, label: &str, namesakes: usize) -> PathBuf {
    Suffix::Left.numbered(image, format!("{label}{}", "+".repeat(namesakes)))
}

/// Where the image of the disk `name` is set aside, or is to be: how many other files are in the way,
/// and the first name that none of them has. A recovered cluster may repeat the numbers of migrations.
pub(super) fn place_aside(
    folder: &File,
    name: &Path,
    label: &str,
    mark: ImageMark,
) -> io::Result<(usize, PathBuf)> {
    let mut namesakes = 0;
    loop {
        let aside = left_name(name, label, namesakes);
        // A link to the image is in the way too, until the image has lost its name.
        if is_free(folder, &aside)? || mark.is_at(folder, &aside)? && !mark.is_at(folder, name)? {
            return Ok((namesakes, aside));
        }
        namesakes += 1;
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::host::storage::folder;

    const MOVED: Left = Left::Named { has_moved: true, is_alive: true };
    const EXPIRED: Left = Left::Expired { is_pinned: false, is_settled: true };

    pub fn left(path: PathBuf) -> Record {
        fs::write(&path, "disk").unwrap();
        let mark = ImageMark::of(&fs::metadata(&path).unwrap());
        let handled_at = Some(SystemTime::now());
        Record { handled_at, ..Record::new("web", MigrationId(7), path, mark) }
    }

    #[test]
    fn an_image_is_pinned_unless_it_has_the_version_of_its_vms_stop() {
        type Deed = fn(&Path);
        let restore_with_its_time: Deed = |path| {
            fs::write(path, "mine").unwrap();
            File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        };
        let cases: [(Deed, bool, bool); 4] = [
            (|_| {}, true, false),
            (|_| {}, false, true),
            (|path| fs::write(path, "longer").unwrap(), true, true),
            (restore_with_its_time, true, true),
        ];
        for (case, (deed, is_sealed, is_pinned)) in cases.into_iter().enumerate() {
            let temp = tempfile::tempdir().unwrap();
            let record = left(temp.path().join("a"));
            let seal = is_sealed.then(|| Version::of(&fs::metadata(&record.path).unwrap()));
            deed(&record.path);
            record.clone().leave_sent(temp.path(), Some(seal.as_slice())).unwrap();
            let saved = record.note(temp.path()).read().unwrap().unwrap();
            assert_eq!(saved.pinned.as_deref(), is_pinned.then_some(MAY_BE_WRITTEN), "{case}");
        }
    }

    #[test]
    fn an_image_that_others_have_used_is_neither_renamed_nor_deleted() {
        for (deed, act) in folder::tests::DEEDS {
            let temp = tempfile::tempdir().unwrap();
            let parent = File::open(temp.path()).unwrap();
            let record = left(temp.path().join("a"));
            let _user = act(&record.path);
            assert!(record.follow(MOVED, &parent, "a".as_ref()).is_err(), "{deed}");
            assert!(record.follow(EXPIRED, &parent, "a".as_ref()).is_err(), "{deed}");
            assert!(record.path.exists(), "{deed}");
        }
    }

    #[test]
    fn only_the_untouched_image_is_renamed_or_deleted() {
        let changes: [fn(&Path) -> io::Result<()>; _] = [
            |path| fs::hard_link(path, path.with_extension("link")),
            |path| File::open(path)?.set_modified(SystemTime::now() + Duration::from_secs(1)),
            |path| {
                fs::rename(path, path.with_extension("old"))?;
                fs::write(path, "disk")?;
                File::open(path)?.set_modified(SystemTime::UNIX_EPOCH)
            },
        ];
        for change in changes {
            let temp = tempfile::tempdir().unwrap();
            let folder = File::open(temp.path()).unwrap();
            let record = left(temp.path().join("a"));
            change(&record.path).unwrap();
            assert!(record.follow(MOVED, &folder, "a".as_ref()).is_err());
            assert!(record.follow(EXPIRED, &folder, "a".as_ref()).is_err());
        }
    }

    #[test]
    fn a_damaged_record_stays_and_is_no_failure_to_record() {
        let temp = tempfile::tempdir().unwrap();
        let record = left(temp.path().join("a"));
        let note = record.note(temp.path());
        record.save(temp.path()).unwrap();
        fs::write(note.path(), "{").unwrap();
        record.leave(temp.path(), true).unwrap();
        assert_eq!(fs::read(note.path()).unwrap(), b"{");
    }

    #[test]
    fn a_rename_replaces_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let folder = File::open(temp.path()).unwrap();
        let record = left(temp.path().join("a"));
        let aside = record.aside(&record.path);
        fs::write(&aside, "mine").unwrap();
        assert!(record.follow(MOVED, &folder, "a".as_ref()).is_err());
        fs::remove_file(&aside).unwrap();
        record.follow(MOVED, &folder, "a".as_ref()).unwrap();
        assert!(record.bytes_at(&aside).unwrap().is_some());
    }
}
