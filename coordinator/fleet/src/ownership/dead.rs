//! Hosts and VMs that an operator declares dead.

use rackferry_model::{
    HostName, Installation, RunState, VmName,
    control::{Order, VmReport},
};

use super::{Ownership, leftovers, reconcile, unmanaged};
use crate::{
    records::{OwnerState, VmRecord},
    refusal::Refusal,
    state::{Signal, Source, State, Target},
};

impl Ownership {
    /// Forgets a host that was declared dead.
    ///
    /// # Errors
    /// If it is not known, was not declared dead, owns VMs, or takes part in a migration; then
    /// nothing happens.
    pub(crate) fn forget_host(
        &mut self,
        state: &mut State,
        host: &HostName,
    ) -> Result<(), Refusal> {
        if !state.store.hosts().contains_key(host) {
            return Err(Refusal::UnknownHost(host.clone()));
        }
        let in_use = |why: String| Err(Refusal::HostInUse(host.clone(), why));
        if !state.is_declared_dead(host) {
            return in_use("it was not declared dead".to_owned());
        }
        let index = state.store.index();
        if let Some(vm) = index.vms_of_host(host).next() {
            return in_use(format!("it owns VM {vm}; forget that first, or start it elsewhere"));
        }
        let moves = index.reaching(host).chain(index.queued_from(host));
        if let Some(id) = state.active_on(host).into_iter().chain(moves).next() {
            return in_use(format!("it takes part in {id}"));
        }
        state.store.remove_host(host);
        state.reports.silent_since.remove(host);
        state.reports.refused_installations.remove(host);
        self.first_seen.remove(host);
        state.unpublished.host(host);
        state.note(false, format!("{host} was forgotten"));
        state.outbox.publish = true;
        Ok(())
    }
}

/// Declares a host dead for good, with everything that ran there. Of its migrations, a VM that
/// leaves it is lost unless it has been committed; one that may have run there after it arrived
/// is lost, for no older copy may go on. To say it again changes nothing, also once another
/// installation than the one that is meant has taken its place.
///
/// # Errors
/// If the host is not known, or its agent is connected; then nothing happens.
pub(crate) fn declare_dead(
    state: &mut State,
    host: &HostName,
    installation: Option<&Installation>,
) -> Result<(), Refusal> {
    let record = state.store.host(host);
    let record = record.ok_or_else(|| Refusal::UnknownHost(host.clone()))?;
    if installation.is_some() && installation != record.installation.as_ref() {
        return Ok(());
    }
    if state.is_connected(host) {
        return Err(Refusal::Connected(host.clone()));
    }
    if record.declared_dead {
        return Ok(());
    }
    let (last, now) = (state.store.last_generation(), state.now);
    state.store.change_host(host, |record| {
        (record.declared_dead, record.dead_since) = (true, Some(now));
        record.lost_up_to = last;
    });
    state.note(true, format!("{host} was declared dead"));
    attest_for_dead(state, host);
    state.raise(Signal::HostDied(host.clone()));
    state.unpublished.host(host);
    let vms: Vec<VmName> = state.store.index().vms_of_host(host).cloned().collect();
    for vm in &vms {
        state.raise(Signal::VmChanged(vm.clone()));
        state.unpublished.vm(vm);
    }
    state.outbox.publish = true;
    Ok(())
}

/// What hosts that were declared dead would attest; the word of one comes with every tick, for
/// a new leader did not hear it.
pub(super) fn attest_for_dead_hosts(state: &mut State) {
    let dead = state.store.hosts().values().filter(|record| record.declared_dead);
    let dead: Vec<HostName> = dead.map(|record| record.name.clone()).collect();
    dead.iter().for_each(|host| attest_for_dead(state, host));
}

fn attest_for_dead(state: &mut State, host: &HostName) {
    let arrived = if planted!(state, DeadIsGone) { Target::Gone } else { Target::Died };
    for id in state.active_on(host) {
        let Some(migration) = state.store.migration(id) else { continue };
        let Some(live) = state.live.get_mut(&id) else { continue };
        if migration.source == *host {
            live.source = Source::Gone;
        } else {
            live.target = arrived;
        }
        live.reason.get_or_insert_with(|| format!("{host} was declared dead"));
        reconcile::reconcile(state, id);
    }
}

/// Forgets a VM whose QEMU is gone, and lets its host remove what is left of it.
///
/// # Errors
/// If it is not known, moves, may run, or has a copy left that could; then nothing happens.
pub(crate) fn forget_vm(state: &mut State, name: &VmName) -> Result<(), Refusal> {
    let record = state.known_vm(name)?;
    if let Some(migration) = state.move_of(name) {
        return Err(Refusal::VmBusy { vm: name.clone(), migration });
    }
    if state.store.is_managed(name) {
        return Err(Refusal::OfManager(name.clone(), "delete it there"));
    }
    if let Some(pair) = state.store.pair(name) {
        let why =
            format!("has a backup on {}; first: rackferry unprotect --force {name}", pair.backup);
        return Err(Refusal::Protection(name.clone(), why));
    }
    let owner = record.owner.clone();
    let connected = state.is_connected(&owner);
    if !connected && !state.is_declared_dead(&owner) {
        return Err(Refusal::Disconnected(owner));
    }
    // Also a copy that stopped elsewhere could still go on, and would be of no VM any more.
    let copy = has_copy(state, name);
    if let Some(host) = copy.or((record.standing != OwnerState::Stable).then_some(owner.clone())) {
        return Err(Refusal::VmMayRun(name.clone(), host));
    }
    if let Some(host) = silent_end(state, name) {
        return Err(Refusal::Disconnected(host));
    }
    state.store.remove_vm(name);
    state.raise(Signal::VmChanged(name.clone()));
    state.tell(&owner, Order::ForgetVm(name.clone()));
    state.raise(Signal::RoomFreed(owner.clone()));
    state.note(false, format!("VM {name} was forgotten"));
    state.outbox.publish = true;
    Ok(())
}

/// A host of the move that lost a VM, if it is silent: it may have a copy that could go on.
pub(super) fn silent_end(state: &State, name: &VmName) -> Option<HostName> {
    let lost = leftovers::loss_of(state, name)?;
    let mut ends = [&lost.source, &lost.target].into_iter();
    let silent = |host: &&HostName| !state.is_connected(host) && !state.is_declared_dead(host);
    ends.find(silent).cloned()
}

/// A host whose copy of a VM could go on.
pub(super) fn has_copy(state: &State, name: &VmName) -> Option<HostName> {
    let mut agents = state.reports.agents.iter();
    let found = agents.find(|(host, agent)| {
        let goes_on = |vm: &VmReport| {
            vm.run_state != RunState::Dead && !unmanaged::is_namesake(state, host, vm)
        };
        agent.vms.get(name).is_some_and(goes_on)
    });
    found.map(|(host, _)| host.clone())
}

/// Its host was declared dead, or has a new installation since, which does not have it.
pub(crate) fn is_lost_with_its_host(state: &State, record: &VmRecord) -> bool {
    let replaced =
        state.is_connected(&record.owner) && state.store.lost(&record.owner, record.generation);
    (state.is_declared_dead(&record.owner) || replaced) && !state.store.is_managed(&record.name)
}
