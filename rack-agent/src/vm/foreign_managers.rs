//! Managers that start QEMUs without this host's libvirt. Each has a database of its own, and would
//! start a second copy of a VM that has moved without it.

use std::fs;

use super::VmError;

/// A folder that each names on the command lines of its QEMUs.
const MARKS: [(&str, &str); 2] =
    [("/run/qemu-server/", "Proxmox VE"), ("/run/kubevirt-private/", "KubeVirt")];

/// The manager of the QEMU with this command line, as `/proc` has it.
pub(super) fn of_command(command: &[u8]) -> Option<&'static str> {
    let command = String::from_utf8_lossy(command);
    MARKS.iter().find(|(mark, _)| command.contains(mark)).map(|(_, manager)| *manager)
}

/// An error if the process of a VM belongs to one of them.
pub(super) fn refuse(name: &str, pid: Option<u32>) -> Result<(), VmError> {
    let command = pid.and_then(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok());
    match command.as_deref().and_then(of_command) {
        Some(manager) => Err(VmError::OfManager { name: name.to_owned(), manager }),
        None => Ok(()),
    }
}
