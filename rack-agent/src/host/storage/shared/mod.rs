//! An image on shared storage, and the copy that a backup keeps beside it (decision 97). All of it
//! blocks.
//!
//! **Invariant:** the image's name leads to a whole disk, or to none.

pub mod cover;
mod folder;
#[cfg(test)]
mod tests;
pub mod watch;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rackferry_agent_core::protection::custody::Custody;
use rackferry_agent_core::protection::swap::{self, CopyName, Revoke, Swap};
use rustix::fs::{FlockOperation, OFlags, fcntl_lock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::users::{is_denied, permitted, run_as};
use super::version::Version;
use super::{access, image};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::user::User;
use folder::Folder;

/// Appended to the names of outdated images. They differ, because a replaced primary may have the
/// only copy of its last writes.
pub const OF_PRIMARY: &str = ".rackferry-stale";
pub const OF_BACKUP: &str = ".rackferry-backup";
/// The number of the pair follows these three. The first is a second name of a stale image that may
/// have confirmed writes, which keeps it when the next one takes its place.
pub const UNMERGED: &str = ".rackferry-stale-";
const COPY: &str = ".rackferry-copy-";
const MARKED: &str = ".rackferry-next-";
const IMAGE: &str = "";

/// A writable file that both hosts of a pair see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    /// As the VM's definition has it.
    pub path: PathBuf,
    /// Without links, which stay as they are.
    pub real: PathBuf,
    session: u64,
    /// Of the file that this host's QEMU writes.
    pub inode: u64,
    uid: u32,
    gid: u32,
    /// UEFI variables that no mirror writes.
    pub is_unmirrored: bool,
    /// Of a backup that has loaded: what it has seen of the primary's image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub custody: Option<Custody>,
    /// The image may have confirmed writes that the backup's copy lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ahead: bool,
    /// Somebody else has used the image, so the backup has not taken over, and its copy is kept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_refused: bool,
    /// The outdated images that lay beside it when the pair began. The pair may replace only these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    older: Vec<Version>,
}

impl SharedFile {
    pub fn find(path: &Path, session: u64) -> io::Result<Self> {
        let real = permitted(|| fs::canonicalize(path))?;
        let about = permitted(|| Folder::of(&real)?.open(IMAGE, OFlags::PATH)?.metadata())?;
        let (inode, uid, gid) = (about.ino(), about.uid(), about.gid());
        // A file that cannot be described is never replaced.
        let describe = |suffix| permitted(|| fs::metadata(with_suffix(&real, suffix))).ok();
        let older = [OF_PRIMARY, OF_BACKUP].into_iter().filter_map(describe);
        Ok(Self {
            older: older.map(|about| Version::of(&about)).collect(),
            path: path.to_owned(),
            real,
            session,
            inode,
            uid,
            gid,
            is_unmirrored: false,
            custody: None,
            is_ahead: false,
            is_refused: false,
        })
    }

    /// The image's user and group.
    pub fn owner(&self) -> (u32, u32) {
        (self.uid, self.gid)
    }

    pub fn copy_path(&self) -> PathBuf {
        with_suffix(&self.real, &self.numbered(COPY))
    }

