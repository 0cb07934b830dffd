//! Owners of a domain's files. libvirt gives them to QEMU's user while the domain runs, and takes
//! them back when a QEMU ends in any other way than by a migration: also from the other host's
//! QEMU, if the files are shared.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, chownat, open};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::FILES_WITHIN;
use crate::host::files::uncached_metadata;
use crate::host::process::Process;
use crate::host::storage::disk_identity::place;
use crate::host::storage::users::permitted;
use crate::host::storage::version::ImageMark;
use crate::host::storage::{Storage, StorageError, real};
use crate::metrics::Fallback;

/// The owners of the files that the two hosts of a migration may share.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owners(Vec<Owner>);

impl Owners {
    /// Lists the files that a QEMU has open and owns, without `copied` ones: those are not shared.
    /// Nor are a backup's local files, such as its console log: a storage server keeps no backups
    /// for its clients.
    pub(super) async fn of(
        pid: u32,
        copied: Vec<PathBuf>,
        is_backup: bool,
        storage: &Storage,
    ) -> Result<Self, StorageError> {
        let folder = Process::of(pid).folder().to_owned();
        let list = move |_: &Path| {
            let mut owners = of_process(&Process::of(pid), &copied)?;
            owners.retain(|it| !(is_backup && place(&it.path).is_ok_and(|at| !at.is_shared())));
            Ok(Self(owners))
        };
        storage.ask_within(FILES_WITHIN, &folder, list).await
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Gives each file of a VM back to its owner, if another one has it.
    pub async fn restore(&self, vm: &str, storage: &Storage) {
        for owner in &self.0 {
            let path = owner.path.display();
            let kept = owner.clone();
            match storage.ask_within(FILES_WITHIN, &owner.path, move |at| kept.restore(at)).await {
                Ok(true) => Fallback::FileOwner.report(vm, path),
                Ok(false) => {}
                Err(error) => warn!(vm, %path, %error, "the owner of a file is not checked"),
            }
        }
    }
}

/// A file, and who owned it while the domain ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    path: PathBuf,
    inode: u64,
    /// Tells the file from a new one with its inode. Earlier agents have not noted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    created: Option<SystemTime>,
    uid: u32,
    gid: u32,
}

/// The files that a process has open and owns. Blocks.
fn of_process(process: &Process, copied: &[PathBuf]) -> io::Result<Vec<Owner>> {
    let user = process.metadata()?.uid();
    // One that was deleted has no owner to keep.
    let copied: Vec<_> = copied.iter().filter_map(|path| real(path)).collect();
    let mut owners = Vec::new();
    for open in process.descriptors()? {
        // QEMU closes files at any time.
        let (Ok(path), Ok(about)) = (open.name(), fs::metadata(open.link())) else { continue };
        let is_image = about.is_file() && about.nlink() > 0 && path.to_str().is_some();
        let owner = Owner {
            path,
            inode: about.ino(),
            created: about.created().ok(),
            uid: about.uid(),
            gid: about.gid(),
        };
        if is_image
            && owner.uid == user
            && !copied.contains(&owner.path)
            && !owners.contains(&owner)
        {
            owners.push(owner);
        }
    }
    Ok(owners)
}

impl Owner {
    /// Gives the file back to its owner; true if another one had it. Blocks.
    fn restore(&self, path: &Path) -> io::Result<bool> {
        // QEMU's user may have put something else in its place.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = match permitted(|| Ok(open(path, flags, Mode::empty())?)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            file => File::from(file?),
        };
        let now = uncached_metadata(&file)?;
        let is_same = ImageMark::noted(self.inode, self.created).is_same_file(&now);
        if !is_same || (now.uid(), now.gid()) == (self.uid, self.gid) {
            return Ok(false);
        }
        let uid = Uid::from_raw(self.uid);
        let gid = Gid::from_raw(self.gid);
        chownat(&file, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    #[test]
    fn only_the_file_that_was_open_gets_its_owner_back() {
        let folder = tempfile::tempdir().unwrap();
        let [shared, copied, other] = ["shared", "copied", "other"]
            .map(|name| folder.path().canonicalize().unwrap().join(name));
        let _open = [&shared, &copied].map(|path| fs::File::create(path).unwrap());
        let mut owners = of_process(&Process::own(), std::slice::from_ref(&copied)).unwrap();
        owners.retain(|owner| owner.path.parent() == shared.parent());
        let [owner] = &owners[..] else { panic!("{owners:?}") };
        assert_eq!(owner.path, shared);
        assert!(!owner.restore(&shared).unwrap());
        if rustix::process::geteuid().is_root() {
            chown(&shared, Some(7), Some(7)).unwrap();
            symlink(&shared, &other).unwrap();
            assert!(!owner.restore(&other).unwrap(), "a link is not followed");
            let earlier = Owner { created: Some(SystemTime::UNIX_EPOCH), ..owner.clone() };
            assert!(!earlier.restore(&shared).unwrap(), "a new file has its inode");
            assert!(owner.restore(&shared).unwrap());
            assert_eq!(fs::metadata(&shared).unwrap().uid(), owner.uid);
        }
    }
}
