//! What `doctor` says about post-copy.

use rackferry_model::{HostName, PostCopyPart, ProblemCode, control::VmReport};

use super::{
    advice,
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
        None => format!("restore the connection from {source} to {target}; end neither QEMU"),
    };
    (format!("{id}: its post-copy is paused: it hangs when it needs a page from {source}"), fix)
}

/// The fix for a source that hangs at the handover.
pub(super) fn hung_lender(MigrationRecord { source, target, .. }: &MigrationRecord) -> String {
    format!(
        "wait until its QEMU on {source} answers, and start libvirt there if that is down; ending \
         it loses the VM, because {target} lacks pages"
    )
}

/// Of a copy in a post-copy without a migration on record, as after a restore.
pub(super) fn unrecorded(state: &State, host: &HostName, copy: &VmReport) -> Option<Problem> {
    let vm = &copy.name;
    let (kind, cause) = match copy.post_copy.filter(|_| state.move_of(vm).is_none())? {
        PostCopyPart::Pulls => return None,
        PostCopyPart::Waits => (ProblemCode::Halted, "its post-copy is paused"),
        PostCopyPart::Lends => (ProblemCode::Leftover, "its target may need pages of this copy"),
    };
    let fix = format!(
        "let the agents of both hosts connect; only if the other QEMU is dead, on {host}: \
         rackferry-agent vm destroy {vm} --force"
    );
    Some(Problem { vm: Some(vm.clone()), ..about(kind, host, cause.to_owned(), fix) })
}