    /// Creates the copy with the image's owner and rights, and gives its inode. `format` gets the
    /// image and the copy.
    pub fn create_copy(
        &self,
        format: impl FnOnce(&File, &File) -> io::Result<()>,
    ) -> io::Result<u64> {
        let image = self.in_folder(|folder| folder.open(IMAGE, OFlags::RDONLY))?;
        let name = self.numbered(COPY);
        let copy = self.in_folder(|folder| {
            let copy = folder.open(&name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
            let ready = self.give_rights(&image, &copy).and_then(|()| folder.try_link(&name));
            // With `root_squash`, the owner tries next.
            ready.map(|()| copy).or_else(|error| folder.remove(&name).and(Err(error)))
        })?;
        format(&image, &copy)?;
        copy.sync_all()?;
        self.in_folder(|folder| folder.sync().and(Ok(copy.metadata()?.ino())))
    }

    fn give_rights(&self, image: &File, copy: &File) -> io::Result<()> {
        fchown(copy, Some(self.uid), Some(self.gid))?;
        copy.set_permissions(Permissions::from_mode(image.metadata()?.mode() & 0o777))?;
        access::copy_lists(image, copy)
    }

    pub fn has_copy(&self) -> io::Result<bool> {
        self.in_folder(|folder| Ok(folder.inode(&self.numbered(COPY))?.is_some()))
    }

    /// Whether this host's file has the image's name.
    pub fn is_in_place(&self) -> io::Result<bool> {
        self.in_folder(|folder| Ok(folder.inode(IMAGE)? == Some(self.inode)))
    }

    /// Removes what the backups of earlier pairs have left, whose hosts may never return.
    pub fn remove_older_copies(&self) -> io::Result<()> {
        self.in_folder(|folder| {
            let older = folder.sessions(COPY)?.into_iter().filter(|it| *it < self.session);
            older.map(|it| format!("{COPY}{it}")).try_for_each(|name| folder.remove(&name))
        })
    }

    fn copy_name(&self) -> io::Result<CopyName> {
        let names = [
            (self.numbered(COPY), CopyName::Own),
            (self.numbered(MARKED), CopyName::Marked),
            (IMAGE.to_owned(), CopyName::Placed),
        ];
        self.in_folder(|folder| {
            for (suffix, name) in &names {
                if folder.inode(suffix)? == Some(self.inode) {
                    return Ok(*name);
                }
            }
            Ok(CopyName::Missing)
        })
    }

    fn mark(&self) -> io::Result<()> {
        self.in_folder(|folder| folder.rename(&self.numbered(COPY), &self.numbered(MARKED)))
    }

    /// Where the image stays after the swap, if it [is ahead](Self::is_ahead).
    pub fn unmerged_path(&self) -> Option<PathBuf> {
        self.is_ahead.then(|| with_suffix(&self.real, &self.numbered(UNMERGED)))
    }

    fn keep_unmerged(&self) -> io::Result<()> {
        let name = self.numbered(UNMERGED);
        self.in_folder(|folder| {
            if folder.inode(IMAGE)?.is_some_and(|it| it != self.inode)
                && folder.inode(&name)?.is_none()
            {
                folder.link(IMAGE, &name)?;
            }
            folder.sync()
        })
    }

    /// Takes the image's name away, so that nothing boots it beside the copy of another disk.
    fn vacate(&self) -> io::Result<()> {
        self.in_folder(|folder| {
            if folder.inode(IMAGE)?.is_none() {
                return Ok(());
            }
            // A rename between two names of one file does nothing.
            self.make_way(folder, OF_PRIMARY)?;
            folder.rename(IMAGE, OF_PRIMARY)
        })
    }

    /// Frees the name of an outdated image. If somebody has used that file since the pair began, and
    /// it has no other name, it gets one.
    fn make_way(&self, folder: &Folder, suffix: &str) -> io::Result<()> {
        if folder.inode(suffix)?.is_none() {
            return Ok(());
        }
        let about = folder.open(suffix, OFlags::PATH).and_then(|file| file.metadata());
        let is_unused = |about: &fs::Metadata| {
            self.older.contains(&Version::of(about))
                && !folder.open(suffix, OFlags::RDWR).is_ok_and(is_locked)
        };
        if about.is_ok_and(|about| about.nlink() > 1 || is_unused(&about)) {
            return folder.remove(suffix);
        }
        let mut other = format!("{suffix}+");
        while folder.inode(&other)?.is_some() {
            other.push('+');
        }
        folder.rename(suffix, &other)
    }

    /// The outdated images beside this one that have made way for newer ones.
    pub fn displaced(&self) -> io::Result<Vec<PathBuf>> {
        self.in_folder(|folder| {
            let mut found = Vec::new();
            for suffix in [OF_PRIMARY, OF_BACKUP] {
                let mut other = format!("{suffix}+");
                while folder.inode(&other)?.is_some() {
                    found.push(with_suffix(&self.real, &other));
                    other.push('+');
                }
            }
            Ok(found)
        })
    }

    /// NFS cannot exchange two names, so the image gets its second name before it loses the first.
    fn place(&self, from: CopyName) -> io::Result<()> {
        let from = self.numbered(if from == CopyName::Marked { MARKED } else { COPY });
        self.in_folder(|folder| {
            if folder.inode(IMAGE)?.is_some() {
                if self.is_unmirrored {
                    update(
                        &folder.open(IMAGE, OFlags::RDONLY)?,
                        &folder.open(&from, OFlags::RDWR)?,
                    )?;
                }
                self.make_way(folder, OF_PRIMARY)?;
                folder.link(IMAGE, OF_PRIMARY)?;
                rackferry_hold::hold!(blocking ImageLinked);
            }
            folder.rename(&from, IMAGE)
        })
    }

    /// True if the copy is kept although it is not `wanted`: its image is gone, or a QEMU has it.
    fn give_up(&self, is_wanted: bool) -> io::Result<bool> {
        let name = self.numbered(COPY);
        self.in_folder(|folder| {
            let Some(copy) = unless_missing(folder.open(&name, OFlags::RDWR))? else {
                return Ok(false);
            };
            let is_used = is_locked(copy);
            let is_wanted = is_wanted || self.is_refused;
            if is_wanted || is_used || folder.inode(IMAGE)?.is_none() {
                self.make_way(folder, OF_BACKUP)?;
                return folder.rename(&name, OF_BACKUP).map(|()| !is_wanted);
            }
            folder.remove(&name).map(|()| false)
        })
    }

    fn numbered(&self, suffix: &str) -> String {
        format!("{suffix}{}", self.session)
    }

    /// As the agent, and if the storage denies that, as the image's owner.
    fn in_folder<T: Send>(&self, work: impl Fn(&Folder) -> io::Result<T> + Sync) -> io::Result<T> {
        let call = || work(&Folder::of(&self.real)?);
        let own = call();
        if is_denied(&own) { run_as(User { uid: self.uid, gid: self.gid }, call) } else { own }
    }
}

fn is_locked(file: File) -> bool {
    let lock = fcntl_lock(file, FlockOperation::NonBlockingLockExclusive);
    matches!(lock, Err(Errno::AGAIN | Errno::ACCESS))
}

/// QEMU writes the variables from its memory when it resumes, but it may die before that. It has
/// cached the tables of a qcow2 file.
fn update(mut image: &File, mut copy: &File) -> io::Result<()> {
    if !image::is_qcow2(image)? {
        io::copy(&mut image, &mut copy)?;
    }
    copy.sync_all()
}

/// Whether this is the name of a copy or an outdated image that a pair has made.
pub fn is_copy(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    [COPY, MARKED, OF_PRIMARY, OF_BACKUP].iter().any(|suffix| name.contains(suffix))
}

/// Refuses an image, local or shared, beside which a pair cannot name its files.
pub fn ensure_room_for_suffix(path: &Path) -> io::Result<()> {
    /// Of 255, the rest is for `.rackferry-journal-N`.
    const NAME_BYTES: usize = 225;
    let real = permitted(|| fs::canonicalize(path))?;
    if [path, &real].iter().filter_map(|it| it.file_name()).all(|it| it.len() <= NAME_BYTES) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the names of its copies would be too long; give it a name of at most {NAME_BYTES} bytes"
    )))
}

