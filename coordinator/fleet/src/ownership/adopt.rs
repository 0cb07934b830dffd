//! Changes in a host's list beyond its migrations: new VMs, missing VMs, leftovers.

use rackferry_model::{
    Generation, HostName, MigrationId, RunState, VmName,
    control::{Order, VmReport},
};

use super::{Ownership, astray, forgotten, leftovers, post_copy, reconcile, spec, unmanaged};
use crate::{
    records::{MigrationRecord, OwnerState, Record, Stage, VmRecord, shorten},
    state::{Signal, State},
};

/// A source reports within this that a VM whose migration was undone is its own again.
const UNMARKED_WITHIN_NS: u64 = 5_000_000_000;

impl Ownership {
    /// Sets right what no migration in flight takes care of.
    pub(super) fn sweep(&mut self, state: &mut State, host: &HostName, hello: bool) {
        let Some(agent) = state.reports.agents.get(host) else { return };
        let listed = agent.vms.clone();
        let before = state.reports.astray.take(host);
        state.reports.unclear.take(host);
        state.reports.namesakes.take(host);
        for vm in listed.values() {
            // What runs astray is no word that came late.
            let is_news = hello || before.contains(&vm.name);
            self.sweep_vm(state, host, vm, hello, is_news);
        }
        self.starting.end(host, &listed);
        astray::report_strays(state, host, &before);
        forget_gone(state, host);
    }

    fn sweep_vm(
        &mut self,
        state: &mut State,
        host: &HostName,
        vm: &VmReport,
        hello: bool,
        is_news: bool,
    ) {
        // An agent that manages a VM is its owner, whoever else lists it.
        state.drop_managed(&vm.name);
        let moved_by = migration_of(state, host, vm);
        post_copy::sweep(state, host, vm, moved_by.as_ref());
        match vm.run_state {
            // Its duty removes it.
            _ if state.store.is_fenced(host, &vm.name) => {}
            RunState::Running | RunState::Paused | RunState::Unknown
                if unmanaged::is_namesake(state, host, vm) =>
            {
                state.reports.namesakes.insert(vm.name.clone(), host.clone());
            }
            RunState::Unknown => {
                let others = state.store.vm(&vm.name).is_some_and(|one| one.owner != *host);
                if others && vm.may_have_run {
                    state.reports.unclear.insert(vm.name.clone(), host.clone());
                }
            }
            RunState::Dead if vm.destroyed && vm.migration.is_none() => {
                sweep_destroyed(state, host, vm);
            }
            RunState::Dead if vm.is_domain() && has_no_owner(state, host, vm) => {
                sweep_ownerless(state, host, vm, moved_by.as_ref());
            }
            // The order may have been lost with the stream before.
            RunState::Dead if hello && has_passed_on(state, host, vm) => {
                state.tell(host, Order::ForgetVm(vm.name.clone()));
            }
            RunState::Dead => match moved_by.filter(|_| vm.migration.is_some()) {
                Some(migration) => sweep_dead(state, host, vm, &migration),
                None => forgotten::sweep_forgotten(state, host, vm),
            },
            RunState::Incoming | RunState::Loaded => match moved_by {
                Some(migration) => sweep_copy(state, host, &migration),
                None => forgotten::sweep_forgotten(state, host, vm),
            },
            RunState::MovedOut => match moved_by {
                Some(migration) => sweep_moved_out(state, host, vm, &migration),
                None => forgotten::sweep_forgotten(state, host, vm),
            },
            RunState::Running | RunState::Paused => {
                if hello {
                    cancel_what_is_over(state, host, vm, moved_by.as_ref());
                }
                self.sweep_running(state, host, vm, moved_by, is_news);
            }
        }
    }

