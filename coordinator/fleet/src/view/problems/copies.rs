//! Problems of copies that do not run, and which of them can be removed without asking a person.

use rackferry_model::{
    HostName, ProblemCode, RunState, VmName,
    control::{Order, VmReport},
};

use super::{Problem, about, kind};
use crate::{
    ownership::{adopt, astray, leftovers, unmanaged},
    protection::orphans,
    records::{MigrationRecord, OwnerState},
    state::State,
    view::{
        advice::{self, Kind},
        backups, unrecorded,
    },
};

/// Whether a host's agent reports itself that a VM is down.
fn is_explained(state: &State, host: &HostName, vm: &VmName) -> bool {
    let listed = state.reports.agents.get(host).and_then(|agent| agent.strangers.as_ref());
    let mut problems = listed.into_iter().flat_map(|all| &all.problems);
    problems.any(|it| it.code == ProblemCode::VmDown && it.vm.as_ref() == Some(vm))
}

/// What is wrong with a copy that a host lists and that no move takes care of.
pub(crate) fn copy_problem(state: &State, host: &HostName, vm: &VmReport) -> Option<Problem> {
    // Nearly all, and this is asked of every VM of the site every few seconds.
    if matches!(vm.run_state, RunState::Running | RunState::Paused) {
        return None;
    }
    // A domain cannot be started before its agent has ended the pair.
    let is_paired = state.store.pair(&vm.name).is_some()
        || orphans::open(state, &vm.name).is_some()
        || vm.is_domain()
            && state.store.is_protected(&vm.name)
            && state.has_replica(host, &vm.name);
    let has_backup = vm.run_state == RunState::Dead && is_paired;
    if unrecorded::takes_part(state, host, &vm.name)
        || has_backup
        || state.store.is_fenced(host, &vm.name)
    {
        return None;
    }
    let owner = unmanaged::record_of(state, host, vm).map(|record| &record.owner);
    let is_leftover = vm.is_domain() && vm.migration.is_some() && owner != Some(host);
    let (kind, cause, fix) = match vm.run_state {
        RunState::Running | RunState::Paused => return None,
        RunState::Unknown => (
            ProblemCode::QemuSilent,
            "its QEMU does not answer its agent".to_owned(),
            advice::silent_qemu(&vm.name, host),
        ),
        run_state if is_leftover => {
            let cause = format!("a leftover copy {}, with its definition", what(run_state));
            (ProblemCode::Leftover, cause, leftover_domain(state, host, vm))
        }
        RunState::MovedOut if owner.is_some_and(|owner| died_at(state, owner, &vm.name)) => {
            let owner = owner.map_or("", HostName::as_str);
            let cause = format!(
                "this copy stopped when the VM moved to {owner}, where the VM may have run before it died: this \
                 copy is older"
            );
            let fix = format!(
                "start the VM on {owner} again from its disks; this copy is then removed"
            );
            (ProblemCode::Leftover, cause, fix)
        }
        // The VM has ended; that is no problem.
        RunState::Dead if vm.destroyed || owner == Some(host) && vm.powered_off => return None,
        // The agent knows why it must not simply be started.
        RunState::Dead if owner == Some(host) && is_explained(state, host, &vm.name) => return None,
        RunState::Dead if owner == Some(host) => (
            ProblemCode::VmDown,
            "its QEMU is gone, and its guest did not power itself off: it died, or the host was rebooted"
                .to_owned(),
            dead_copy(state, host, vm, advice::start_again),
        ),
        RunState::Dead if owner.is_none() && vm.migration.is_some() && vm.copied_disk_bytes > 0 => (
            ProblemCode::Leftover,
            "it died in a migration, and the other host may have newer local disks".to_owned(),
            format!(
                "save its spec, then on {host}: {}; that renames its images",
                advice::destroy(&vm.name, true)
            ),
        ),
        RunState::Dead if owner.is_none() => (
            ProblemCode::Leftover,
            "it is dead, and the coordinator has no record of it, as after recover or restore".to_owned(),
            dead_copy(state, host, vm, advice::start_unrecorded),
        ),
        run_state if owner == Some(host) => (
            ProblemCode::Halted,
            format!("its only copy {}, and no migration is running", what(run_state)),
            advice::only_copy(host),
        ),
        run_state => {
            let there = owner.map_or("no host owns the VM".to_owned(), |owner| {
                format!("{owner} owns the VM")
            });
            let fix = if removal(state, host, vm).is_some() {
                "rackferry doctor --repair".to_owned()
            } else {
                advice::unneeded_copy(&vm.name, host, vm.migration.is_some())
            };
            let cause = format!("a leftover copy {}; {there}", what(run_state));
            (ProblemCode::Leftover, cause, fix)
        }
    };
    let repairable = kind == ProblemCode::Leftover && removal(state, host, vm).is_some();
    let vm = Some(vm.name.clone());
    backups::spare(state, Problem { vm, repairable, ..about(kind, host, cause, fix) })
}

