//! Migrations that wait for others of their batch.

use rackferry_model::{End, VmName, WaitCode};

use super::queue::Blocker;
use crate::{
    records::{BatchRecord, MigrationRecord, Stage, Verdict},
    state::{State, Wait},
};

/// Whether the VM of a move that others wait for is where it was to go; none if that is still
/// open. One that goes by a detour has left its host, which is what they wait for.
pub(crate) fn has_come(state: &State, batch: &BatchRecord, vm: &VmName) -> Option<bool> {
    let one = &batch.moves[batch.position(vm)?];
    let first = match &one.verdict {
        Verdict::AlreadyThere(_) => return Some(true),
        Verdict::Rejected(_) => return Some(false),
        Verdict::Merged(id, _) => *id,
        Verdict::Accepted(_) => *one.migrations.first()?,
    };
    let Some(first) = state.store.migration(first) else {
        // The migration was other work's, and is forgotten.
        let owner = state.store.vm(vm).map(|vm| &vm.owner);
        return Some(match &one.verdict {
            Verdict::Accepted(way) => owner != Some(&way.source),
            Verdict::Merged(_, target) => owner == Some(target),
            _ => false,
        });
    };
    match &first.stage {
        Stage::Ended { end, .. } => Some(*end == End::Moved),
        _ => None,
    }
}

/// Why a migration must not start yet: others of its batch come first.
pub(super) fn awaits_others(state: &State, migration: &MigrationRecord) -> Option<(Wait, Blocker)> {
    let batch = state.store.batch(migration.batch?)?;
    let at = batch.position(&migration.vm)?;
    let one = &batch.moves[at];
    // A detour's first part frees the room that the others wait for; the way back waits for
    // nothing.
    if one.is_half_way() || one.aside.is_some() || planted!(state, TurnsOverlooked) {
        return None;
    }
    let after = &batch.request.wishes[at].after;
    let first = after.iter().find(|vm| has_come(state, batch, vm) != Some(true))?;
    Some((Wait::new(WaitCode::AfterMove, first), Blocker::Batch(batch.id)))
}
