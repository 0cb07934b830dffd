//! The one module that creates, names, links, sets aside and deletes images (decision 136).
//! `cargo xtask verify` checks that no other does. All calls block, and the caller syncs the folder.
//!
//! [`create`], [`rename`] and the links replace no file. [`Files`] follows the core's rule through
//! the life of a copy; [`delete`] and [`make_way`] do that for one file. [`rename_over`],
//! [`unlink`] and [`unlink_all`] prove nothing, so `verify` lists their callers with the proof that each has.

mod overlays;
mod steps;
mod suffix;

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use rackferry_agent_core::disks::{Copy, Name};
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, RenameFlags, fchmod, linkat, mkdirat, openat, renameat,
    renameat_with, statat, statvfs, unlinkat,
};
use rustix::io::Errno;

use super::lock::{Against, Lock, is_busy};
use crate::host::files::{look_again, unless_missing, with_suffix};
use crate::host::own_path;
use crate::metrics::Fallback;
pub use overlays::ensure_no_overlay;
pub use steps::{Done, Files, OneFile, Proofs, proof};
pub use suffix::Suffix;

/// A QEMU that has just ended may hold its locks for a moment.
const PAUSES: [Duration; 4] = [Duration::from_millis(100); _];

/// What is said of a file that is where a copy would be.
pub fn in_the_way(path: &Path) -> String {
    format!("{} exists already, and is not overwritten", path.display())
}

/// Opens the folder of a file, and gives the file's name in it.
pub fn of(path: &Path) -> io::Result<(File, &Path)> {
    let parts = path.parent().zip(path.file_name());
    let (folder, name) = parts.ok_or_else(|| io::Error::other("a disk without a folder"))?;
    Ok((File::open(folder)?, name.as_ref()))
}

/// The bytes that images can still take on the file system of a path.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let about = statvfs(path)?;
    Ok(about.f_bavail * about.f_frsize)
}

pub fn is_free(folder: &File, name: &Path) -> io::Result<bool> {
    Ok(unless_missing(statat(folder, name, AtFlags::SYMLINK_NOFOLLOW))?.is_none())
}

pub fn ensure_free(folder: &File, name: &Path) -> io::Result<()> {
    match is_free(folder, name)? {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::AlreadyExists, in_the_way(name))),
    }
}

/// Appends `+` to a name until no file has it.
pub fn free_name(folder: &File, name: &Path) -> io::Result<PathBuf> {
    let mut free = name.to_owned();
    while !is_free(folder, &free)? {
        free = with_suffix(&free, "+");
    }
    Ok(free)
}

/// Describes what a name leads to.
pub fn metadata(folder: &File, name: &Path) -> io::Result<Option<Metadata>> {
    describe(folder, name, OFlags::empty())
}

