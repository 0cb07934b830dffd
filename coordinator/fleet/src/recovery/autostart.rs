//! Domains that a dead host would boot again when it returns (decision 218). libvirt's autostart
//! comes before the agent, so only a lock on a disk can stop it.
//!
//! **Invariant:** a domain with autostart and without such a lock is restarted only at an operator's
//! word that each dead host with that autostart stays off.

use rackferry_model::{HostName, VmName};

use crate::{
    records::{PairStage, Restart, VmRecord},
    state::State,
};

/// Whether its owner would boot it onto the disks of its restarted copy.
pub(crate) fn would_run_twice(state: &State, vm: &VmRecord) -> bool {
    is_unlocked(vm) && !is_held(state, &vm.name)
}

fn is_unlocked(vm: &VmRecord) -> bool {
    vm.saved.as_ref().is_some_and(|saved| saved.autostarts_unlocked)
}

/// A primary turns autostart off before its first checkpoint, and on again only when it hears that
/// its pair has ended.
pub(super) fn is_held(state: &State, vm: &VmName) -> bool {
    state.store.pair(vm).is_some_and(|pair| pair.stage != PairStage::Seeding)
}

/// An operator keeps a host off until its domains have no autostart.
pub(crate) fn trust_off(state: &mut State, host: &HostName) {
    super::change(state, host, |recovery| recovery.stays_off = true);
}

/// Why the VM of a dead host must stay down, if it must. A host that has died during this restart
/// may have given the domain its autostart too.
pub(super) fn hindrance(state: &State, vm: &VmRecord, restart: &Restart) -> Option<String> {
    let owner = (!restart.was_paired).then_some(&vm.owner);
    let mut hosts = owner.into_iter().chain(&restart.host).filter(|_| is_unlocked(vm));
    let host = hosts.find(|host| !super::of(state, host).is_some_and(|it| it.stays_off))?;
    Some(format!(
        "it has autostart and its disks have no lock, so {host} would boot a second copy onto them \
         when it returns; keep libvirt from starting there until you have emptied \
         /etc/libvirt/qemu/autostart, and recover {host} with --stays-off"
    ))
}
