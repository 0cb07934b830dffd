//! Limits how many VMs of an evacuation or a batch a faulty manager can harm (decision 73).
//!
//! Invariants:
//! 1. Until a migration has succeeded, harmed VMs and open requests are at most [`HARMED`]. Each
//!    success allows one more request at a time, and each harm takes all those back.
//! 2. After so many harmed VMs no leader makes a request, unless an operator resumes.

use rackferry_model::{End, EvacuationId, VmName, WaitCode};

use super::{Scheduling, queue::Blocker, retry::PAUSE_MAX_NS};
use crate::{
    records::{Delegation, MigrationRecord, Moment, Stage, shorten},
    state::{HARMED, State, Wait, Work},
};

impl Scheduling {
    /// A VM has changed, or its migration has ended. A manager may show harm before or after that.
    pub(super) fn watch_harm(&mut self, state: &mut State, vm: &VmName) {
        let last = state.store.attempts(vm).rfind(|one| one.started.is_some());
        let work = last.filter(|one| state.harm(one).is_some()).and_then(Work::of);
        let Some(work) = work.filter(|work| work.is_running(&state.store)) else { return };
        let now = state.now;
        let trust = state.manager.trust.entry(work).or_default();
        if trust.harmed.insert(vm.clone()) {
            (trust.moved, trust.since) = (0, Some(now));
        }
        let Work::Evacuation(id) = work else { return };
        let Some(record) = state.store.evacuation(id).filter(|it| !it.harmed.contains(vm)) else {
            return;
        };
        let was_held = record.held.is_some();
        state.store.change_evacuation(id, |record| {
            record.harmed.insert(vm.clone());
            if record.harmed.len() >= HARMED {
                record.held.get_or_insert(now);
            }
        });
        if let Some((_, why)) = hold(state, id).filter(|_| !was_held) {
            state.note(true, format!("{id} is on hold: {why}"));
        }
        self.look_at_evacuation(state, id);
    }

    /// A migration has ended. One from before the last harm does not show that its cause is gone.
    pub(super) fn watch_success(&mut self, state: &mut State, ended: &MigrationRecord) {
        let Some(work) = Work::of(ended) else { return };
        let unseen_harm = (harmed(state, work) > 0).then_some(state.reports.began);
        let trust = state.manager.trust.entry(work).or_default();
        if matches!(ended.stage, Stage::Ended { end: End::Moved, .. })
            && ended.started >= trust.since.or(unseen_harm)
        {
            trust.moved += 1;
        }
        state.manager.trust.retain(|work, _| work.is_running(&state.store));
        self.queue.release(&Blocker::SlowStart);
    }
}

fn harmed(state: &State, work: Work) -> usize {
    match work {
        Work::Evacuation(id) => state.store.evacuation(id).map_or(0, |it| it.harmed.len()),
        Work::Batch(_) => state.manager.trust.get(&work).map_or(0, |it| it.harmed.len()),
    }
}

/// Since when an evacuation waits to be resumed, and why.
pub(super) fn hold(state: &State, id: EvacuationId) -> Option<(Moment, String)> {
    let record = state.store.evacuation(id)?;
    let since = record.held?;
    let names = shorten(&Vec::from_iter(&record.harmed));
    let count = record.harmed.len();
    Some((since, format!("its manager has harmed {count} VMs (rackferry doctor): {names}")))
}

/// The wait of its migrations, and when to see whether they are given up.
pub(super) fn awaits_resume(state: &State, id: EvacuationId) -> Option<(Wait, Moment)> {
    let (_, why) = hold(state, id)?;
    let wait = Wait::new(WaitCode::EvacuationOnHold, format!("{id} is on hold: {why}"));
    let used = harmed(state, Work::Evacuation(id)) as u32;
    Some((Wait { limit: HARMED as u32, used, ..wait }, state.now.after(PAUSE_MAX_NS)))
}

/// Nobody resumes a batch, so it makes no further request, not even to take VMs back.
pub(crate) fn has_stopped_batch(state: &State, migration: &MigrationRecord) -> bool {
    matches!(Work::of(migration), Some(work @ Work::Batch(_)) if harmed(state, work) >= HARMED)
}

/// Why a migration must not get its turn, or, if it has that, why its manager must not be asked.
pub(crate) fn caution(state: &State, migration: &MigrationRecord) -> Option<Wait> {
    let work = Work::of(migration)?;
    if let Some((wait, _)) = migration.evacuation.and_then(|id| awaits_resume(state, id)) {
        return Some(wait);
    }
    let is_ahead = |other: &&MigrationRecord| {
        Work::of(other) == Some(work)
            && (migration.stage == Stage::Queued || other.stage != Stage::Managed(Delegation::Due))
    };
    let begun = state.store.index().begun().filter_map(|id| state.store.migration(id));
    let used = begun.filter(is_ahead).count() as u32;
    let moved = state.manager.trust.get(&work).map_or(0, |it| it.moved);
    let limit = HARMED.saturating_sub(harmed(state, work)).max(1) as u32 + moved;
    (used >= limit).then(|| Wait { limit, used, ..Wait::new(WaitCode::FleetBusy, "slow start") })
}
