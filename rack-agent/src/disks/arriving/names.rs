//! How a copy loses the name of its disk while it is written, gets it after the commit, and is
//! removed if no guest has used it.
//!
//! libvirt's QEMU opens a disk by its name when it starts, and again when its guest is resumed. In
//! between it writes to its descriptor, whatever the file is called.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use parking_lot::Mutex;
use rackferry_agent_core::disks::{Arrival, Copy, Doubt, Name, Whose};
use serde::{Deserialize, Serialize};
use tracing::info;

use super::{BEGUN, Copies, MADE, Made, WHOLE};
use crate::disks::left::place_aside;
use crate::disks::{IMAGE_LIMIT, unfinished};
use crate::host::files::unless_missing;
use crate::host::note::NoteError;
use crate::host::storage::blank;
use crate::host::storage::folder::{self, Done, Files, Proofs, Suffix, proof};
use crate::host::storage::layout::Layout;
use crate::metrics::Fallback;

/// A file without data that has the name of a domain's disk during its copy. It keeps other domains
/// from that name, and keeps the volume in its pool. Nothing of ours writes to it, so any change is
/// somebody else's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Placeholder {
    /// So many zeros, which no guest boots from, and which `virsh migrate` can fill.
    Raw(u64),
    /// A qcow2 image of so many zeros.
    Qcow2(u64),
    /// No image at all. A blank overlay would boot its base, and one without its base would corrupt
    /// an incremental copy.
    Empty,
}

/// Makes the empty file of a copy that is to get this name.
pub fn create(parent: &File, name: &Path) -> io::Result<File> {
    folder::ensure_free(parent, name)?;
    let new = unfinished(name);
    // An agent has ended before it could note this file.
    if folder::metadata(parent, &new)?.is_some_and(|about| about.len() == 0) {
        folder::delete(parent, &new, |about| about.len() == 0)?;
    }
    folder::try_rename(parent, name)?;
    folder::create(parent, &new)
}

impl Copies {
    /// Takes their names from the copies that a QEMU has just opened, before anything is written to
    /// them.
    pub fn hide(&self) -> io::Result<()> {
        self.for_each(|copy, parent, name| {
            if let Some(placeholder) = copy.made.placeholder {
                copy.make_blank(parent, name, placeholder)?;
            }
            // In two runs, so that a test can stop the agent between both renames.
            let unnamed = Copy::Arriving { has_placeholder: false, stage: Arrival::Opened };
            files(parent, name).run(unnamed, copy)?;
            rackferry_hold::hold!(blocking CopyHidden);
            copy.run(files(parent, name), Arrival::Opened)?;
            parent.sync_all()
        })
    }

    /// Notes that the source of a migration or of a backup is about to write to the copies.
    pub fn note_begun(&self) -> io::Result<()> {
        /// The connections of all disks come at once, and a note has one writer at a time.
        static TURN: Mutex<()> = Mutex::new(());
        let (_turn, note) = (TURN.lock(), BEGUN.at(&self.vm_folder));
        if note.exists() { Ok(()) } else { Ok(note.write(&())?) }
    }

    /// Whether the copies may be all that is left of their disks.
    pub fn may_be_last(&self) -> bool {
        self.are_whole() || BEGUN.at(&self.vm_folder).exists()
    }

    /// Notes that the copies equal their disks.
    pub fn note_whole(&self) -> io::Result<()> {
        if self.are_none() {
            return Ok(());
        }
        Ok(WHOLE.at(&self.vm_folder).write(&())?)
    }

    /// Whether the copies may be the last whole ones of their disks.
    pub fn are_whole(&self) -> bool {
        WHOLE.at(&self.vm_folder).exists()
    }

    /// Notes that no unnamed copy here is the last one, for example because the VM stays at its source.
    pub fn note_outdated(&self) -> Result<(), NoteError> {
        // Their QEMU may have written them until now.
        let path = MADE.at(&self.vm_folder).path().to_owned();
        let touched = File::open(&path).and_then(|note| note.set_modified(SystemTime::now()));
        unless_missing(touched).map_err(|source| NoteError { path, source })?;
        BEGUN.at(&self.vm_folder).remove()?;
        WHOLE.at(&self.vm_folder).remove().map(drop)
    }

    /// Whether a copy under its hidden name was last written by the QEMU that it was made for. That
    /// has written nothing since the copies were noted or [outdated](Self::note_outdated), but for
    /// the flush at its end, which leaves a version that nobody can know beforehand. Times serve
    /// only in the moment of that end, until it is [sealed](Self::seal_at_end).
    fn is_as_left(&self, about: &Metadata) -> io::Result<bool> {
        if self.may_be_used(about) {
            return Ok(false);
        }
        let noted = fs::metadata(MADE.at(&self.vm_folder).path())?.modified()?;
        let made = about.created().unwrap_or(SystemTime::UNIX_EPOCH);
        Ok((made..=noted + IMAGE_LIMIT).contains(&about.modified()?))
    }

