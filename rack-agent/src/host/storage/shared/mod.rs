//! An image on shared storage, and the copy that a backup keeps beside it (decision 97). All of it
//! blocks.
//!
//! **Invariant:** the image's name leads to a whole disk, or to none.

pub mod cover;
mod folder;
mod swap;
#[cfg(test)]
mod tests;
pub mod watch;

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rackferry_agent_core::protection::custody::Custody;
use rackferry_agent_core::protection::swap::{CopyName, Revoke, revoke};
use rackferry_migrator::replication::Unfit;
use rustix::fs::{FlockOperation, OFlags, fcntl_lock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::access;
use super::folder::Suffix;
use super::lock::Lock;
use super::users::{is_denied, permitted, run_as};
use super::version::Version;
use crate::host::files::{unless_missing, with_suffix};
use crate::host::user::User;
use folder::Folder;
pub use swap::put_in_place;

/// Appended to the names of outdated images. They differ, because a replaced primary may have the
/// only copy of its last writes.
pub const OF_PRIMARY: &str = Suffix::Stale.text();
pub const OF_BACKUP: &str = Suffix::Backup.text();
/// The number of the pair follows these three. The first is a second name of a stale image that may
/// have confirmed writes, which keeps it when the next one takes its place.
pub const UNMERGED: &str = Suffix::Unmerged.text();
const COPY: &str = Suffix::Copy.text();
const MARKED: &str = Suffix::Next.text();
const IMAGE: &str = "";

/// Whether a copy is still as its backup has left it.
pub type Proof<'a> = &'a (dyn Fn(&Metadata) -> bool + Sync);

/// A writable file that both hosts of a pair see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    /// The image's path in the VM's definition.
    pub path: PathBuf,
    /// The image's path without symbolic links, which a swap leaves as they are.
    pub real: PathBuf,
    session: u64,
    /// The inode of the file that this host's QEMU writes.
    pub inode: u64,
    uid: u32,
    gid: u32,
    /// UEFI variables that no mirror writes.
    pub is_unmirrored: bool,
    /// What a backup that has loaded has seen of the primary's image.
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
        if let Err(error) = format(&image, &copy).and_then(|()| copy.sync_all()) {
            // Without its inode, nothing could prove later that the file is this pair's.
            return self.in_folder(|folder| folder.remove(&name)).and(Err(error));
        }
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

    /// The copies of earlier pairs. Only the host that has made one can know what has become of it,
    /// so no other host deletes it (decision 166).
    pub fn older_copies(&self) -> io::Result<Vec<PathBuf>> {
        let sessions = self.in_folder(|folder| folder.sessions(COPY))?;
        let older = sessions.into_iter().filter(|it| *it < self.session);
        Ok(older.map(|session| Suffix::Copy.numbered(&self.real, session)).collect())
    }

    /// Where the image stays after the swap, if it [is ahead](Self::is_ahead).
    pub fn unmerged_path(&self) -> Option<PathBuf> {
        self.is_ahead.then(|| with_suffix(&self.real, &self.numbered(UNMERGED)))
    }

    /// Deletes the outdated images beside this one that have made way for newer ones, and gives those
    /// that must stay, each with the reason. That reads the whole folder, so a failover leaves it until
    /// its guest runs.
    pub fn clear_displaced(&self) -> io::Result<Vec<(PathBuf, io::Error)>> {
        self.in_folder(|folder| {
            let mut found = Vec::new();
            for suffix in [OF_PRIMARY, OF_BACKUP, &self.numbered(UNMERGED)] {
                let mut other = format!("{suffix}+");
                while folder.inode(&other)?.is_some() {
                    if let Some(why) = self.delete_older(folder, &other)? {
                        found.push((with_suffix(&self.real, &other), why));
                    }
                    other.push('+');
                }
            }
            Ok(found)
        })
    }

    /// The suffix that the copy has now. A boot from the image has appended `+`.
    fn present_suffix(&self) -> io::Result<String> {
        let own = self.numbered(COPY);
        let revoked = format!("{own}+");
        let is_revoked = self.in_folder(|folder| folder.inode(&revoked))? == Some(self.inode);
        Ok(if is_revoked { revoked } else { own })
    }

    /// Describes the file that has the name of the copy.
    pub fn describe_copy(&self) -> io::Result<Option<Metadata>> {
        let name = self.present_suffix()?;
        // Only opening a file makes NFS ask for its present time.
        unless_missing(self.in_folder(|folder| folder.open(&name, OFlags::RDONLY)?.metadata()))
    }

    /// Keeps all QEMUs but the one that has the copy from writing it.
    pub fn lock_copy(&self) -> io::Result<Lock> {
        let name = self.present_suffix()?;
        Lock::against_later_writers(self.in_folder(|folder| folder.open(&name, OFlags::RDONLY))?)
    }

    /// The path of the copy, if somebody else may have written or replaced it.
    pub fn used_copy(&self, proof: Proof<'_>) -> io::Result<Option<PathBuf>> {
        match self.describe_copy()? {
            Some(about) if !self.is_untouched(&about, proof) => {
                Ok(Some(with_suffix(&self.real, &self.present_suffix()?)))
            }
            _ => Ok(None),
        }
    }

    fn is_untouched(&self, about: &Metadata, proof: Proof<'_>) -> bool {
        about.ino() == self.inode && proof(about)
    }

    /// True if the copy is kept although it is not `wanted`: its image is gone, or somebody uses it
    /// or has used it.
    fn give_up(&self, is_wanted: bool, proof: Proof<'_>) -> io::Result<bool> {
        let is_wanted = is_wanted || self.is_refused;
        // A used copy keeps its name: a definition may have that, and no later pair replaces it.
        if !is_wanted && self.used_copy(proof)?.is_some() {
            return Ok(true);
        }
        let name = self.present_suffix()?;
        let stays = self.in_folder(|folder| {
            let Some(copy) = unless_missing(folder.open(&name, OFlags::RDWR))? else {
                return Ok(false);
            };
            let is_needed = is_wanted || is_locked(copy) || folder.inode(IMAGE)?.is_none();
            Ok(is_needed
                || folder.delete(&name, |about| self.is_untouched(about, proof))?.is_some())
        })?;
        if stays {
            self.in_folder(|folder| self.delete_older(folder, OF_BACKUP))?;
            self.in_folder(|folder| folder.make_way(OF_BACKUP))?;
            self.in_folder(|folder| folder.rename(&name, OF_BACKUP))?;
        }
        Ok(stays && !is_wanted)
    }

    /// Deletes an outdated image, unless somebody may have used it since the pair began. Gives the
    /// reason if it stays.
    fn delete_older(&self, folder: &Folder, suffix: &str) -> io::Result<Option<io::Error>> {
        let is_older = |about: &Metadata| self.older.contains(&Version::of(about));
        // Some NFS 3 servers hide a QEMU's locks from a test, but refuse a write lock (decision 102).
        if folder.open(suffix, OFlags::RDWR).is_ok_and(is_locked) {
            return Ok(Some(io::Error::other("a program has locked it")));
        }
        // A symbolic link cannot be opened, and stays.
        let about = folder.open(suffix, OFlags::PATH).and_then(|file| file.metadata());
        match about.is_ok_and(|it| is_older(&it)) {
            true => folder.delete(suffix, is_older),
            false => Ok(Some(io::Error::other("somebody may have used it"))),
        }
    }

    fn numbered(&self, suffix: &str) -> String {
        format!("{suffix}{}", self.session)
    }

    /// Does `work` as the agent, and if the storage denies that, as the image's owner.
    fn in_folder<T: Send>(&self, work: impl Fn(&Folder) -> io::Result<T> + Sync) -> io::Result<T> {
        let call = || work(&Folder::of(&self.real)?);
        let own = call();
        let owner = User { uid: self.uid, gid: self.gid };
        if is_denied(&own) || may_hide_denial(&own) { run_as(owner, call) } else { own }
    }
}

