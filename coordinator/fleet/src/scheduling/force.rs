//! Deadlines of evacuations, and forced switchovers.

use std::collections::BTreeSet;

use rackferry_model::{Disruption, EvacuationId, MigrationId, control::Order};

use super::{Scheduling, jobs};
use crate::{
    records::{MigrationRecord, Stage},
    refusal::Refusal,
    state::{Source, State},
};

impl Scheduling {
    /// Tells of deadlines that have passed, and sources that must switch over now.
    pub(super) fn watch_deadlines(&mut self, state: &mut State) {
        let running = state.store.running_evacuations();
        let overdue: BTreeSet<EvacuationId> =
            running.filter(|one| one.is_overdue(state.now)).map(|one| one.id).collect();
        let passed: Vec<EvacuationId> = overdue.difference(&self.overdue).copied().collect();
        for id in passed {
            state.note(false, format!("the deadline of {id} has passed; it continues"));
            state.outbox.publish = true;
        }
        self.overdue = overdue;
        for id in state.store.index().begun().collect::<Vec<_>>() {
            force(state, id);
        }
    }
}

/// Lets the VM of a migration be stopped as soon as its first pass is over and it has a slot,
/// for as long as it takes; later attempts too. To say it again, or of a migration that is
/// over, changes nothing.
pub(crate) fn force_switchover(state: &mut State, id: MigrationId) -> Result<(), Refusal> {
    let known = state.store.migration(id).ok_or(Refusal::UnknownMigration(id))?;
    if let Some(job) = jobs::busy_job(state, known) {
        let MigrationRecord { vm, target, .. } = known;
        let why = format!(
            "{id} has not begun: it waits for job {job}; to move the VM now: rackferry \
             migrate {vm} --to {target}"
        );
        return Err(Refusal::NotMovable(vec![(vm.clone(), why)]));
    }
    if known.forced || !known.is_active() {
        return Ok(());
    }
    if known.managed.is_some() {
        return Err(Refusal::OfManager(known.vm.clone(), "force its migration there"));
    }
    state.store.change_migration(id, |record| record.forced = true);
    force(state, id);
    Ok(())
}

/// Tells a source to switch over, if it must and its present agent has not heard it.
fn force(state: &mut State, id: MigrationId) {
    let Some((migration, live)) = state.active(id) else { return };
    // A session that has not yet spoken would not hear it.
    let hears =
        live.session.is_heard() && live.source == Source::Moving && live.call_off.why().is_none();
    if !hears || live.force_told || !matches!(migration.stage, Stage::Started { .. }) {
        return;
    }
    if !must_force(state, &migration) {
        return;
    }
    if let Some(live) = state.live.get_mut(&id) {
        live.force_told = true;
    }
    state.tell(&migration.source, Order::ForceSwitchover(id));
}

fn must_force(state: &State, migration: &MigrationRecord) -> bool {
    let evacuation = migration.evacuation.and_then(|id| state.store.evacuation(id));
    let any = planted!(state, ForcesDespiteLimit);
    migration.forced
        || evacuation.is_some_and(|evacuation| {
            (any || migration.options.disruption == Disruption::Allow)
                && evacuation.is_overdue(state.now)
        })
}
