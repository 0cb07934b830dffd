//! The life of a batch: the consequences of each ended migration, until the batch has ended.

use rackferry_model::{BatchId, BatchPriority, End, MigrationId, OnFailure};

use super::{Balance, submit};
use crate::{
    hosts::capacity,
    planning::{evacuate::Move, yielding},
    records::{
        Aside, BatchMove, BatchRecord, MigrationRecord, Moment, RecentMove, RecentRecord, Record,
        Stage, Verdict, Way,
    },
    scheduling::{Scheduling, batch_order, queue::Blocker, retry},
    state::{HARMED, Signal, State},
};

/// How often it is looked for moves that are too old.
const TIDY_NS: u64 = 10_000_000_000;

impl Balance {
    /// A migration has ended: its batch may go on, and so may batches that count on it because it
    /// was merged with theirs.
    pub(crate) fn hear(&mut self, state: &mut State, signal: &Signal) {
        let Signal::Ended { migration, end, .. } = signal else { return };
        remember_move(state, migration, *end);
        let counts_on =
            |one: &BatchMove| matches!(&one.verdict, Verdict::Merged(id, _) if *id == migration.id);
        let running = state.store.running_batches();
        let merged = running.filter(|batch| batch.moves.iter().any(counts_on)).map(|one| one.id);
        let merged = merged.filter(|_| !planted!(state, MergedForgotten));
        self.closing.extend(merged.chain(migration.batch));
    }

    /// Goes on with batches of which a migration has ended. True if more may start.
    pub(crate) fn close_batches(&mut self, state: &mut State, scheduling: &mut Scheduling) -> bool {
        let mut more = false;
        for id in std::mem::take(&mut self.closing) {
            more |= go_on(state, scheduling, id);
        }
        more
    }

    /// Time has passed: moves that waited for too long end, and moves of yesterday are forgotten.
    pub(crate) fn tidy_batches(&mut self, state: &mut State) {
        if state.now.since(self.tidied) < TIDY_NS {
            return;
        }
        self.tidied = state.now;
        let within = state.limits.balance.start_within_ns;
        let old = |batch: &&BatchRecord| {
            batch.request.priority == BatchPriority::Balance
                && state.now.since(batch.created) > within
        };
        let running = state.store.running_batches().filter(old);
        let late: Vec<MigrationId> = running.flat_map(BatchRecord::migrations).collect();
        for id in late {
            if capacity::gives_way(state, id) && !goes_home(state, id) {
                yielding::put_aside(state, id, Aside::Expired);
            }
        }
        let now: Moment = state.now;
        let recent = state.store.recent().values().filter(|record| record.is_old(now));
        for vm in recent.map(|record| record.vm.clone()).collect::<Vec<_>>() {
            state.store.remove_recent(&vm);
        }
    }
}

fn go_on(state: &mut State, scheduling: &mut Scheduling, id: BatchId) -> bool {
    let Some(batch) = state.store.batch(id).filter(|one| one.ended.is_none()) else {
        return false;
    };
    let batch = batch.clone();
    let mut more = go_on_behind_detours(state, scheduling, &batch);
    // What has just been queued may have to stop at once.
    let batch = state.store.batch(id).cloned().unwrap_or(batch);
    skip_what_cannot_come(state, scheduling, &batch);
    let failed = batch.moves.iter().any(|one| has_failed(state, one.migrations.last().copied()));
    let migrations = batch.migrations().filter_map(|id| state.store.migration(id));
    let harms = migrations.filter_map(|one| state.harm(one)).count() >= HARMED;
    if failed && (batch.request.on_failure != OnFailure::Continue || harms) && !batch.stopped {
        stop_batch(state, scheduling, &batch);
    }
    let batch = state.store.batch(id).cloned().unwrap_or(batch);
    scheduling.release(&Blocker::Batch(id));
    if batch.migrations().any(|one| state.live.contains_key(&one)) {
        return true;
    }
    if batch.stopped && batch.request.on_failure == OnFailure::Restore && !batch.cancelled {
        more |= take_back(state, scheduling, &batch);
    }
    let batch = state.store.batch(id).cloned().unwrap_or(batch);
    if batch.migrations().any(|one| state.live.contains_key(&one)) {
        return more;
    }
    let now = state.now;
    state.store.change_batch(id, |record| record.ended = Some(now));
    more
}