fn describe(folder: &File, name: &Path, flags: OFlags) -> io::Result<Option<Metadata>> {
    look_again(|| {
        let opened = openat(folder, name, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        unless_missing(opened)?.map(|it| File::from(it).metadata()).transpose()
    })
}

/// Creates an empty file that only its owner may use. Replaces no file.
pub fn create(folder: &File, name: &Path) -> io::Result<File> {
    ensure_free(folder, name)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(openat(folder, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// As [`create`], for a name that an earlier attempt may have left a file at. Nothing proves that
/// nobody has written such a file since, so it is [displaced](make_way) unless it is empty.
pub fn create_anew(folder: &File, name: &Path) -> io::Result<File> {
    if let Some((other, why)) = make_way(folder, name, |about| about.len() == 0)? {
        Fallback::LeftImageStays.report("", format!("{}: {why}", other.display()));
    }
    create(folder, name)
}

/// Makes a folder for images, unless it exists. QEMU's user can pass through it, but not list it.
pub fn make_folder(parent: &File, name: &Path) -> io::Result<()> {
    let mode = Mode::RWXU | Mode::XGRP | Mode::XOTH;
    match mkdirat(parent, name, mode) {
        Err(Errno::EXIST) => return Ok(()),
        made => made?,
    }
    // The agent's umask may be stricter.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fchmod(openat(parent, name, flags, Mode::empty())?, mode)?)
}

/// Renames an image. Replaces no file, and fails on storage that has no way to promise that.
pub fn rename(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    if rename_by_flag(folder, from, to)? { Ok(()) } else { rename_without_flag(folder, from, to) }
}

/// Renames an image in one step that replaces no file. False if the storage cannot, as NFS, CephFS,
/// ZFS before 2.2 and much of FUSE.
pub fn rename_by_flag(folder: &File, from: &Path, to: &Path) -> io::Result<bool> {
    match renameat_with(folder, from, folder, to, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL) => Ok(false),
        renamed => Ok(renamed.map(|()| true)?),
    }
}

/// Others make files with the names of disks, so such a name is taken by a link, which fails if one
/// has come first. Only agents make names with a [`Suffix`], and there the old name is the one that
/// others may take, so that change stays one atomic step.
fn rename_without_flag(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    ensure_free(folder, to)?;
    match Suffix::is_in(to) {
        true => rename_over(folder, from, to),
        false => rename_by_link(folder, from, to),
    }
}

fn rename_by_link(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    let inode = |name: &Path| statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).map(|it| it.st_ino);
    match linkat(folder, from, folder, to, AtFlags::empty()) {
        Ok(()) if inode(from)? == inode(to)? => return unlink(folder, from),
        // Some FUSE storage gives each name its own inode, by which no record would know the file.
        Ok(()) if Suffix::is_in(to) => unlink(folder, to)?,
        // Somebody may have moved another file to the name of the disk just now.
        Ok(()) => {
            let why = format!("{}; it may be a link to {}", in_the_way(to), from.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        Err(Errno::PERM | Errno::NOTSUP | Errno::NOSYS) => {}
        Err(Errno::EXIST) => {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, in_the_way(to)));
        }
        Err(why) => return Err(why.into()),
    }
    let why = format!(
        "a rename of {} could replace another file, because its storage has neither \
         RENAME_NOREPLACE nor usable hard links; keep disks on a file system such as ext4 or XFS",
        from.display()
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}

/// Fails if [`rename`] could not give the name of this disk to its copy. After a handover that
/// refusal would cost the VM, so it is tried first, with an empty file and the copy's hidden name.
pub fn try_rename(folder: &File, disk: &Path) -> io::Result<()> {
    let (from, to) = (Suffix::Link.of(disk), Suffix::Unfinished.of(disk));
    ensure_free(folder, &to)?;
    drop(create_anew(folder, &from)?);
    let renamed = rename_by_flag(folder, &from, &to)
        .and_then(|is_done| if is_done { Ok(()) } else { rename_by_link(folder, &from, &to) });
    let removed = unlink(folder, if renamed.is_ok() { &to } else { &from });
    renamed.and(removed)
}

/// Gives an image a second name, unless it is gone. Replaces no file. May be repeated.
pub fn link(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    let inode = |name: &Path| statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).map(|it| it.st_ino);
    match linkat(folder, from, folder, to, AtFlags::empty()) {
        Err(Errno::NOENT) if inode(from) == Err(Errno::NOENT) => Ok(()),
        Err(Errno::EXIST) if inode(from)? == inode(to)? => Ok(()),
        linked => Ok(linked?),
    }
}

/// Gives an open file without a name its first one. False if another file has that name.
pub fn link_open(file: &File, folder: &File, name: &Path) -> io::Result<bool> {
    match linkat(CWD, own_path(file.as_raw_fd()), folder, name, AtFlags::SYMLINK_FOLLOW) {
        Err(Errno::EXIST) => Ok(false),
        linked => Ok(linked.map(|()| true)?),
    }
}

/// Renames a file over another one. The caller must have proved that nobody needs the other one.
pub fn rename_over(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat(folder, from, folder, to)?)
}

/// Removes a name, if a file has it. The caller must have proved that nobody needs that file.
pub fn unlink(folder: &File, name: &Path) -> io::Result<()> {
    unless_missing(unlinkat(folder, name, AtFlags::empty())).map(drop)
}

/// Removes a folder of the agent's own with its images, if it exists. The caller must have proved
/// that nobody needs them.
pub fn unlink_all(folder: &Path) -> io::Result<()> {
    unless_missing(std::fs::remove_dir_all(folder)).map(drop)
}

/// Opens what a name leads to, for its lock.
pub fn open(folder: &File, name: &Path) -> io::Result<Option<File>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(unless_missing(openat(folder, name, flags, Mode::empty()))?.map(File::from))
}

/// Takes QEMU's lock on what a name leads to. Fails if that is in use.
pub fn lock(folder: &File, name: &Path, against: Against) -> io::Result<Option<Lock>> {
    let take = || open(folder, name)?.map(|image| Lock::take(image, against)).transpose();
    for pause in PAUSES {
        match take() {
            Err(error) if is_busy(&error) => sleep(pause),
            taken => return taken,
        }
    }
    take()
}

/// Deletes an image if nobody uses it, and if `is_untouched` confirms under the lock that nobody has
/// written it. False if there is no such file.
pub fn delete(
    folder: &File,
    name: &Path,
    is_untouched: impl Fn(&Metadata) -> bool,
) -> io::Result<bool> {
    Files::new(folder).at(Name::Aside, name).run(Copy::Surplus, &OneFile(is_untouched))?.strict()
}