    /// Fails if a copy could not get its name.
    pub fn check_names(&self) -> io::Result<()> {
        self.for_each(|copy, parent, name| {
            copy.run(files(parent, name).hurried(), Arrival::Whole).map(drop)
        })
    }

    /// Gives whole copies the names of their disks, durably. May be repeated.
    pub fn give_names(&self) -> io::Result<()> {
        self.give_names_unflushed()?;
        self.flush_names()
    }

    /// The part of [`Self::give_names`] that a guest must wait for.
    pub fn give_names_unflushed(&self) -> io::Result<()> {
        if self.are_none() {
            return Ok(());
        }
        self.seal_unfinished()?;
        rackferry_hold::hold!(blocking NamingDue);
        self.for_each(|copy, parent, name| {
            copy.run(files(parent, name).hurried(), Arrival::Committed).map(drop)
        })?;
        rackferry_hold::hold!(blocking CopiesNamed);
        Ok(())
    }

    /// Makes the names of the copies durable. Until then a power cut may undo them, and
    /// [`Self::give_names_late`] gives them again. Then deletes the placeholders.
    pub fn flush_names(&self) -> io::Result<()> {
        self.for_each(|_, parent, _| parent.sync_all())?;
        self.for_each(|copy, parent, name| {
            copy.delete_placeholder(parent, name);
            Ok(())
        })
    }

    /// Hides the whole copies again if their QEMU has ended before its guest ran, because the source
    /// is about to outdate them. One that fails does not keep the others from it. May be repeated.
    pub fn take_names_back(&self) -> io::Result<()> {
        if !self.are_whole() {
            return Ok(());
        }
        let noted = self.noted()?;
        // While a guard waits for its turn, the agent may remove the copies and the VM's folder.
        let Some(_turn) = unless_missing(self.take_turn())? else { return Ok(()) };
        let mut all = Ok(());
        for made in &noted {
            all = all.and(self.in_turn(made, |copy, parent, name| {
                if copy.run(files(parent, name), Arrival::Withdrawn)?.has_changed {
                    parent.sync_all()?;
                }
                copy.delete_placeholder(parent, name);
                Ok(())
            }));
        }
        if all.is_err() && self.are_none() { Ok(()) } else { all }
    }

    /// Gives the copy of an undone migration the name of a left image with this label. Its QEMU must
    /// be gone. If it has such a name then, this tells how many files were in the way. May be repeated.
    pub fn set_aside(
        &self,
        made: &Made,
        label: &str,
        may_have_run: bool,
    ) -> io::Result<Option<usize>> {
        self.for_one(made, |copy, parent, name| {
            let (namesakes, aside) = place_aside(parent, name, label, made.mark())?;
            let files = files(parent, name).at(Name::Aside, &aside);
            copy.run(files, Arrival::Undone { may_have_run })?;
            parent.sync_all()?;
            Ok(made.mark().is_at(parent, &aside)?.then_some(namesakes))
        })
    }

    /// Names the whole copies of a domain that has died before its agent could, and that stays on
    /// this host. If one name is in use, no copy gets its own. Gives the files that have to stay
    /// without their names, each with the reason.
    pub fn give_names_late(&self) -> io::Result<Vec<(PathBuf, io::Error)>> {
        let is_domain = |made: &Made| made.placeholder.is_some();
        if !self.are_whole() || !self.noted()?.iter().any(is_domain) {
            return Ok(Vec::new());
        }
        let Err(why) = self.check_names().and_then(|()| self.give_names()) else {
            return Ok(Vec::new());
        };
        let why = format!("{}, but it cannot get the disk's name: {why}", Doubt::MayBeLast);
        let spare = |made: Made| (unfinished(&made.path), io::Error::other(why.clone()));
        Ok(self.noted()?.into_iter().map(spare).collect())
    }

    /// Removes the files that were made for a VM that has not run from them. Its QEMU must be gone.
    /// Gives the files that have to stay, each with the reason.
    ///
    /// # Errors
    /// It is not known which files were made, or whether the VM has run.
    pub fn remove_unused(
        &self,
        may_have_run: impl FnOnce() -> io::Result<bool>,
    ) -> io::Result<Vec<(PathBuf, io::Error)>> {
        let all = self.noted()?;
        let mut spared = Vec::new();
        if all.is_empty() {
            return Ok(spared);
        }
        let may_be_last = self.may_be_last();
        let stage = Arrival::Removed { may_have_run: may_have_run()?, may_be_last };
        for made in &all {
            match (OneCopy { copies: self, made }).remove(stage) {
                Ok(done) => {
                    let whole = |(name, why): (PathBuf, _)| (made.path.with_file_name(name), why);
                    spared.extend(done.spared.into_iter().map(whole));
                }
                Err(why) => {
                    let both = [made.path.clone(), unfinished(&made.path)];
                    spared.extend(both.map(|path| (path, io::Error::other(why.to_string()))));
                }
            }
        }
        Ok(spared)
    }

