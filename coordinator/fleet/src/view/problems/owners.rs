//! Problems of VMs whose owner is uncertain, or that run on another host than their owner.

use rackferry_model::{HostName, Phase, ProblemCode, RunState, VmName, control::VmReport};

use super::{Problem, about, kind};
use crate::{
    ownership::unmanaged,
    records::MigrationRecord,
    state::{Source, State},
    view::{
        advice, post_copy,
        views::{self, MigrationView},
    },
};

/// Moves that only a human can decide, or that wait for an agent with their VM stopped.
pub(super) fn uncertain(state: &State) -> Vec<Problem> {
    let live = state.live.keys().filter_map(|&id| views::migration(state, id));
    let problem = |view: MigrationView<'_>| {
        let MigrationRecord { id, vm, source, target, .. } = view.record;
        let (kind, cause, fix) = match view.phase {
            Phase::OwnerUnknown if is_contested(state, view.record) => {
                let (cause, fix) = contest(state, view.record);
                (ProblemCode::OwnerUncertain, format!("{id}: {cause}"), fix)
            }
            Phase::OwnerUnknown if state.live.get(id).is_some_and(|l| l.source == Source::Died) => {
                (
                    ProblemCode::OwnerUncertain,
                    format!(
                        "{id}: it was about to switch to {target}, but died on {source}, where it may have run \
                         again after its pause"
                    ),
                    after_source_died(state, view.record),
                )
            }
            Phase::OwnerUnknown => (
                ProblemCode::OwnerUncertain,
                format!(
                    "{id}: it is switching to {target}, but {source} does not report that it has stopped"
                ),
                if !state.is_connected(source) {
                    advice::start_agent(source) + "; do not start the VM by hand"
                } else if state.listed_vm(target, vm).is_some_and(VmReport::lacks_pages) {
                    post_copy::hung_lender(view.record)
                } else {
                    advice::hung_source(vm, source, target)
                },
            ),
            Phase::PostCopyPaused => {
                let (cause, fix) = post_copy::paused(state, view.record);
                (ProblemCode::Halted, cause, fix)
            }
            Phase::PausedRecoverable if state.is_connected(target) => (
                ProblemCode::Halted,
                format!("{id}: it is paused, and its QEMU on {target} does not answer"),
                advice::hung_target(vm, source, target),
            ),
            Phase::PausedRecoverable => (
                ProblemCode::Halted,
                format!("{id}: it is paused, and the agent of its owner {target} is not connected"),
                advice::start_agent(target),
            ),
            _ => return None,
        };
        Some(Problem { vm: Some(vm.clone()), ..about(kind, target, cause, fix) })
    };
    live.filter_map(problem).collect()
}

/// The fix for a source that has died after the commit. A target that does not say what it does may
/// run the only copy.
fn after_source_died(state: &State, migration: &MigrationRecord) -> String {
    let MigrationRecord { vm, source, target, .. } = migration;
    let is_unknown = !state.is_connected(target)
        || state.listed_vm(target, vm).is_some_and(|it| it.run_state == RunState::Unknown);
    if is_unknown && planted!(state, AdviceEndsUnknown) {
        return format!("on {target}: rackferry-agent vm destroy --force {vm}");
    }
    if is_unknown {
        return format!("do not start it yet, and {}", advice::other_unknown(target, target));
    }
    let runs = |host: &&HostName| {
        state.listed_vm(host, vm).is_some_and(|it| it.run_state == RunState::Running)
    };
    match state.reports.astray.hosts_of(vm).find(runs) {
        Some(there) => advice::gone_on(vm, there, target),
        None => advice::died_source(vm, source, target),
    }
}

/// A copy runs, or has run, that no order of this migration allows to.
fn is_contested(state: &State, migration: &MigrationRecord) -> bool {
    state.live.get(&migration.id).is_some_and(|live| live.conflict || live.restarted)
        || unmanaged::unmanaged_copies(state, &migration.vm).any(|host| *host == migration.source)
}

/// What is known of such a migration's copies, and which of them may go.
fn contest(state: &State, migration: &MigrationRecord) -> (String, String) {
    let MigrationRecord { id, vm, source, target, .. } = migration;
    let run_state = |host: &HostName| match state.listed_vm(host, vm).map(|vm| vm.run_state) {
        _ if !state.is_connected(host) => RunState::Unknown,
        _ if unmanaged::unmanaged_copies(state, vm).any(|at| at == host) => RunState::Running,
        Some(RunState::Paused) => RunState::Running,
        run_state => run_state.unwrap_or(RunState::Dead),
    };
    let restarted = state.live.get(id).is_some_and(|live| live.restarted);
    let unknown = |runs, other| {
        let cause = format!("it may run on {runs}, and the copy on {other} is unknown");
        (cause, advice::other_unknown(runs, other))
    };
    match (run_state(source), run_state(target)) {
        (RunState::Running, RunState::Running) => (
            format!("both {source} and {target} report that they run it"),
            both_run(state, vm, [source, target]),
        ),
        (_, RunState::Unknown) => unknown(source, target),
        (RunState::Unknown, _) => unknown(target, source),
        (_, RunState::Running) => (
            format!("it runs on {target}, which was not told to run it"),
            advice::early_target(vm, source, target),
        ),
        (run_state, _) if run_state == RunState::Running || restarted => (
            format!("it has run on {source} again since it was paused for its move to {target}"),
            advice::old_target(vm, source, target),
        ),
        _ => (
            format!("the reports of {source} and {target} have contradicted each other"),
            advice::only_copy(target),
        ),
    }
}

/// The fix for two copies that run. The second host owns the VM, or is about to.
fn both_run(state: &State, vm: &VmName, hosts @ [other, owner]: [&HostName; 2]) -> String {
    let kind = kind(state, vm, &hosts);
    post_copy::resumed_source(state, vm, hosts, kind)
        .unwrap_or_else(|| advice::two_copies(vm, owner, other, kind))
}

pub(super) fn stray(state: &State, vm: &VmName, host: &HostName) -> Problem {
    let owner = state.store.vm(vm).map_or(host, |vm| &vm.owner);
    let of_owner = state.listed_vm(owner, vm);
    let is_marked = of_owner.is_some_and(|it| it.migration.is_some());
    let (cause, fix) = match of_owner.map(|it| it.run_state) {
        _ if !state.is_connected(owner) => {
            let cause =
                format!("it runs here, but belongs to {owner}, whose agent is not connected");
            let fix = if is_same_installation(state, owner, host) {
                advice::renamed_host(vm, owner, host)
            } else {
                advice::silent_owner(vm, owner, host)
            };
            (cause, fix)
        }
        None | Some(RunState::Dead | RunState::MovedOut) => (
            format!("it runs here, but belongs to {owner}, where it does not run"),
            advice::runs_here_alone(vm, owner, host, is_marked),
        ),
        Some(RunState::Running | RunState::Paused) => {
            (format!("it runs here, but belongs to {owner}"), both_run(state, vm, [host, owner]))
        }
        Some(RunState::Unknown | RunState::Incoming | RunState::Loaded) => (
            format!("it runs here, but belongs to {owner}, where it is not known to run"),
            advice::other_unknown(host, owner),
        ),
    };
    Problem { vm: Some(vm.clone()), ..about(ProblemCode::Astray, host, cause, fix) }
}

/// Both names were used by one installation of the agent: the host was renamed, or one is a
/// clone of the other.
fn is_same_installation(state: &State, one: &HostName, other: &HostName) -> bool {
    let of = |host| state.store.host(host).and_then(|record| record.installation.as_ref());
    of(one).is_some() && of(one) == of(other)
}