    fn sweep_running(
        &mut self,
        state: &mut State,
        host: &HostName,
        vm: &VmReport,
        moved_by: Option<MigrationRecord>,
        is_news: bool,
    ) {
        let Some(record) = state.store.vm(&vm.name).cloned() else {
            return self.adopt(state, host, vm);
        };
        if record.owner == *host {
            unmark(state, host, vm, &record, moved_by.as_ref());
        }
        // A word from before the switchover, late.
        let late = |one: &MigrationRecord| {
            vm.migration == Some(one.id) && one.target == record.owner && !is_news
        };
        if moved_by.as_ref().is_some_and(late) {
            return;
        }
        if record.owner == *host {
            // Its agent was restarted just as it was let run, and still takes it for one that
            // arrives.
            let arrived = |one: &&MigrationRecord| {
                // A new stream may have lost the last message, for which a settling migration
                // waits.
                let is_due = !one.is_active() || (is_news && !one.is_ordered());
                vm.migration == Some(one.id) && one.target == *host && is_due
            };
            if let Some(migration) = moved_by.as_ref().filter(arrived)
                && record.standing == OwnerState::Stable
            {
                state.tell(host, Order::ResumeTarget(migration.id, record.generation));
            }
            spec::register_spec(state, vm);
            if vm.uuid.is_some() && record.uuid != vm.uuid {
                state.store.change_vm(&vm.name, |record| record.uuid.clone_from(&vm.uuid));
            }
            if record.memory_bytes != vm.memory_bytes {
                state.store.change_vm(&vm.name, |record| record.memory_bytes = vm.memory_bytes);
            }
            return;
        }
        if sessions_of(state, host, &vm.name).next().is_none() {
            astray::running_elsewhere(state, host, &record);
        }
    }
}

/// The migration by which a host came to have a copy in this state.
fn migration_of(state: &State, host: &HostName, vm: &VmReport) -> Option<MigrationRecord> {
    if let Some(id) = vm.migration {
        let found = state.store.migration(id).filter(|found| found.vm == vm.name);
        return found.cloned();
    }
    let mut attempts = state.store.attempts(&vm.name).rev();
    attempts.find(|one| one.source == *host || one.target == *host).cloned()
}

/// A copy that never ran. The log alone says whether it may.
fn sweep_copy(state: &mut State, host: &HostName, migration: &MigrationRecord) {
    if migration.target != *host || migration.is_ordered() {
        return;
    }
    let owns = state.store.vm(&migration.vm).is_some_and(|vm| {
        vm.owner == *host
            && vm.generation == migration.generation
            && vm.standing == OwnerState::Stable
    });
    if owns {
        if astray::alive_beside(state, &migration.vm, &[host]).is_none() {
            state.tell(host, Order::ResumeTarget(migration.id, migration.generation));
        }
    } else {
        if planted!(state, LeavesCopies) {
            return;
        }
        state.tell(host, Order::DiscardTarget(migration.id, "it is over".to_owned()));
    }
}

/// What is left of a copy that died in a move, or after it. As long as it is there its name is
/// taken, so the VM could not come to this host.
fn sweep_dead(state: &mut State, host: &HostName, vm: &VmReport, migration: &MigrationRecord) {
    if migration.is_ordered() {
        return;
    }
    let record = unmanaged::record_of(state, host, vm);
    let is_source = migration.source == *host;
    let keeps = match record {
        Some(record) => {
            record.owner == *host || migration.is_lost() && planted!(state, LostSourceKept)
        }
        // The VM may have run on its target, which makes the local disks here outdated.
        None if is_source && migration.is_lost() && vm.copied_disk_bytes > 0 => false,
        None => !(is_source && migration.has_moved()),
    };
    if keeps {
        let was_started = vm.is_domain() && runs_unmanaged(state, host, vm);
        if (vm.may_have_run || was_started) && !migration.is_active() {
            let generation = record.map_or(migration.generation, |record| record.generation);
            keep_dead(state, host, vm, migration.id, generation);
        }
    } else if migration.target == *host {
        state.tell(host, Order::DiscardTarget(migration.id, "it is over".to_owned()));
    } else if is_source && leftovers::is_superseded(state, migration, vm) {
        reconcile::release(state, migration, host, false);
    }
}

/// A dead copy of a VM that is another host's by now. Its host takes it for its own, and would
/// start it while no coordinator answers.
fn has_passed_on(state: &State, host: &HostName, vm: &VmReport) -> bool {
    let record = unmanaged::record_of(state, host, vm);
    vm.migration.is_none()
        && !vm.is_domain()
        && state.move_of(&vm.name).is_none()
        && record.is_some_and(|record| record.owner != *host)
}

/// A domain goes off record when it is shut off where it belongs; or its owner was lost.
fn has_no_owner(state: &State, host: &HostName, vm: &VmReport) -> bool {
    unmanaged::record_of(state, host, vm)
        .is_none_or(|record| astray::is_given_up_for_lost(state, record))
}

