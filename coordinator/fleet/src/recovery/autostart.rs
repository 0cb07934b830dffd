//! Domains that their dead host would boot again when it returns (decision 218). libvirt's autostart
//! comes before the agent, so only a lock on a disk can stop it.
//!
//! **Invariant:** a domain with autostart and without such a lock is restarted only at an operator's
//! word that its host stays off.

use rackferry_model::HostName;

use crate::{records::VmRecord, state::State};

/// Whether its host would boot it onto the disks of its restarted copy.
pub(crate) fn would_run_twice(vm: &VmRecord) -> bool {
    vm.saved.as_ref().is_some_and(|saved| saved.autostarts_unlocked)
}

/// An operator keeps a host off until its domains have no autostart.
pub(crate) fn trust_off(state: &mut State, host: &HostName) {
    super::change(state, host, |recovery| recovery.stays_off = true);
}

/// The error says why the VM of a dead host must stay down.
pub(super) fn allow_restart(state: &State, vm: &VmRecord) -> Result<(), String> {
    let host = &vm.owner;
    if !would_run_twice(vm) || super::of(state, host).is_some_and(|it| it.stays_off) {
        return Ok(());
    }
    Err(format!(
        "it has autostart and its disks have no lock, so {host} would boot a second copy onto them \
         when it returns; keep libvirt from starting there until you have emptied \
         /etc/libvirt/qemu/autostart, and recover with --stays-off"
    ))
}
