//! Disks that are this host's own.

use std::path::{Path, PathBuf};

use super::Libvirt;

impl Libvirt {
    /// Whether a disk's name lies in one of [`Libvirt::local_disks`].
    #[must_use]
    pub fn is_local(&self, path: &Path) -> bool {
        self.local_disks().iter().any(|folder| path.starts_with(folder))
    }

    /// Folders whose disks are this host's own.
    #[must_use]
    pub fn local_disks(&self) -> &[PathBuf] {
        &self.settings.local_disks
    }
}