/// What a migration has left of such a domain. Both ends may have a definition, and only one
/// may start it; so neither gets a domain that was lost, unless an operator has started it
/// there.
fn sweep_ownerless(
    state: &mut State,
    host: &HostName,
    vm: &VmReport,
    moved_by: Option<&MigrationRecord>,
) {
    let Some(id) = vm.migration else { return };
    if moved_by.is_some_and(MigrationRecord::is_active) {
        return;
    }
    let is_undone =
        |one: &MigrationRecord| one.target == *host && !one.has_moved() && !one.is_lost();
    if runs_unmanaged(state, host, vm) {
        keep_dead(state, host, vm, id, state.store.last_generation());
    } else if !vm.may_have_run || moved_by.is_some_and(is_undone) {
        state.tell(host, Order::DiscardTarget(id, "it is over".to_owned()));
    } else if let Some(migration) = moved_by.filter(|one| one.source == *host) {
        if leftovers::is_superseded(state, migration, vm) {
            reconcile::release(state, migration, host, false);
        } else if !migration.has_moved() && !migration.is_lost() {
            keep_dead(state, host, vm, id, migration.generation);
        }
    }
}

/// An operator has started a domain that its agent still lists as dead.
fn runs_unmanaged(state: &State, host: &HostName, vm: &VmReport) -> bool {
    unmanaged::unmanaged_of(state, &vm.name).any(|(at, _)| at == host)
}

/// Gives a dead copy to its host. That may start a domain, so not beside another copy: the next
/// list asks again.
pub(super) fn keep_dead(
    state: &mut State,
    host: &HostName,
    vm: &VmReport,
    id: MigrationId,
    generation: Generation,
) {
    if !vm.is_domain() || astray::alive_beside(state, &vm.name, &[host]).is_none() {
        state.tell(host, Order::KeepDead(id, generation));
    }
}

/// The host's operator has ended it, or has taken it away from Rackferry. A migration of it is
/// settled by that first; then neither its record nor the host's word that it was there is
/// needed any more.
fn sweep_destroyed(state: &mut State, host: &HostName, vm: &VmReport) {
    if sessions_of(state, host, &vm.name).next().is_some() {
        return;
    }
    let record = state.store.vm(&vm.name);
    if record.is_some_and(|vm| vm.owner == *host && vm.standing == OwnerState::Stable) {
        keep_protection(state, &vm.name, host);
        state.store.remove_vm(&vm.name);
        state.raise(Signal::VmChanged(vm.name.clone()));
        state.raise(Signal::RoomFreed(host.clone()));
        state.note(
            false,
            format!("VM {} was destroyed or detached on {host} by an operator", vm.name),
        );
    }
    state.tell(host, Order::ForgetVm(vm.name.clone()));
}

/// A copy that cannot run by itself any more.
fn sweep_moved_out(state: &mut State, host: &HostName, vm: &VmReport, migration: &MigrationRecord) {
    // A copy that counts to no migration was stopped by somebody else's, and may run anywhere.
    if vm.migration.is_none() || migration.source != *host || migration.is_ordered() {
        return;
    }
    let resume = reconcile::source_goes_on(state, migration);
    // Its memory is of no use any more once the VM was started again where it died.
    let may_go = migration.has_moved() || migration.is_lost();
    if resume || may_go && leftovers::is_superseded(state, migration, vm) {
        reconcile::release(state, migration, host, resume);
    }
}

pub(crate) fn runs_at_owner(state: &State, vm: &VmName) -> bool {
    let Some(record) = state.store.vm(vm) else { return false };
    let listed = state.listed_vm(&record.owner, vm);
    listed.is_some_and(|vm| matches!(vm.run_state, RunState::Running | RunState::Paused))
}

