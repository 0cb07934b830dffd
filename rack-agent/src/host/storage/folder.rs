//! The safe ways to rename and to delete a local image in its folder (decision 114). All calls
//! block.

use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{
    AtFlags, Mode, OFlags, RenameFlags, linkat, openat, renameat, renameat_with, statat, unlinkat,
};
use rustix::io::Errno;

use super::lock::{Against, Lock, is_busy};
use crate::host::files::{unless_missing, with_suffix};

/// A QEMU that has just ended may hold its locks for a moment.
const PAUSES: [Duration; 4] = [Duration::from_millis(100); _];

/// What is said of a file that is where a copy would be.
pub fn in_the_way(path: &Path) -> String {
    format!("{} exists already, and is not overwritten", path.display())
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

/// Describes what a name leads to.
pub fn metadata(folder: &File, name: &Path) -> io::Result<Option<Metadata>> {
    let opened = openat(folder, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    unless_missing(opened)?.map(|it| File::from(it).metadata()).transpose()
}

/// Replaces no file.
pub fn rename(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(folder, from, folder, to, RenameFlags::NOREPLACE) {
        // ZFS before 2.2, NFS and much of FUSE lack the flag.
        Err(Errno::INVAL) => rename_without_flag(folder, from, to),
        renamed => Ok(renamed?),
    }
}

fn rename_without_flag(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    ensure_free(folder, to)?;
    Ok(renameat(folder, from, folder, to)?)
}

/// Gives an image a second name, unless it is gone. Replaces no file. May be repeated.
pub fn link(folder: &File, from: &Path, to: &Path) -> io::Result<()> {
    let inode = |name: &Path| statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).map(|it| it.st_ino);
    match linkat(folder, from, folder, to, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        Err(Errno::EXIST) if inode(from)? == inode(to)? => Ok(()),
        linked => Ok(linked?),
    }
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
    is_untouched: impl FnOnce(&Metadata) -> bool,
) -> io::Result<bool> {
    let Some(lock) = lock(folder, name, Against::Everybody)? else { return Ok(false) };
    if !is_untouched(&lock.metadata()?) {
        return Err(io::Error::other("somebody else may have written or replaced it"));
    }
    unlinkat(folder, name, AtFlags::empty())?;
    Ok(true)
}

/// Frees a name for a newer copy. The file there is [deleted](delete) if that is safe. Otherwise it
/// gets another name, which is given with the reason.
pub fn make_way(
    folder: &File,
    name: &Path,
    is_untouched: impl FnOnce(&Metadata) -> bool,
) -> io::Result<Option<(PathBuf, String)>> {
    let why = match delete(folder, name, is_untouched) {
        Ok(_) if is_free(folder, name)? => return Ok(None),
        Ok(_) => "it is a link to nothing".to_owned(),
        Err(why) => why.to_string(),
    };
    let mut other = with_suffix(name, "+");
    while !is_free(folder, &other)? {
        other = with_suffix(&other, "+");
    }
    rename(folder, name, &other)?;
    Ok(Some((other, format!("a newer copy has taken its name, and {why}"))))
}

#[cfg(test)]
pub mod tests {
    use std::any::Any;
    use std::fs;
    use std::time::SystemTime;

    use super::*;
    use crate::host::storage::lock::tests::writer;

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

    /// Each source file that renames, links or deletes within a folder by itself, and why that is
    /// safe. All others call this module.
    const PLACES: [(&str, &str); 6] = [
        ("host/storage/folder.rs", "it takes QEMU's lock, and asks for a proof"),
        ("host/storage/shared/folder.rs", "a swap on shared storage follows the core's rules"),
        ("libvirt/files/unnamed.rs", "a link replaces no file"),
        ("vm/copies/names.rs", "it replaces only a sealed placeholder, under QEMU's lock"),
        ("vm/manager/kept/mod.rs", "it deletes only the journal of its own pair"),
        ("vm/manager/moving_images/files.rs", "the agent's own QEMU still locks that copy"),
    ];

    #[test]
    fn only_the_known_places_rename_link_or_delete_in_a_folder() {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut grep = std::process::Command::new("grep");
        grep.args(["-rlE", r"(linkat|renameat|renameat_with)\("]).current_dir(sources);
        let found = String::from_utf8(grep.output().unwrap().stdout).unwrap();
        let mut found = Vec::from_iter(found.lines());
        found.sort_unstable();
        assert_eq!(found, PLACES.map(|(file, _)| file));
    }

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
    fn a_link_does_not_take_another_file_for_its_own() {
        let temp = tempfile::tempdir().unwrap();
        let folder = File::open(temp.path()).unwrap();
        ["a", "b"].iter().for_each(|name| fs::write(temp.path().join(name), name).unwrap());
        let works = |(from, to): (&str, &str)| link(&folder, from.as_ref(), to.as_ref()).is_ok();
        let found = [("a", "c"), ("a", "c"), ("b", "c"), ("gone", "d")].map(works);
        assert_eq!(found, [true, true, false, true]);
    }

    /// The times of files advance in steps of up to 10 ms.
    pub fn let_the_clock_tick() {
        std::thread::sleep(std::time::Duration::from_millis(25));
    }
}
