use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Disk, DiskFormat};

/// UEFI firmware.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Uefi {
    /// The program: the same for many VMs, and only read.
    code: PathBuf,
    /// The VM's own variables. Its file must be reachable on every host that the VM may run on.
    vars: PathBuf,
}

impl Uefi {
    /// What lies in the machine's flash, in its order.
    pub(super) fn flash(&self) -> Vec<Disk> {
        let raw = |path: &PathBuf, readonly| Disk {
            path: path.clone(),
            format: Some(DiskFormat::Raw),
            readonly,
        };
        vec![raw(&self.code, true), raw(&self.vars, false)]
    }
}