/// Frees a name for a newer copy. The file there is [deleted](delete) if that is safe. Otherwise it
/// gets another name, which is given with the reason.
pub fn make_way(
    folder: &File,
    name: &Path,
    is_untouched: impl Fn(&Metadata) -> bool,
) -> io::Result<Option<(PathBuf, String)>> {
    let files = Files::new(folder).at(Name::Aside, name);
    let Done { mut spared, .. } = files.run(Copy::Superseded, &OneFile(is_untouched))?;
    Ok(spared.pop().map(|(other, why)| (other, why.to_string())))
}

#[cfg(test)]
pub mod tests {
    use std::any::Any;
    use std::cell::{Cell, OnceCell};
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::time::SystemTime;

    use rackferry_agent_core::disks::{Arrival, Whose};

    use super::*;
    use crate::host::storage::lock::tests::{unlocked_writer, writer};

    /// Does something to an image. What it gives lasts as long as its user does.
    pub type Deed = fn(&Path) -> Box<dyn Any>;

    /// What others may do to an image while no agent watches. Each test of a place that deletes
    /// images goes through all of them.
    pub const DEEDS: [(&str, Deed); 4] = [
        ("a QEMU has it", |path| Box::new(writer(path))),
        ("a QEMU has written it, and has ended", |path| {
            let_the_clock_tick();
            fs::write(path, fs::read(path).unwrap()).unwrap();
            Box::new(())
        }),
        ("cp -p has restored an older image of its size", |path| {
            let_the_clock_tick();
            fs::write(path, vec![7; fs::read(path).unwrap().len()]).unwrap();
            fs::File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            Box::new(())
        }),
        ("a new file has its name, and perhaps its inode", |path| {
            let_the_clock_tick();
            fs::remove_file(path).unwrap();
            fs::write(path, "theirs").unwrap();
            Box::new(())
        }),
    ];

