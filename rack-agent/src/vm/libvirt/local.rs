//! Disks that are this host's own.

use std::path::{Path, PathBuf};

use rackferry_libvirt::domain::Image;

use super::Libvirt;

impl Libvirt {
    /// Whether a disk is this host's own by its folder, so that it is copied along.
    #[must_use]
    pub fn is_local(&self, path: &Path) -> bool {
        self.local_disks().iter().any(|folder| path.starts_with(folder))
    }

    /// Those of a domain's disks that are copied along with it: the host's own that are written.
    #[must_use]
    pub fn copied(&self, mut disks: Vec<Image>) -> Vec<Image> {
        disks.retain(|disk| !disk.readonly && self.is_local(&disk.path));
        disks
    }

    /// Folders whose disks are this host's own.
    #[must_use]
    pub fn local_disks(&self) -> &[PathBuf] {
        &self.settings.local_disks
    }
}
