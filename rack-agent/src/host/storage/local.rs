//! Whether a disk in a folder of local disks is this host's own.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::disk_identity::place;
use super::users::permitted;
use super::{Storage, StorageError};
use crate::host::files::unless_missing;

impl Storage {
    /// Judges by the nearest of `folders`. The disk need not exist. Cancel safe.
    pub(crate) async fn is_own(
        &self,
        folders: &[PathBuf],
        path: &Path,
    ) -> Result<bool, StorageError> {
        let nearest = folders.iter().filter(|folder| path.starts_with(folder)).max().cloned();
        let Some(folder) = nearest else { return Ok(false) };
        self.ask(path, move |path| is_own(&folder, path)).await
    }
}

/// The folder's own file system counts whatever its kind: the settings say so. Blocks.
fn is_own(folder: &Path, path: &Path) -> io::Result<bool> {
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
