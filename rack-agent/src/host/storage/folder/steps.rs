//! Carries out the steps of [`rackferry_agent_core::disks::next`] in a real folder. All calls block.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rackferry_agent_core::disks::{self, Against, Copy, Doubt, Facts, Locking, Name, Step, Whose};
use rustix::fs::OFlags;

use super::{Suffix, describe, free_name, in_the_way, lock, open, overlays, rename, unlink};
use crate::host::storage::lock::Lock;
use crate::host::storage::users::as_agent;
use crate::host::storage::version::{ImageMark, Version};

/// What the record of a copy tells of the files in its folder.
pub trait Proofs {
    /// Whether a symbolic link counts as the file that it leads to.
    const FOLLOWS_LINKS: bool = true;

    fn whose(&self, name: Name, about: &Metadata) -> Whose;

    /// Fails unless it is certain that nobody else has written the file.
    fn prove(&self, name: Name, about: &Metadata) -> io::Result<()>;
}

/// The result of [`Proofs::prove`] for a proof that has no words of its own.
pub fn proof(is_untouched: bool) -> io::Result<()> {
    if is_untouched { Ok(()) } else { Err(io::Error::other(Doubt::Written)) }
}

/// What a run of the rule has done.
#[derive(Debug, Default)]
pub struct Done {
    /// A file was renamed or deleted.
    pub has_changed: bool,
    /// The names of the files of which an operator must be told, each with the reason.
    pub spared: Vec<(PathBuf, io::Error)>,
}

impl Done {
    /// Takes a spared file for a failure, and otherwise tells whether anything has changed.
    pub fn strict(self) -> io::Result<bool> {
        self.spared.into_iter().next().map_or(Ok(self.has_changed), |(_, why)| Err(why))
    }
}

/// One of the names, and what this run knows of its file.
#[derive(Default)]
struct Slot {
    /// The rule finds no file at a name that was not given.
    name: Option<PathBuf>,
    locking: Locking,
    lock: Option<Lock>,
    /// The version that the rule has last been told of.
    seen: Option<Version>,
    /// Why the lock was refused, or else why the file is not untouched.
    why: Option<io::Error>,
    is_spared: bool,
}

/// The files of one disk in a folder.
pub struct Files<'a> {
    folder: &'a File,
    slots: [Slot; 4],
    is_hurried: bool,
}

impl<'a> Files<'a> {
    pub fn new(folder: &'a File) -> Self {
        Self { folder, slots: Default::default(), is_hurried: false }
    }

    /// Says which name in the folder the rule means by `name`.
    pub fn at(mut self, name: Name, file: impl Into<PathBuf>) -> Self {
        self.slots[name as usize].name = Some(file.into());
        self
    }

    /// For a guest that waits: a lock is tried once, and the open files of processes are read only
    /// before a file is deleted.
    pub fn hurried(self) -> Self {
        Self { is_hurried: true, ..self }
    }

    /// For a file that a QEMU of this agent has locked, and keeps others from.
    pub fn held(mut self, name: Name) -> Self {
        self.slots[name as usize].locking = Locking::Held;
        self
    }

    /// Does what the rule says until it is done or refuses. The caller syncs the folder.
    pub fn run(mut self, copy: Copy, proofs: &impl Proofs) -> io::Result<Done> {
        let mut done = Done::default();
        self.finish_rename(copy, &mut done)?;
        loop {
            let mut facts = Facts::default();
            for name in Name::ALL {
                facts.0[name as usize] = self.look(name, proofs)?;
            }
            match disks::next(copy, &facts) {
                Step::Done => return Ok(done),
                Step::Refuse(name, doubt) => return Err(self.explain(name, doubt)),
                Step::Lock(name, against) => self.lock(name, against),
                Step::Spare(name, doubt) => {
                    done.spared.push((self.name(name).to_owned(), self.explain(name, doubt)));
                    self.slots[name as usize].is_spared = true;
                }
                Step::Displace(name, doubt) => {
                    let other = free_name(self.folder, self.name(name))?;
                    rename(self.folder, self.name(name), &other)?;
                    let why = self.explain(name, doubt);
                    let why = format!("a newer copy has taken its name, and {why}");
                    done.spared.push((other, io::Error::other(why)));
                    self.vacated(name, &mut done);
                }
                Step::Rename(from, to) => {
                    rename(self.folder, self.name(from), self.name(to))?;
                    self.vacated(from, &mut done);
                }
                Step::Delete(name) => self.delete(name, &mut done)?,
            }
        }
    }

    /// On some storage a file gets the name of its disk by a link and an unlink. The rule takes that
    /// for one step, so this does the unlink for an agent that has ended between the two.
    fn finish_rename(&mut self, copy: Copy, done: &mut Done) -> io::Result<()> {
        let Some(named) = self.linked_file(Name::Disk)? else { return Ok(()) };
        let kept = matches!(copy, Copy::Recovered | Copy::Kept).then_some(Name::Aside);
        for old in [Name::Unfinished, Name::Blank].into_iter().chain(kept) {
            if self.linked_file(old)? == Some(named) {
                unlink(self.folder, self.name(old))?;
                self.vacated(old, done);
            }
        }
        Ok(())
    }

    /// The device and inode of the file that has this name itself, if it also has another one.
    fn linked_file(&self, name: Name) -> io::Result<Option<(u64, u64)>> {
        let Some(file) = &self.slots[name as usize].name else { return Ok(None) };
        let about = describe(self.folder, file, OFlags::NOFOLLOW)?;
        Ok(about.filter(|it| it.nlink() > 1).map(|it| (it.dev(), it.ino())))
    }

