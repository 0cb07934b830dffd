//! Keeps the advice of `doctor` away from backups. Its host lists a backup that is being made or
//! removed as a definition, a QEMU or a copy without an owner, and such things it would remove.

use rackferry_model::{HostName, ProblemCode, VmName};

use super::problems::Problem;
use crate::{records::PairStage, state::State};

/// Whether what a host has of a VM may be its backup, or what is left of one.
pub(super) fn may_be_backup(state: &State, host: &HostName, vm: &VmName) -> bool {
    let is_owner = state.store.vm(vm).is_some_and(|it| it.owner == *host);
    !is_owner
        && (state.store.pair(vm).is_some_and(|it| it.backup == *host)
            || state.has_replica(host, vm))
}

/// Drops a problem that is only a backup, and takes the removal out of a fix that might hit one.
pub(super) fn spare(state: &State, problem: Problem) -> Option<Problem> {
    let (host, Some(vm)) = (&problem.host, &problem.vm) else { return Some(problem) };
    let pair = state.store.pair(vm);
    let stage = pair.filter(|it| it.backup == *host).map(|it| it.stage);
    // A host that lists a copy gets neither a backup nor the VM.
    let is_unlisted = state.listed_vm(host, vm).is_none();
    let may_get_one = pair.is_none_or(|it| it.stage == PairStage::Seeding)
        && state.store.protections().get(vm).is_some_and(|it| it.is_wanted)
        && is_unlisted;
    let why = match (problem.kind, stage) {
        (ProblemCode::Leftover, Some(_)) | (ProblemCode::Astray, Some(PairStage::Seeding)) => {
            return None;
        }
        (ProblemCode::Leftover, None) if may_be_backup(state, host, vm) => {
            "its agent is still removing a backup; if this lasts, read that agent's log"
        }
        (ProblemCode::Leftover, None) if may_get_one => {
            "its next backup may come to this host at any moment; ask again when it has a backup"
        }
        (ProblemCode::Leftover, None) if is_unlisted && state.move_of(vm).is_some() => {
            "the VM is migrating, and may yet come to this host; ask again when that has ended"
        }
        _ => return Some(problem),
    };
    let fix = format!("neither start nor remove it on {host}, because {why}");
    Some(Problem { fix, repairable: false, ..problem })
}