/// Gives a backup's copies the names of their images. May be repeated.
pub fn put_in_place(files: &[SharedFile]) -> io::Result<()> {
    files.iter().filter(|file| file.is_ahead).try_for_each(SharedFile::keep_unmerged)?;
    while swap_once(files)? {
        rackferry_hold::hold!(blocking SwapStepped);
    }
    Ok(())
}

/// False if nothing was left to do.
fn swap_once(files: &[SharedFile]) -> io::Result<bool> {
    let mut files = Vec::from_iter(files);
    files.sort_by_key(|file| &file.real);
    let names = files.iter().map(|file| file.copy_name()).collect::<io::Result<Vec<_>>>()?;
    match swap::swap(&names) {
        Swap::Mark(disk) => files[disk].mark()?,
        Swap::Place(disk) => {
            // libvirt would make new UEFI variables.
            let is_disk = |at: &usize| !files[*at].is_unmirrored;
            let later = (disk + 1..files.len()).filter(|at| is_disk(&disk) && is_disk(at));
            later
                .filter(|at| names[*at] == CopyName::Marked)
                .try_for_each(|at| files[at].vacate())?;
            files[disk].place(names[disk])?;
        }
        // An earlier agent may have ended between a rename and its flush.
        Swap::Run => {
            return files.iter().try_for_each(|it| it.in_folder(Folder::sync)).and(Ok(false));
        }
        Swap::Lost(disk) => {
            return Err(io::Error::other(format!(
                "{} was deleted or replaced, so the backup cannot run; end it with \
                 rackferry-agent vm destroy --force, and boot the VM unless it runs elsewhere",
                files[disk].copy_path().display()
            )));
        }
    }
    Ok(true)
}

