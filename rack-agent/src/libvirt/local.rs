//! Disks that are this host's own.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::Libvirt;
use crate::host::files::unless_missing;
use crate::host::storage::disk_identity::place;
use crate::host::storage::users::permitted;

impl Libvirt {
    /// Whether a disk's name lies in one of [`Libvirt::local_disks`].
    #[must_use]
    pub fn is_local(&self, path: &Path) -> bool {
        self.folder_of(path).is_some()
    }

    /// Folders whose disks are this host's own.
    #[must_use]
    pub fn local_disks(&self) -> &[PathBuf] {
        &self.settings.local_disks
    }

    /// The nearest one.
    pub(super) fn folder_of(&self, path: &Path) -> Option<&PathBuf> {
        self.local_disks().iter().filter(|folder| path.starts_with(folder)).max()
    }
}

/// The folder's own file system counts whatever its kind: the settings say so. Blocks.
pub(super) fn is_own(folder: &Path, path: &Path) -> io::Result<bool> {
    for path in path.ancestors().take_while(|path| path.starts_with(folder)) {
        let Some(place) = unless_missing(place(path))? else { continue };
        let device = |path| permitted(|| fs::metadata(path)).map(|about| about.dev());
        let is_beside = device(path)? == device(folder)?;
        return Ok(!place.is_device && (is_beside || !place.is_shared()));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn another_kind_of_storage_below_a_folder_is_not_the_hosts_own() {
        let temp = tempfile::tempdir().unwrap();
        let is = |name: &str| is_own(temp.path(), &temp.path().join(name)).unwrap();
        // Any file system that is not known to be local counts as shared.
        symlink("/proc", temp.path().join("shared")).unwrap();
        fs::write(temp.path().join("a.img"), "").unwrap();
        assert!(is("a.img") && is("new/b.img"));
        assert!(!is("shared/version") && !is("shared/new.img"));
        assert!(is_own("/proc".as_ref(), "/proc/version".as_ref()).unwrap(), "it is named itself");
    }
}
