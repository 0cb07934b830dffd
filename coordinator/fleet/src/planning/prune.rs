//! Removes ended work beyond the history limit.

use rackferry_model::MigrationId;

use crate::{
    ownership::{leftovers, post_copy},
    records::Key,
    state::State,
};

/// Forgets the oldest of what has ended, beyond the history that is kept. What ends in this
/// turn waits for a later one: its end comes on record first. A move that lost its VM stays as
/// long as the VM does, and a post-copy as long as its source may lend pages.
pub(crate) fn prune(state: &mut State) {
    let history = state.limits.history;
    let over = |state: &State, ids: &[MigrationId]| {
        ids.iter().all(|&id| {
            state.store.is_written(&Key::Migration(id))
                && !leftovers::is_loss(state, id)
                && !post_copy::may_still_lend(state, id)
        })
    };
    for id in state.store.index().stale_evacuations(history) {
        let record = state.store.evacuation(id);
        if record.is_some_and(|record| record.holds_jobs() || record.moves_definitions()) {
            continue;
        }
        let vms = record.map(|record| record.vms.clone());
        let migrations: Vec<_> = vms.unwrap_or_default().into_values().flatten().collect();
        if state.store.is_written(&Key::Evacuation(id)) && over(state, &migrations) {
            migrations.into_iter().for_each(|migration| state.store.remove_migration(migration));
            state.store.remove_evacuation(id);
        }
    }
    for id in state.store.index().stale_batches(history) {
        let own = state.store.batch(id).into_iter().flat_map(|one| one.migrations());
        let migrations: Vec<_> = own.filter(|&one| is_of_no_evacuation(state, one)).collect();
        if state.store.is_written(&Key::Batch(id)) && over(state, &migrations) {
            migrations.into_iter().for_each(|migration| state.store.remove_migration(migration));
            state.store.remove_batch(id);
        }
    }
    for id in state.store.index().stale_singles(history) {
        if over(state, &[id]) {
            state.store.remove_migration(id);
        }
    }
}

/// No evacuation lists a migration, and forgets it: a batch's own one, or one that an
/// evacuation has turned back.
fn is_of_no_evacuation(state: &State, id: MigrationId) -> bool {
    let migration = state.store.migration(id);
    migration.is_some_and(|one| {
        let evacuation = one.evacuation.and_then(|id| state.store.evacuation(id));
        let attempts = evacuation.and_then(|record| record.vms.get(&one.vm));
        attempts.is_none_or(|attempts| !attempts.contains(&id))
    })
}