/// What to do about a dead copy that may be started again, unless the VM runs elsewhere.
fn dead_copy(
    state: &State,
    host: &HostName,
    vm: &VmReport,
    start: fn(&VmName, &HostName, Kind, bool) -> String,
) -> String {
    let is_marked = vm.migration.is_some();
    match astray::alive_beside(state, &vm.name, &[host])
        .filter(|_| !unmanaged::is_namesake(state, host, vm))
    {
        Some(there) => advice::runs_elsewhere(&vm.name, host, there, is_marked),
        None => start(&vm.name, host, kind(state, &vm.name, &[host]), is_marked),
    }
}

/// What to do about a domain that a migration has left on a host which does not own it.
fn leftover_domain(state: &State, host: &HostName, vm: &VmReport) -> String {
    if removal(state, host, vm).is_some() {
        return "rackferry doctor --repair".to_owned();
    }
    let migration = vm.migration.and_then(|id| state.store.migration(id));
    let left = migration.filter(|one| one.source == *host);
    let record = unmanaged::record_of(state, host, vm);
    let moved_to = left.filter(|one| !one.has_stayed()).map(|one| &one.target);
    let owner = record.map(|record| &record.owner).or(moved_to);
    let goes = record.is_some() && adopt::runs_at_owner(state, &vm.name)
        || left.is_some_and(|one| leftovers::is_superseded(state, one, vm));
    let is_source = left.is_some() || vm.run_state == RunState::MovedOut;
    let runs = astray::alive_beside(state, &vm.name, &[])
        .filter(|_| !unmanaged::is_namesake(state, host, vm));
    if let Some(there) = runs.filter(|there| !goes || *there == host) {
        return advice::runs_on(there);
    }
    match owner {
        _ if goes => advice::not_released(&vm.name, host),
        Some(owner) if is_source && !state.is_declared_dead(owner) => {
            advice::lost_domain(&vm.name, host, owner)
        }
        _ => advice::unrecorded_domain(&vm.name, host),
    }
}

fn died_at(state: &State, owner: &HostName, vm: &VmName) -> bool {
    let listed = state.listed_vm(owner, vm);
    listed.is_some_and(|vm| vm.run_state == RunState::Dead && vm.may_have_run)
}

/// How a leftover is removed; not at all if it could be the only copy. The owner's own word is
/// needed that it has the VM, not only the log's.
pub(crate) fn removal(state: &State, host: &HostName, vm: &VmReport) -> Option<Order> {
    let record = unmanaged::record_of(state, host, vm)?;
    let certain = record.owner != *host
        && !matches!(record.standing, OwnerState::Committed { .. })
        && adopt::runs_at_owner(state, &vm.name)
        && !backups::may_be_backup(state, host, &vm.name)
        && !state.reports.astray.contains(&vm.name);
    let id = vm.migration.filter(|_| certain)?;
    if state.store.migration(id).is_some_and(MigrationRecord::is_active) {
        return None;
    }
    match vm.run_state {
        RunState::Incoming | RunState::Loaded => {
            Some(Order::DiscardTarget(id, "it is left over".to_owned()))
        }
        RunState::MovedOut => {
            let generation = record.generation;
            Some(Order::ReleaseSource { migration: id, generation, resume: false })
        }
        // Which of the two sides it was, no record says any more; nothing of it can run.
        RunState::Dead | RunState::Running | RunState::Paused | RunState::Unknown => None,
    }
}

/// State of a copy, as a predicate of "copy".
fn what(state: RunState) -> &'static str {
    match state {
        RunState::Incoming => "was being filled",
        RunState::Loaded => "is loaded and stopped",
        RunState::MovedOut => "has moved out",
        RunState::Dead => "is dead",
        RunState::Running => "runs",
        RunState::Paused => "is paused",
        RunState::Unknown => "does not answer",
    }
}