/// To rename a file over an open one, Linux's NFS client first renames the open one. If the server
/// denies that, the client says only that the file is busy, by a code that depends on its version.
fn may_hide_denial<T>(result: &io::Result<T>) -> bool {
    let code = result.as_ref().err().and_then(Errno::from_io_error);
    matches!(code, Some(Errno::BUSY | Errno::TXTBSY))
}

fn is_locked(file: File) -> bool {
    let lock = fcntl_lock(file, FlockOperation::NonBlockingLockExclusive);
    matches!(lock, Err(Errno::AGAIN | Errno::ACCESS))
}

/// Whether this is the name of a copy or an outdated image that a pair has made.
pub fn is_copy(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    [COPY, MARKED, OF_PRIMARY, OF_BACKUP].iter().any(|suffix| name.contains(suffix))
}

/// Refuses an image, local or shared, beside which a pair or a migration cannot name its files.
pub fn ensure_room_for_suffix(path: &Path) -> io::Result<()> {
    /// The rest of a name's 255 bytes is for `.rackferry-journal-N`.
    const NAME_BYTES: usize = 225;
    let real = permitted(|| fs::canonicalize(path))?;
    if [path, &real].iter().filter_map(|it| it.file_name()).all(|it| it.len() <= NAME_BYTES) {
        return Ok(());
    }
    Err(io::Error::other(Unfit::new(
        "the names of its copies would be too long",
        format!("give it a name of at most {NAME_BYTES} bytes"),
    )))
}

/// Deletes the copies of a backup that will not run, or renames them if they are wanted. True if
/// one stays that is not. May be repeated.
pub fn give_up(files: &[SharedFile], are_wanted: bool, proof: Proof<'_>) -> io::Result<bool> {
    let names = files.iter().map(SharedFile::copy_name).collect::<io::Result<Vec<_>>>()?;
    if matches!(revoke(&names), Revoke::HalfSwapped(_)) {
        return Ok(true);
    }
    files.iter().try_fold(false, |stays, file| Ok(file.give_up(are_wanted, proof)? || stays))
}

/// Makes sure that these images are of one moment, and that no backup replaces them any more. A
/// backup's copy only loses its name for that (decision 166). Gives the new paths of the copies.
pub fn revoke_copies(paths: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let (mut copies, mut revoked) = (Vec::new(), Vec::new());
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
        match revoke(&copies.iter().map(name).collect::<io::Result<Vec<_>>>()?) {
            Revoke::Remove(at) => {
                let copy = &copies[at];
                // Its backup may have renamed or deleted it meanwhile.
                let other = unless_missing(copy.in_folder(|it| it.displace(&copy.numbered(COPY))))?;
                revoked.extend(other.map(|name| copy.real.with_file_name(name)));
            }
            Revoke::Done => return Ok(revoked),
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