/// VMs that wait on a host on their way go on to their targets.
fn go_on_behind_detours(
    state: &mut State,
    scheduling: &mut Scheduling,
    batch: &BatchRecord,
) -> bool {
    let mut more = false;
    for (wish, one) in batch.request.wishes.iter().zip(&batch.moves) {
        let Verdict::Accepted(way) = &one.verdict else { continue };
        let [first] = one.migrations[..] else { continue };
        let Some(via) = way.via.clone().filter(|_| ended(state, first) == Some(End::Moved)) else {
            continue;
        };
        if !submit::is_own(state, first) || one.aside.is_some() {
            continue;
        }
        let vm = wish.vm.clone();
        let memory_bytes = way.memory_bytes;
        let step = Move { vm, memory_bytes, source: via, target: way.target.clone() };
        submit::queue_of_batch(state, scheduling, batch.id, step, batch.request.options);
        more = true;
    }
    more
}

/// Moves whose predecessor did not arrive never come to their turn. The way back waits for
/// none.
fn skip_what_cannot_come(state: &mut State, scheduling: &mut Scheduling, batch: &BatchRecord) {
    for (wish, one) in batch.request.wishes.iter().zip(&batch.moves) {
        let Some(&queued) = one.migrations.last().filter(|_| one.aside.is_none()) else {
            continue;
        };
        if state.stage(queued) != Some(&Stage::Queued) {
            continue;
        }
        let lost =
            wish.after.iter().find(|vm| batch_order::has_come(state, batch, vm) == Some(false));
        if let Some(vm) = lost {
            skip(state, scheduling, batch, queued, format!("VM {vm} should have moved first"));
        }
    }
}

/// A queued migration does not start because another move has failed. A VM that waits on a host
/// on its way goes home, if that takes it: nobody wanted it there.
fn skip(
    state: &mut State,
    scheduling: &mut Scheduling,
    batch: &BatchRecord,
    queued: MigrationId,
    why: String,
) {
    yielding::put_aside(state, queued, Aside::Skipped(why));
    let on_its_way = |one: &&BatchMove| one.migrations.len() == 2 && one.migrations[1] == queued;
    let Some(one) = batch.moves.iter().find(on_its_way) else { return };
    let Verdict::Accepted(Way { source, via: Some(via), memory_bytes, .. }) = &one.verdict else {
        return;
    };
    let Some(vm) = state.store.migration(queued).map(|one| one.vm.clone()) else {
        return;
    };
    // The host on its way may not have listed it yet.
    let home = capacity::place_one(state, &vm, *memory_bytes, std::slice::from_ref(source));
    let Some(target) = home else { return };
    let step = Move { vm, memory_bytes: *memory_bytes, source: via.clone(), target };
    go_back(state, scheduling, batch, step);
}

fn go_back(
    state: &mut State,
    scheduling: &mut Scheduling,
    batch: &BatchRecord,
    step: Move,
) -> MigrationId {
    state.store.change_batch(batch.id, |record| {
        if let Some(at) = record.position(&step.vm) {
            record.moves[at].aside = Some(Aside::Restored);
        }
    });
    submit::queue_of_batch(state, scheduling, batch.id, step, batch.request.options)
}

/// No further move starts, for one has failed.
fn stop_batch(state: &mut State, scheduling: &mut Scheduling, batch: &BatchRecord) {
    state.store.change_batch(batch.id, |record| record.stopped = true);
    let failed = batch.moves.iter().zip(&batch.request.wishes);
    let mut failed = failed.filter(|(one, _)| has_failed(state, one.migrations.last().copied()));
    let vm = failed.next().map(|(_, wish)| wish.vm.to_string()).unwrap_or_default();
    let going = batch.moves.iter().filter(|one| one.aside.is_none());
    for migration in going.flat_map(|one| one.migrations.iter().copied()) {
        if state.stage(migration) == Some(&Stage::Queued) && submit::is_own(state, migration) {
            skip(state, scheduling, batch, migration, format!("VM {vm} was not moved"));
        }
    }
}