    fn for_each(
        &self,
        work: impl Fn(&OneCopy<'_>, &File, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        self.noted()?.iter().try_for_each(|made| self.for_one(made, &work))
    }

    fn for_one<T>(
        &self,
        made: &Made,
        work: impl FnOnce(&OneCopy<'_>, &File, &Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let _turn = self.take_turn()?;
        self.in_turn(made, work)
    }

    fn in_turn<T>(
        &self,
        made: &Made,
        work: impl FnOnce(&OneCopy<'_>, &File, &Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let copy = OneCopy { copies: self, made };
        let done = folder::of(&made.path).and_then(|(parent, name)| work(&copy, &parent, name));
        done.map_err(|why| io::Error::new(why.kind(), format!("{}: {why}", made.path.display())))
    }

    /// The agent and the guard of an arrival both change these names. A copy may have two names
    /// during a rename, and without turns each process could remove one of them.
    fn take_turn(&self) -> io::Result<File> {
        let locked = File::open(&self.vm_folder).and_then(|folder| {
            folder.lock()?;
            // The next arrival of the VM has a new folder, with a lock of its own.
            let is_current = folder.metadata()?.ino() == fs::metadata(&self.vm_folder)?.ino();
            if is_current { Ok(folder) } else { Err(io::ErrorKind::NotFound.into()) }
        });
        let shown = self.vm_folder.display();
        locked.map_err(|why| io::Error::new(why.kind(), format!("{shown}: {why}")))
    }
}

fn files<'a>(parent: &'a File, name: &Path) -> Files<'a> {
    let files = Files::new(parent).at(Name::Disk, name).at(Name::Aside, Suffix::Doomed.of(name));
    files.at(Name::Unfinished, unfinished(name)).at(Name::Blank, Suffix::Blank.of(name))
}

/// The copy of one disk, with the seals of its VM.
struct OneCopy<'a> {
    copies: &'a Copies,
    made: &'a Made,
}

impl OneCopy<'_> {
    fn run(&self, files: Files<'_>, stage: Arrival) -> io::Result<Done> {
        files.run(Copy::Arriving { has_placeholder: self.made.placeholder.is_some(), stage }, self)
    }

    fn make_blank(&self, parent: &File, name: &Path, placeholder: Placeholder) -> io::Result<()> {
        let copy = self.made.at(&self.made.path)?.ok_or_else(|| io::Error::other(Doubt::Lost))?;
        let name = Suffix::Blank.of(name);
        // An earlier placeholder has a seal, unless its agent has ended while it was made.
        if folder::metadata(parent, &name)?.is_some_and(|about| self.copies.is_sealed(&about)) {
            folder::delete(parent, &name, |about| self.copies.is_sealed(about))?;
        }
        let file = folder::create_anew(parent, &name)?;
        match placeholder {
            Placeholder::Raw(bytes) => blank::write_raw(&file, bytes)?,
            Placeholder::Qcow2(bytes) => blank::write_qcow2(&file, bytes, &Layout::default())?,
            Placeholder::Empty => {}
        }
        fchown(&file, Some(copy.uid()), Some(copy.gid()))?;
        file.sync_all()?;
        self.copies.seal(&file.metadata()?)?.sync_all()
    }

    /// Deletes the placeholder that has made way for the copy. One that stays has a name that
    /// `doctor` reports, so it fails nothing.
    fn delete_placeholder(&self, parent: &File, name: &Path) {
        if self.made.placeholder.is_none() {
            return;
        }
        let stays = match files(parent, name).run(Copy::Superseded, self) {
            Ok(done) => done.spared,
            Err(why) => vec![(Suffix::Doomed.of(name), why)],
        };
        for (file, why) in stays {
            let path = self.made.path.with_file_name(file);
            Fallback::LeftImageStays.report("", format!("{}: {why}", path.display()));
        }
    }

    fn remove(&self, stage: Arrival) -> io::Result<Done> {
        let (path, _turn) = (&self.made.path, self.copies.take_turn()?);
        let Some((parent, name)) = unless_missing(folder::of(path))? else {
            return Ok(Done::default());
        };
        self.delete_placeholder(&parent, name);
        let done = self.run(files(&parent, name), stage)?;
        if done.has_changed {
            info!(for_disk = %path.display(), "an unused copy or its placeholder is removed");
        }
        Ok(done)
    }
}

impl Proofs for OneCopy<'_> {
    const FOLLOWS_LINKS: bool = false;

    fn whose(&self, name: Name, about: &Metadata) -> Whose {
        match name {
            Name::Blank => Whose::Forerunner,
            _ if self.made.is(about) => Whose::Copy,
            Name::Disk | Name::Aside if self.made.placeholder.is_some() => Whose::Forerunner,
            _ => Whose::Foreign,
        }
    }

    /// Anybody may have taken any of the files for the disk, also one with a hidden name.
    fn prove(&self, name: Name, about: &Metadata) -> io::Result<()> {
        proof(
            self.copies.is_sealed(about)
                || name == Name::Unfinished && self.copies.is_as_left(about)?,
        )
    }
}