/// A VM lives on its owner and still counts to a migration that is over: no session is
/// left to change that. It was resumed or started by hand, or has not run since its agent was
/// restarted.
fn unmark(
    state: &mut State,
    host: &HostName,
    vm: &VmReport,
    record: &VmRecord,
    moved_by: Option<&MigrationRecord>,
) {
    let Some(id) = vm.migration.filter(|_| record.standing == OwnerState::Stable) else {
        return;
    };
    // If the migration is forgotten, this host may have been its source or its target.
    let (left, arrived) = match moved_by.map(|one| (one, &one.stage)) {
        Some((one, Stage::Ended { at, .. })) => {
            let is_overdue = state.now.since(*at) > UNMARKED_WITHIN_NS;
            // The migration has waited for its target already, and the next may be ordered now.
            (one.source == *host && is_overdue, one.target == *host)
        }
        None if record.found_in != Some(id) && vm.is_domain() => (true, true),
        _ => return,
    };
    if state.reports.astray.contains(&vm.name) {
        return;
    }
    if left {
        state.tell(host, Order::KeepDead(id, record.generation));
    }
    // A domain gets its autostart back by this. One that is paused would be resumed.
    if arrived && vm.is_domain() && vm.run_state == RunState::Running {
        state.tell(host, Order::ResumeTarget(id, record.generation));
    }
}

/// A new stream's source that counts its VM to a migration which is over, or not known.
fn cancel_what_is_over(
    state: &mut State,
    host: &HostName,
    vm: &VmReport,
    moved_by: Option<&MigrationRecord>,
) {
    // A log that began anew without its VM knows nothing of it, and its source must not go on
    // for ever.
    if let Some(id) = vm.migration
        && moved_by.is_none()
        && !state.store.vms().contains_key(&vm.name)
    {
        return state.tell(host, Order::Cancel(id, "no coordinator knows of it".to_owned()));
    }
    let ours = moved_by.filter(|one| vm.migration == Some(one.id) && one.source == *host);
    if let Some(migration) = ours.filter(|one| !one.is_active())
        && state.store.vms().contains_key(&vm.name)
    {
        state.tell(host, Order::Cancel(migration.id, "it is over".to_owned()));
    }
}

/// VMs this host owns and lists no more have ended.
fn forget_gone(state: &mut State, host: &HostName) {
    let Some(agent) = state.reports.agents.get(host) else { return };
    let gone: Vec<VmName> = state
        .store
        .index()
        .vms_of_host(host)
        .filter_map(|vm| state.store.vm(vm))
        .filter(|vm| vm.standing == OwnerState::Stable && !state.store.is_managed(&vm.name))
        .filter(|vm| !agent.vms.contains_key(&vm.name))
        // Its disks may be somewhere: a person forgets it, or starts it again.
        .filter(|vm| !state.store.lost(host, vm.generation))
        // A VM that has just come to this host is missing from an older list.
        .filter(|vm| !sessions_of(state, host, &vm.name).any(|one| one.target == *host))
        // A backup may be all that is left of it, and is listed only once it runs.
        .filter(|vm| state.store.pair(&vm.name).is_none())
        .filter(|vm| {
            let kept = state.store.protections().get(&vm.name).and_then(|it| it.kept.as_ref());
            kept.is_none_or(|kept| !kept.is_last)
        })
        .map(|vm| vm.name.clone())
        .collect();
    if gone.is_empty() {
        return;
    }
    for name in &gone {
        keep_protection(state, name, host);
        let is_member = state.topology().is_some_and(|it| it.suspend_groups.contains_key(name));
        if is_member && state.store.vm(name).is_some_and(VmRecord::is_domain) {
            state.reports.vanished.insert(name.clone(), state.now);
        }
        state.store.remove_vm(name);
        state.raise(Signal::VmChanged(name.clone()));
    }
    state.raise(Signal::RoomFreed(host.clone()));
    state.note(false, format!("gone from {host}: {}", shorten(&gone)));
}

/// Keeps a domain protected that has left its host's list, even one that was reported as dead: it
/// may have run again unseen. An agent's own VM leaves only by an operator's command to the agent.
fn keep_protection(state: &mut State, vm: &VmName, host: &HostName) {
    let record = state.store.protections().get(vm).filter(|it| it.is_wanted);
    if let Some(mut record) = record.cloned()
        && state.store.vm(vm).is_some_and(VmRecord::is_domain)
    {
        (record.ended_on, record.is_down) = (Some(host.clone()), false);
        state.store.put(Record::Protection(Box::new(record)));
    }
}

/// The migrations of a VM that have begun, and of which this host is the source or the target.
fn sessions_of<'a>(
    state: &'a State,
    host: &HostName,
    vm: &VmName,
) -> impl Iterator<Item = &'a MigrationRecord> {
    let active = state.active_on(host).into_iter();
    active.filter_map(|id| state.store.migration(id)).filter(move |one| one.vm == *vm)
}
