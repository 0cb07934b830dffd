//! Disks that QEMU copies along with a domain, as the phases of its migration name them.

use std::path::PathBuf;

use crate::moves::{text, uri};
use crate::wire::Parameter;

/// `NON_SHARED_DISK` and `NON_SHARED_SYNCHRONOUS_WRITES`: QEMU copies disks as well, and a guest cannot write faster than that.
const WITH_DISKS: u32 = 64 | 1 << 18;

/// Disks that QEMU copies along.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Disks {
    /// What libvirt calls them: `vda`.
    pub names: Vec<String>,
    /// What their contents go through: at the target its QEMU listens there, at the source an agent must.
    pub socket: PathBuf,
}

impl Disks {
    pub(crate) fn flag(&self) -> u32 {
        if self.names.is_empty() { 0 } else { WITH_DISKS }
    }

    pub(crate) fn named(&self) -> impl Iterator<Item = Parameter> {
        self.names.iter().map(|name| text("migrate_disks", name.clone()))
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = Parameter> {
        let way = (!self.names.is_empty()).then(|| text("disks_uri", uri(&self.socket)));
        self.named().chain(way)
    }
}