/// Deletes the copies of a backup that will not run, or renames them if they are wanted. True if
/// one stays that is not. May be repeated.
pub fn give_up(files: &[SharedFile], are_wanted: bool) -> io::Result<bool> {
    let names = files.iter().map(SharedFile::copy_name).collect::<io::Result<Vec<_>>>()?;
    if matches!(swap::revoke(&names), Revoke::HalfSwapped(_)) {
        return Ok(true);
    }
    files.iter().try_fold(false, |stays, file| Ok(file.give_up(are_wanted)? || stays))
}

/// Makes sure that these images are of one moment, and that no backup replaces them any more.
pub fn revoke_copies(paths: &[PathBuf]) -> io::Result<()> {
    let mut copies = Vec::new();
    for path in paths {
        ensure_named(path)?;
        // No pair can have had such a file, and the boot says what is wrong with it.
        let file = match SharedFile::find(path, 0) {
            Err(error) if folder::is_unfit(&error) => continue,
            file => file?,
        };
        // The image's owner may have no access to the folder.
        let list = |suffix: &str| permitted(|| Folder::of(&file.real)?.sessions(suffix));
        let sessions = list(COPY)?.into_iter().chain(list(MARKED)?);
        copies.extend(sessions.map(|session| SharedFile { session, ..file.clone() }));
    }
    copies.sort_by(|one, other| one.real.cmp(&other.real));
    let name = |file: &SharedFile| {
        let has = |suffix| file.in_folder(|it| Ok(it.inode(&file.numbered(suffix))?.is_some()));
        Ok(match (has(COPY)?, has(MARKED)?) {
            (_, true) => CopyName::Marked,
            (true, _) => CopyName::Own,
            _ => CopyName::Missing,
        })
    };
    loop {
        match swap::revoke(&copies.iter().map(name).collect::<io::Result<Vec<_>>>()?) {
            Revoke::Remove(at) => {
                copies[at].in_folder(|it| it.remove(&copies[at].numbered(COPY)))?
            }
            Revoke::Done => return Ok(()),
            Revoke::HalfSwapped(at) => {
                let [marked, copy] = [MARKED, COPY].map(|suffix| copies[at].numbered(suffix));
                return Err(io::Error::other(format!(
                    "a failover has ended before all disks were in place; unless the VM has run \
                     since, rename each PATH{marked} and PATH{copy} to PATH, else delete them"
                )));
            }
        }
    }
}

/// The inode of an image, if the last failover has put it in the place of `earlier`.
pub fn successor(path: &Path, earlier: u64) -> io::Result<Option<u64>> {
    let file = match SharedFile::find(path, 0) {
        Err(error) if folder::is_unfit(&error) => return ensure_named(path).map(|()| None),
        file => file?,
    };
    let stale = permitted(|| Folder::of(&file.real)?.inode(OF_PRIMARY))?;
    Ok((stale == Some(earlier)).then_some(file.inode))
}

/// Explains an image that a swap has left without its name: NFS first renames a file that is in use
/// to `.nfsN`. The boot says what else is wrong with it.
pub fn ensure_named(path: &Path) -> io::Result<()> {
    const LINKS: usize = 40;
    let find = || -> io::Result<Option<(PathBuf, String)>> {
        if path.try_exists()? {
            return Ok(None);
        }
        let follow = |it: &PathBuf| Some(it.parent()?.join(fs::read_link(it).ok()?));
        let last = std::iter::successors(Some(path.to_owned()), follow).take(LINKS).last();
        let last = last.unwrap_or_default();
        let Some((parent, name)) = last.parent().zip(last.file_name()) else { return Ok(None) };
        let real = fs::canonicalize(parent)?.join(name);
        let folder = Folder::of(&real)?;
        for suffix in [MARKED, COPY] {
            if let Some(session) = folder.sessions(suffix)?.into_iter().max() {
                return Ok(folder.inode(OF_PRIMARY)?.map(|_| (real, format!("{suffix}{session}"))));
            }
        }
        Ok(None)
    };
    let Ok(Some((real, suffix))) = permitted(find) else { return Ok(()) };
    Err(io::Error::other(format!(
        "{0} is missing; if a failover was interrupted, the former image is {0}{OF_PRIMARY}; to \
         complete it, rename PATH{suffix} to PATH for each disk of the VM",
        real.display()
    )))
}