    #[test]
    fn a_rename_replaces_no_file_with_or_without_the_flag() {
        for rename in [rename, rename_without_flag] {
            let temp = tempfile::tempdir().unwrap();
            let folder = File::open(temp.path()).unwrap();
            ["a", "b"].iter().for_each(|name| fs::write(temp.path().join(name), name).unwrap());
            let error = rename(&folder, "a".as_ref(), "b".as_ref()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
            rename(&folder, "a".as_ref(), "c".as_ref()).unwrap();
            assert_eq!(fs::read(temp.path().join("c")).unwrap(), b"a");
        }
    }

    #[test]
    fn a_disk_that_is_made_between_the_look_and_the_rename_stays() {
        let temp = tempfile::tempdir().unwrap();
        let folder = File::open(temp.path()).unwrap();
        let copy = Suffix::Unfinished.of("a".as_ref());
        fs::write(temp.path().join(&copy), "copy").unwrap();
        fs::write(temp.path().join("a"), "theirs").unwrap();
        let error = rename_by_link(&folder, &copy, "a".as_ref()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(temp.path().join("a")).unwrap(), b"theirs");
        rename_by_link(&folder, &copy, "b".as_ref()).unwrap();
        assert_eq!(fs::read(temp.path().join("b")).unwrap(), b"copy");
        assert!(is_free(&folder, &copy).unwrap());
    }

    #[test]
    fn a_rename_that_has_ended_after_its_link_is_finished() {
        let opened = Copy::Arriving { has_placeholder: true, stage: Arrival::Opened };
        let committed = Copy::Arriving { has_placeholder: false, stage: Arrival::Committed };
        let renames =
            [(Name::Blank, opened), (Name::Unfinished, committed), (Name::Aside, Copy::Recovered)];
        for (old, copy) in renames {
            // The file keeps its old name if that of the disk only leads to it, or is another file's.
            for kind in ["hard link", "symbolic link", "other file"] {
                let temp = tempfile::tempdir().unwrap();
                let (folder, at) = (File::open(temp.path()).unwrap(), |it| temp.path().join(it));
                fs::write(at("old"), "copy").unwrap();
                fs::hard_link(at("old"), at("an operator's link")).unwrap();
                match kind {
                    "hard link" => fs::hard_link(at("old"), at("disk")),
                    "symbolic link" => std::os::unix::fs::symlink("old", at("disk")),
                    _ => fs::write(at("disk"), "").and(fs::hard_link(at("disk"), at("second"))),
                }
                .unwrap();
                let files = Files::new(&folder).at(Name::Disk, "disk").at(old, "old");
                // This proof knows no copy, so the rule itself refuses each step.
                files.run(copy, &OneFile(|_: &Metadata| true)).unwrap_err();
                assert_eq!(at("old").exists(), kind != "hard link", "{old:?}, {kind}");
                assert!(at("disk").exists(), "{old:?}, {kind}");
            }
        }
    }

    #[test]
    fn a_kept_copy_is_not_deleted_to_make_way_for_a_symbolic_link_to_it() {
        /// As for a kept copy, the file is known under either name, and its seal holds.
        struct Sealed(u64);

        impl Proofs for Sealed {
            fn whose(&self, _: Name, about: &Metadata) -> Whose {
                if about.ino() == self.0 { Whose::Copy } else { Whose::Foreign }
            }

            fn prove(&self, _: Name, about: &Metadata) -> io::Result<()> {
                proof(about.ino() == self.0)
            }
        }

        let temp = tempfile::tempdir().unwrap();
        let folder = File::open(temp.path()).unwrap();
        let kept = Suffix::Backup.of(&temp.path().join("disk"));
        fs::write(&kept, "the last copy").unwrap();
        std::os::unix::fs::symlink(&kept, temp.path().join("disk")).unwrap();
        let sealed = Sealed(fs::metadata(&kept).unwrap().ino());
        let files = Files::new(&folder).at(Name::Disk, "disk");
        let files = files.at(Name::Aside, kept.file_name().unwrap());
        // On storage without locks, the lock on the disk counts as held but keeps nobody from it.
        drop(files.held(Name::Disk).run(Copy::Kept, &sealed));
        let names = crate::host::files::names_in(temp.path()).unwrap();
        assert_eq!(fs::read_to_string(&kept).ok().as_deref(), Some("the last copy"), "{names:?}");
    }

    #[test]
    fn without_the_flag_and_a_link_nothing_gets_the_name_of_a_disk() {
        let temp = tempfile::tempdir().unwrap();
        let folder = File::open(temp.path()).unwrap();
        // A link to a folder fails as each link does on storage that has none.
        fs::create_dir(temp.path().join("a")).unwrap();
        let error = rename_without_flag(&folder, "a".as_ref(), "b".as_ref()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        try_rename(&folder, "b".as_ref()).unwrap();
        assert_eq!(crate::host::files::names_in(temp.path()).unwrap(), ["a"]);
    }

    #[test]
    fn what_an_earlier_attempt_has_left_stays_unless_it_is_empty() {
        for left in ["", "written since"] {
            let temp = tempfile::tempdir().unwrap();
            fs::write(temp.path().join("a"), left).unwrap();
            let new = create_anew(&File::open(temp.path()).unwrap(), "a".as_ref()).unwrap();
            assert_eq!(new.metadata().unwrap().len(), 0);
            let kept = fs::read_to_string(temp.path().join("a+")).ok();
            assert_eq!(kept.as_deref(), Some(left).filter(|it| !it.is_empty()));
        }
    }

    #[test]
    fn an_image_stays_if_a_program_without_a_lock_comes_just_after_the_proof() {
        let opens: Deed = |path| Box::new(unlocked_writer(path));
        let deeds = DEEDS.into_iter().skip(1).chain([("dd has opened it", opens)]);
        for ((deed, act), is_hurried) in deeds.flat_map(|deed| [(deed, false), (deed, true)]) {
            let temp = tempfile::tempdir().unwrap();
            let (folder, path) = (File::open(temp.path()).unwrap(), temp.path().join("a"));
            fs::write(&path, "disk").unwrap();
            let (user, proofs) = (OnceCell::new(), Cell::new(0));
            // The second proof is the one under the lock.
            let is_untouched = |_: &Metadata| {
                if proofs.replace(proofs.get() + 1) == 1 {
                    user.get_or_init(|| act(&path));
                }
                true
            };
            let files = Files::new(&folder).at(Name::Aside, "a");
            let files = if is_hurried { files.hurried() } else { files };
            let done = files.run(Copy::Surplus, &OneFile(is_untouched)).unwrap();
            assert_eq!(done.spared.len(), 1, "{deed}");
            assert_eq!(crate::host::files::names_in(temp.path()).unwrap(), ["a"], "{deed}");
        }
    }

    #[test]
    fn an_image_with_the_longest_name_is_deleted() {
        let temp = tempfile::tempdir().unwrap();
        let name = "ä".repeat(127);
        fs::write(temp.path().join(&name), "disk").unwrap();
        assert!(delete(&File::open(temp.path()).unwrap(), name.as_ref(), |_| true).unwrap());
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_link_does_not_take_another_file_for_its_own() {
        let temp = tempfile::tempdir().unwrap();
        let folder = File::open(temp.path()).unwrap();
        ["a", "b"].iter().for_each(|name| fs::write(temp.path().join(name), name).unwrap());
        let works = |(from, to): (&str, &str)| link(&folder, from.as_ref(), to.as_ref()).is_ok();
        let found = [("a", "c"), ("a", "c"), ("b", "c"), ("gone", "d"), ("a", "no/d")].map(works);
        assert_eq!(found, [true, true, false, true, false]);
    }

    /// The times of files advance in steps of up to 10 ms.
    pub fn let_the_clock_tick() {
        std::thread::sleep(std::time::Duration::from_millis(25));
    }
}
