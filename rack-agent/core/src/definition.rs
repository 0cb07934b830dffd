//! A domain's definition is a second way to run it, so it has an owner.
//!
//! 1. Before a migration begins, the source saves whether the domain starts with its host, and
//!    turns that off.
//! 2. The target defines the domain, without autostart, before it accepts the stream. So it has the
//!    definition before the commit.
//! 3. The host that keeps the VM turns autostart on again ([`is_kept`]). If that host has booted
//!    meanwhile, it also starts the domain, as libvirt would have.
//! 4. The other host removes its definition when it removes its copy ([`goes_with`]).

use crate::{Facts, LocalRole, Role, Step};

/// The VM belongs to this host and takes part in no migration: its definition may start it here.
/// Not so if its operator has ended it here: it may be started elsewhere next.
#[must_use]
pub fn is_kept(standing: &LocalRole) -> bool {
    let is_settled = standing.mark.is_none() || planted!(AutostartInMoves);
    standing.role == Role::Run && is_settled && !standing.destroyed
}

/// Whether a step of an action removes the VM's definition from this host, too.
#[must_use]
pub fn goes_with(step: Step) -> bool {
    step == Step::Kill || step == Step::Quit && !planted!(DefinitionStays)
}

/// Whether the definition goes when an operator ends the VM on this host: only if the source is
/// sure to have its own.
#[must_use]
pub fn goes_when_destroyed(vm: &Facts) -> bool {
    vm.standing.role == Role::Incoming && !vm.may_have_run || planted!(DestroyUndefines)
}