    /// A lock does not keep `cp` or `dd` from a file, but a name that they do not know does. So the
    /// file gets such a name, and is deleted only if its proof still holds then.
    fn delete(&mut self, name: Name, done: &mut Done) -> io::Result<()> {
        let mut file = self.name(name).to_owned();
        if name == Name::Aside
            && Suffix::original(&file).is_some()
            && let Err(why) = overlays::ensure_no_overlay(self.folder, &file, &[])
        {
            let slot = &mut self.slots[name as usize];
            (slot.locking, slot.why) = (Locking::Refused, Some(why));
            return Ok(());
        }
        if matches!(name, Name::Disk | Name::Aside) {
            // A doomed file keeps its name, so that the next agent finds it if this one ends now.
            let is_doomed = Suffix::Doomed.hides(&file);
            if !is_doomed {
                file = free_name(self.folder, &Suffix::Doomed.of(&file))?;
                rename(self.folder, self.name(name), &file)?;
            }
            if let Err(why) = self.prove_again(name, &file) {
                if is_doomed || rename(self.folder, &file, self.name(name)).is_ok() {
                    let slot = &mut self.slots[name as usize];
                    (slot.locking, slot.why) = (Locking::Refused, Some(why));
                } else {
                    done.spared.push((file, why));
                    self.vacated(name, done);
                }
                return Ok(());
            }
        }
        unlink(self.folder, &file)?;
        self.vacated(name, done);
        Ok(())
    }

    /// The writers come first: one that ends meanwhile has changed the version.
    fn prove_again(&self, name: Name, file: &Path) -> io::Result<()> {
        let slot = &self.slots[name as usize];
        slot.lock.iter().try_for_each(|lock| as_agent(|| lock.ensure_not_open()))?;
        // Only opening a file makes NFS ask its server what other hosts have written.
        let about = open(self.folder, file)?.map(|it| it.metadata()).transpose()?;
        proof(about.as_ref().map(Version::of) == slot.seen)
    }

    fn name(&self, name: Name) -> &Path {
        self.slots[name as usize].name.as_deref().unwrap_or(Path::new(""))
    }

    fn look<P: Proofs>(&mut self, name: Name, proofs: &P) -> io::Result<Option<disks::File>> {
        let Some(file) = &self.slots[name as usize].name else { return Ok(None) };
        let Some(own) = describe(self.folder, file, OFlags::NOFOLLOW)? else { return Ok(None) };
        let about = match own.is_symlink() && P::FOLLOWS_LINKS {
            true => self.behind_link(file)?.unwrap_or(own),
            false => own,
        };
        let slot = &mut self.slots[name as usize];
        slot.seen = Some(Version::of(&about));
        let mut proven = proofs.prove(name, &about);
        if let Some(lock) = &slot.lock {
            // Another file may have got the name since the lock was taken.
            proven = proven.and(proof(ImageMark::of(&lock.metadata()?).is_same_file(&about)));
        }
        let is_untouched = proven.is_ok();
        if slot.locking != Locking::Refused {
            slot.why = proven.err();
        }
        let whose = proofs.whose(name, &about);
        Ok(Some(disks::File {
            whose,
            is_untouched,
            locking: slot.locking,
            is_spared: slot.is_spared,
        }))
    }

    /// The file that a symbolic link leads to, unless that has another of the names. The rule would
    /// take one file for two copies then, and could delete the only one.
    fn behind_link(&self, link: &Path) -> io::Result<Option<Metadata>> {
        let Some(target) = describe(self.folder, link, OFlags::empty())? else { return Ok(None) };
        for other in self.slots.iter().filter_map(|slot| slot.name.as_ref()) {
            let other = describe(self.folder, other, OFlags::NOFOLLOW)?;
            if other.is_some_and(|it| (it.dev(), it.ino()) == (target.dev(), target.ino())) {
                return Ok(None);
            }
        }
        Ok(Some(target))
    }

    fn lock(&mut self, name: Name, against: Against) {
        let taken = match self.is_hurried {
            true => open(self.folder, self.name(name))
                .and_then(|file| file.map(|file| Lock::among_qemus(file, against)).transpose()),
            false => lock(self.folder, self.name(name), against),
        };
        let slot = &mut self.slots[name as usize];
        match taken.and_then(|it| it.ok_or_else(|| io::Error::other("it leads to no file"))) {
            Ok(lock) => (slot.locking, slot.lock) = (Locking::Held, Some(lock)),
            Err(why) => (slot.locking, slot.why) = (Locking::Refused, Some(why)),
        }
    }

    /// Forgets the file that had a name, and releases its lock.
    fn vacated(&mut self, name: Name, done: &mut Done) {
        let slot = &mut self.slots[name as usize];
        *slot = Slot { name: slot.name.take(), ..Slot::default() };
        done.has_changed = true;
    }

    fn explain(&mut self, name: Name, doubt: Doubt) -> io::Error {
        match (doubt, self.slots[name as usize].why.take()) {
            (Doubt::InTheWay, _) => {
                io::Error::new(ErrorKind::AlreadyExists, in_the_way(self.name(name)))
            }
            (Doubt::InUse | Doubt::Written | Doubt::Lost, Some(why)) => why,
            _ => io::Error::other(doubt),
        }
    }
}

/// The proof of a caller who has one file in mind.
pub struct OneFile<F>(pub F);

impl<F: Fn(&Metadata) -> bool> Proofs for OneFile<F> {
    fn whose(&self, _: Name, _: &Metadata) -> Whose {
        Whose::Forerunner
    }

    fn prove(&self, _: Name, about: &Metadata) -> io::Result<()> {
        proof((self.0)(about))
    }
}
