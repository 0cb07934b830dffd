//! The disks of a domain, and those that QEMU copies along as the phases of its migration name
//! them.

pub(crate) mod drives;
mod pools;
mod remote;

use std::path::PathBuf;

use crate::moves::{text, uri};
use crate::wire::Parameter;

pub use drives::{Base, Drive, Source, Startup, Volume, drives};
pub use pools::Error as PoolError;
pub use remote::{Remote, remotes};

/// `NON_SHARED_DISK`: QEMU copies all that the guest sees of the disks.
const WHOLE: u32 = 64;
/// `NON_SHARED_INC`: it leaves out what their bases have. A disk without a base is copied whole.
const WITHOUT_BASES: u32 = 128;

/// Disks that QEMU copies along.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Disks {
    /// What libvirt calls them: `vda`.
    pub names: Vec<String>,
    /// What their contents go through: at the target its QEMU listens there, at the source an agent
    /// must.
    pub socket: PathBuf,
    /// Some are based on images that the target has.
    pub has_overlays: bool,
}

impl Disks {
    /// As the target's libvirt is told of them. Overlays only change what the source sends; with
    /// them libvirt would refuse volumes of pools, as it cannot tell that their files exist.
    #[must_use]
    pub fn arriving(self) -> Self {
        Self { has_overlays: false, ..self }
    }

    /// Never with synchronous writes, whose failure can crash QEMU (decision 95).
    pub(crate) fn flag(&self) -> u32 {
        let extent = if self.has_overlays { WITHOUT_BASES } else { WHOLE };
        if self.names.is_empty() { 0 } else { extent }
    }

    pub(crate) fn named(&self) -> impl Iterator<Item = Parameter> {
        self.names.iter().map(|name| text("migrate_disks", name.clone()))
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = Parameter> {
        let way = (!self.names.is_empty()).then(|| text("disks_uri", uri(&self.socket)));
        self.named().chain(way)
    }
}
