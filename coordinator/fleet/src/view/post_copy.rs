//! What `doctor` says about post-copy.

use rackferry_model::{HostName, PostCopyPart, ProblemCode, RunState, VmName, control::VmReport};

use super::{
    advice::{self, Kind},
    problems::{Problem, about},
};
use crate::{
    records::MigrationRecord,
    state::{Source, State},
};

/// Cause and fix of a paused post-copy.
pub(super) fn paused(state: &State, migration: &MigrationRecord) -> (String, String) {
    let MigrationRecord { id, source, target, .. } = migration;
    let word = state.live.get(id).map(|live| live.source);
    let fix = match [target, source].into_iter().find(|host| !state.is_connected(host)) {
        _ if state.is_connected(target) && matches!(word, Some(Source::Gone | Source::Died)) => {
            format!("its QEMU on {source} is gone: wait until {id} fails, then start it again")
        }
        Some(host) => format!(
            "{}; end neither QEMU; if {host} is dead for good: rackferry host declare-dead {host}",
            advice::start_agent(host)
        ),
        None => unstall(state, migration),
    };
    (format!("{id}: its post-copy is paused: it hangs when it needs a page from {source}"), fix)
}

/// What lets a post-copy go on whose agents are both connected. The network is blamed last.
fn unstall(state: &State, migration: &MigrationRecord) -> String {
    let MigrationRecord { vm, source, target, .. } = migration;
    let reported = [source, target].into_iter().find_map(|host| {
        let problems = &state.reports.agents.get(host)?.strangers.as_ref()?.problems;
        let holds_up = |code| matches!(code, ProblemCode::Halted | ProblemCode::Libvirt);
        let found = problems.iter().find(|it| it.vm.as_ref() == Some(vm) && holds_up(it.code))?;
        Some(format!("on {host}, {}: {}", found.cause, found.fix))
    });
    let network = format!("restore the connection from {source} to {target}");
    reported.unwrap_or_else(|| match state.listed_vm(source, vm) {
        Some(copy) if copy.run_state == RunState::Unknown => hung_lender(migration),
        // The list may be older than the handover, so a person has to look.
        Some(copy) if matches!(copy.run_state, RunState::Running | RunState::Paused) => {
            let kind = if copy.is_domain() { Kind::Domain { is_certain: true } } else { Kind::Own };
            format!(
                "on {source}: rackferry-agent vm list. If the VM has moved out there, {network}, \
                 and end neither QEMU. Only if somebody has resumed it there: {}",
                advice::resumed_source(vm, [source, target], kind, true)
            )
        }
        _ => format!("{network}; end neither QEMU"),
    })
}

/// The fix for two copies that run, if the VM's last migration has moved it from `old` to `owner`.
pub(super) fn resumed_source(
    state: &State,
    vm: &VmName,
    [old, owner]: [&HostName; 2],
    kind: Kind,
) -> Option<String> {
    let last = state.store.attempts(vm).next_back()?;
    let has_moved = [&last.source, &last.target] == [old, owner]
        && state
            .store
            .vm(vm)
            .is_some_and(|it| it.owner == *owner && it.generation == last.generation);
    let lacks_pages = state.listed_vm(owner, vm).is_some_and(VmReport::lacks_pages);
    has_moved.then(|| advice::resumed_source(vm, [old, owner], kind, lacks_pages))
}

/// The fix for a source that hangs at the handover.
pub(super) fn hung_lender(MigrationRecord { source, target, .. }: &MigrationRecord) -> String {
    format!(
        "wait until its QEMU on {source} answers, and start libvirt there if that is down; ending \
         it loses the VM, because {target} lacks pages"
    )
}

/// The problem of a copy in a post-copy without a migration on record, as after a restore.
pub(super) fn unrecorded(state: &State, host: &HostName, copy: &VmReport) -> Option<Problem> {
    let vm = &copy.name;
    let (kind, cause) = match copy.post_copy.filter(|_| state.move_of(vm).is_none())? {
        PostCopyPart::Pulls => return None,
        PostCopyPart::Waits => (ProblemCode::Halted, "its post-copy is paused"),
        PostCopyPart::Lends => (ProblemCode::Leftover, "its target may need pages of this copy"),
    };
    let fix = format!(
        "let the agents of both hosts connect; only if the other QEMU is dead, and doctor still reports this \
         after that, on {host}: rackferry-agent vm destroy {vm} --force"
    );
    Some(Problem { vm: Some(vm.clone()), ..about(kind, host, cause.to_owned(), fix) })
}
