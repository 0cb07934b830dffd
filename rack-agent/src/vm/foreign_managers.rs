//! Managers that start QEMUs without this host's libvirt. Each has a database of its own, and would
//! start a second copy of a VM that has moved without it.

use super::VmError;
use crate::host::process::{Arguments, Process};

/// A folder that each names on the command lines of its QEMUs.
const MARKS: [(&str, &str); 2] =
    [("/run/qemu-server/", "Proxmox VE"), ("/run/kubevirt-private/", "KubeVirt")];

/// The manager of the QEMU with this command line.
pub(super) fn of_command(arguments: &Arguments) -> Option<&'static str> {
    MARKS.iter().find(|(mark, _)| arguments.mention(mark)).map(|(_, manager)| *manager)
}

/// An error if the process of a VM belongs to one of them.
pub(super) fn refuse(name: &str, pid: Option<u32>) -> Result<(), VmError> {
    let arguments = pid.and_then(|pid| Process::of(pid).arguments().ok());
    match arguments.as_ref().and_then(of_command) {
        Some(manager) => Err(VmError::OfManager { name: name.to_owned(), manager }),
        None => Ok(()),
    }
}