/// VMs that have moved go back, the last one first, each as soon as its host takes it; if that
/// fails, again after a pause. True if any does.
fn take_back(state: &mut State, scheduling: &mut Scheduling, batch: &BatchRecord) -> bool {
    let mut more = false;
    for at in (0..batch.moves.len()).rev() {
        let Some((step, attempt)) = way_home(state, batch, at) else { continue };
        let pause = retry::pause_after(state, attempt - 1, false);
        let not_before = (attempt > 1).then(|| state.now.after(pause));
        let id = go_back(state, scheduling, batch, step);
        state.store.change_migration(id, |record| {
            record.attempt = attempt;
            record.not_before = not_before;
        });
        more = true;
    }
    more
}

/// The way back of a VM that has moved, and which attempt it is.
fn way_home(state: &State, batch: &BatchRecord, at: usize) -> Option<(Move, u32)> {
    let one = &batch.moves[at];
    let Verdict::Accepted(way) = &one.verdict else { return None };
    let last = one.migrations.last().filter(|&&id| submit::is_own(state, id))?;
    let last = state.store.migrations().get(last)?;
    let (attempt, host) = match (ended(state, last.id)?, &one.aside) {
        (End::Moved, None) => (1, &last.target),
        (End::RolledBack, Some(Aside::Restored)) if last.started.is_some() => {
            (last.attempt + 1, &last.source)
        }
        _ => return None,
    };
    let vm = state.store.vm(&batch.request.wishes[at].vm)?;
    let is_there = vm.owner == *host && state.move_of(&vm.name).is_none();
    let source = vm.owner.clone();
    let target = way.source.clone();
    let step = Move { vm: vm.name.clone(), memory_bytes: vm.memory_bytes, source, target };
    (is_there && attempt <= state.limits.attempts).then_some((step, attempt))
}

fn ended(state: &State, id: MigrationId) -> Option<End> {
    match state.stage(id)? {
        Stage::Ended { end, .. } => Some(*end),
        _ => None,
    }
}

/// The VM was neither moved nor ended from outside. What an evacuation has taken over is its care.
fn has_failed(state: &State, id: Option<MigrationId>) -> bool {
    let end = id.filter(|&id| submit::is_own(state, id)).and_then(|id| ended(state, id));
    matches!(end, Some(End::RolledBack | End::Lost))
}

/// Keeps what balancers are held back by, once a migration of a batch has ended.
fn remember_move(state: &mut State, migration: &MigrationRecord, end: End) {
    let Some(batch) = migration.batch.and_then(|id| state.store.batch(id)) else {
        return;
    };
    let Some(began) = migration.started else { return };
    let apart = state.rack_of(&migration.source) != state.rack_of(&migration.target);
    let one = RecentMove {
        origin: batch.request.origin.clone(),
        batch: batch.id,
        source: migration.source.clone(),
        target: migration.target.clone(),
        moved: end == End::Moved,
        core_bytes: if apart { migration.result.counters.wire } else { 0 },
        began,
        ended: state.now,
    };
    let known = state.store.recent().get(&migration.vm).cloned();
    let mut record = known.unwrap_or_else(|| RecentRecord::new(migration.vm.clone()));
    record.add(one);
    state.store.put(Record::Recent(Box::new(record)));
}

/// A migration that ends a detour, or brings its VM back.
fn goes_home(state: &State, id: MigrationId) -> bool {
    let migration = state.store.migration(id);
    let batch = migration.and_then(|one| state.store.batch(one.batch?));
    batch.is_some_and(|batch| {
        batch
            .moves
            .iter()
            .any(|one| one.migrations.first() != Some(&id) && one.migrations.contains(&id))
    })
}
