//! The course of a batch: the consequences of each ended migration, until the batch has ended.

use rackferry_model::{BatchPriority, OnFailure};

use super::{Aside, BatchMove, BatchRecord, RecentMove, RecentRecord, Verdict, Way};
use crate::{
    BatchId, End, Fleet, MigrationId, MigrationRecord, Moment, Move, Record, Stage, Wait, WaitCode,
    queue::Blocker,
};

/// How often it is looked for moves that are too old.
const TIDY_NS: u64 = 10_000_000_000;

impl Fleet {
    /// A migration has ended: its batch may go on, and so may batches that count on it because it
    /// was merged with theirs.
    pub(crate) fn close_batches_of(&mut self, migration: &MigrationRecord) {
        let counts_on =
            |one: &BatchMove| matches!(&one.verdict, Verdict::Merged(id, _) if *id == migration.id);
        let running = self.store.index().running_batches();
        let running = running.filter_map(|id| self.store.batches().get(&id));
        let merged = running.filter(|batch| batch.moves.iter().any(counts_on)).map(|one| one.id);
        let merged = merged.filter(|_| !planted!(self, MergedForgotten));
        let batches: Vec<BatchId> = merged.chain(migration.batch).collect();
        batches.into_iter().for_each(|id| self.balance.may_close(id));
    }

    /// Goes on with batches of which a migration has ended. True if more may start.
    pub(crate) fn close_batches(&mut self) -> bool {
        let mut more = false;
        for id in self.balance.take_closing() {
            more |= self.go_on(id);
        }
        more
    }

    fn go_on(&mut self, id: BatchId) -> bool {
        let Some(batch) = self.store.batches().get(&id).filter(|one| one.ended.is_none()) else {
            return false;
        };
        let batch = batch.clone();
        let mut more = self.go_on_behind_detours(&batch);
        // What has just been queued may have to stop at once.
        let batch = self.store.batches().get(&id).cloned().unwrap_or(batch);
        self.skip_what_cannot_come(&batch);
        let failed = batch.moves.iter().any(|one| self.has_failed(one.migrations.last().copied()));
        if failed && batch.request.on_failure != OnFailure::Continue && !batch.stopped {
            self.stop_batch(&batch);
        }
        let batch = self.store.batches().get(&id).cloned().unwrap_or(batch);
        self.scheduling.release(&Blocker::Batch(id));
        if batch.migrations().any(|one| self.live.contains_key(&one)) {
            return true;
        }
        if batch.stopped && batch.request.on_failure == OnFailure::Restore && !batch.cancelled {
            more |= self.take_back(&batch);
        }
        let batch = self.store.batches().get(&id).cloned().unwrap_or(batch);
        if batch.migrations().any(|one| self.live.contains_key(&one)) {
            return more;
        }
        let now = self.now;
        self.store.change_batch(id, |record| record.ended = Some(now));
        more
    }

    /// VMs that wait on a host on their way go on to their targets.
    fn go_on_behind_detours(&mut self, batch: &BatchRecord) -> bool {
        let mut more = false;
        for (wish, one) in batch.request.wishes.iter().zip(&batch.moves) {
            let Verdict::Accepted(way) = &one.verdict else { continue };
            let [first] = one.migrations[..] else { continue };
            let Some(via) = way.via.clone().filter(|_| self.ended(first) == Some(End::Moved))
            else {
                continue;
            };
            if !self.is_own(first) || one.aside.is_some() {
                continue;
            }
            let (vm, memory_bytes) = (wish.vm.clone(), way.memory_bytes);
            let step = Move { vm, memory_bytes, source: via, target: way.target.clone() };
            self.queue_of_batch(batch.id, step, batch.request.options);
            more = true;
        }
        more
    }

    /// Moves whose predecessor did not arrive never come to their turn. The way back waits for
    /// none.
    fn skip_what_cannot_come(&mut self, batch: &BatchRecord) {
        for (wish, one) in batch.request.wishes.iter().zip(&batch.moves) {
            let Some(&queued) = one.migrations.last().filter(|_| one.aside.is_none()) else {
                continue;
            };
            if self.stage(queued) != Some(&Stage::Queued) {
                continue;
            }
            let lost = wish.after.iter().find(|vm| self.has_come(batch, vm) == Some(false));
            if let Some(vm) = lost {
                self.skip(batch, queued, format!("VM {vm} should have moved first"));
            }
        }
    }

    /// A queued migration does not start because another move has failed. A VM that waits on a host
    /// on its way goes home, if that takes it: nobody wanted it there.
    fn skip(&mut self, batch: &BatchRecord, queued: MigrationId, why: String) {
        self.put_aside(queued, Aside::Skipped(why));
        let on_its_way =
            |one: &&BatchMove| one.migrations.len() == 2 && one.migrations[1] == queued;
        let Some(one) = batch.moves.iter().find(on_its_way) else { return };
        let Verdict::Accepted(Way { source, via: Some(via), memory_bytes, .. }) = &one.verdict
        else {
            return;
        };
        let Some(vm) = self.store.migrations().get(&queued).map(|one| one.vm.clone()) else {
            return;
        };
        // The host on its way may not have listed it yet.
        let home = self.place_one(&vm, *memory_bytes, std::slice::from_ref(source));
        let Some(target) = home else { return };
        let step = Move { vm, memory_bytes: *memory_bytes, source: via.clone(), target };
        self.go_back(batch, step);
    }

    fn go_back(&mut self, batch: &BatchRecord, step: Move) -> MigrationId {
        self.store.change_batch(batch.id, |record| {
            if let Some(at) = record.position(&step.vm) {
                record.moves[at].aside = Some(Aside::Restored);
            }
        });
        self.queue_of_batch(batch.id, step, batch.request.options)
    }

    /// No further move starts, for one has failed.
    fn stop_batch(&mut self, batch: &BatchRecord) {
        self.store.change_batch(batch.id, |record| record.stopped = true);
        let failed = batch.moves.iter().zip(&batch.request.wishes);
        let mut failed = failed.filter(|(one, _)| self.has_failed(one.migrations.last().copied()));
        let vm = failed.next().map(|(_, wish)| wish.vm.to_string()).unwrap_or_default();
        let going = batch.moves.iter().filter(|one| one.aside.is_none());
        for migration in going.flat_map(|one| one.migrations.iter().copied()) {
            if self.stage(migration) == Some(&Stage::Queued) && self.is_own(migration) {
                self.skip(batch, migration, format!("VM {vm} was not moved"));
            }
        }
    }

    /// VMs that have moved go back, the last one first, each as soon as its host takes it; if that
    /// fails, again after a pause. True if any does.
    fn take_back(&mut self, batch: &BatchRecord) -> bool {
        let mut more = false;
        for at in (0..batch.moves.len()).rev() {
            let Some((step, attempt)) = self.way_home(batch, at) else { continue };
            let pause = self.pause_after(attempt - 1, false);
            let not_before = (attempt > 1).then(|| Moment(self.now.0.saturating_add(pause)));
            let id = self.go_back(batch, step);
            self.store.change_migration(id, |record| {
                record.attempt = attempt;
                record.not_before = not_before;
            });
            more = true;
        }
        more
    }

    /// The way back of a VM that has moved, and which attempt it is.
    fn way_home(&self, batch: &BatchRecord, at: usize) -> Option<(Move, u32)> {
        let one = &batch.moves[at];
        let Verdict::Accepted(way) = &one.verdict else { return None };
        let last = one.migrations.last().filter(|&&id| self.is_own(id))?;
        let last = self.store.migrations().get(last)?;
        let (attempt, host) = match (self.ended(last.id)?, &one.aside) {
            (End::Moved, None) => (1, &last.target),
            (End::RolledBack, Some(Aside::Restored)) if last.started.is_some() => {
                (last.attempt + 1, &last.source)
            }
            _ => return None,
        };
        let vm = self.store.vms().get(&batch.request.wishes[at].vm)?;
        let is_there = vm.owner == *host && self.move_of(&vm.name).is_none();
        let (source, target) = (vm.owner.clone(), way.source.clone());
        let step = Move { vm: vm.name.clone(), memory_bytes: vm.memory_bytes, source, target };
        (is_there && attempt <= self.limits.attempts).then_some((step, attempt))
    }

    /// Whether the VM of a move that others wait for is where it was to go; none if that is still
    /// open. One that goes by a detour has left its host, which is what they wait for.
    fn has_come(&self, batch: &BatchRecord, vm: &crate::VmName) -> Option<bool> {
        let one = &batch.moves[batch.position(vm)?];
        let first = match &one.verdict {
            Verdict::AlreadyThere(_) => return Some(true),
            Verdict::Rejected(_) => return Some(false),
            Verdict::Merged(id, _) => *id,
            Verdict::Accepted(_) => *one.migrations.first()?,
        };
        let Some(first) = self.store.migrations().get(&first) else {
            // It was other work's, and is forgotten.
            let owner = self.store.vms().get(vm).map(|vm| &vm.owner);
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
    pub(crate) fn awaits_others(&self, migration: &MigrationRecord) -> Option<(Wait, Blocker)> {
        let batch = self.store.batches().get(&migration.batch?)?;
        let at = batch.position(&migration.vm)?;
        let one = &batch.moves[at];
        // A detour's first part frees the room that the others wait for; the way back waits for
        // nothing.
        if one.is_half_way() || one.aside.is_some() || planted!(self, TurnsOverlooked) {
            return None;
        }
        let after = &batch.request.wishes[at].after;
        let first = after.iter().find(|vm| self.has_come(batch, vm) != Some(true))?;
        let (code, detail) = (WaitCode::AfterMove, first.to_string());
        Some((Wait { code, detail, limit: 0, used: 0 }, Blocker::Batch(batch.id)))
    }

    fn ended(&self, id: MigrationId) -> Option<End> {
        match self.stage(id)? {
            Stage::Ended { end, .. } => Some(*end),
            _ => None,
        }
    }

    /// It was neither moved nor ended from outside. What an evacuation has taken over is its care.
    fn has_failed(&self, id: Option<MigrationId>) -> bool {
        let end = id.filter(|&id| self.is_own(id)).and_then(|id| self.ended(id));
        matches!(end, Some(End::RolledBack | End::Lost))
    }

    /// Ends a queued migration of a batch, and says why.
    pub(crate) fn put_aside(&mut self, id: MigrationId, why: Aside) {
        let Some(migration) = self.store.migrations().get(&id).cloned() else { return };
        let text = match &why {
            Aside::Superseded(by) => format!("superseded by {by}"),
            Aside::Skipped(why) => format!("skipped: {why}"),
            Aside::Expired => "it did not start in time".to_owned(),
            Aside::Restored => "the VM goes back".to_owned(),
            Aside::Cancelled => "cancelled".to_owned(),
        };
        if let Some(batch) = migration.batch {
            self.store.change_batch(batch, |record| {
                if let Some(at) = record.position(&migration.vm) {
                    record.moves[at].aside = Some(why);
                }
            });
        }
        self.end(id, End::Cancelled, text);
    }

    /// Keeps what balancers are held back by, once a migration of a batch has ended.
    pub(crate) fn remember_move(&mut self, migration: &MigrationRecord, end: End) {
        let Some(batch) = migration.batch.and_then(|id| self.store.batches().get(&id)) else {
            return;
        };
        let Some(began) = migration.started else { return };
        let apart = self.rack_of(&migration.source) != self.rack_of(&migration.target);
        let one = RecentMove {
            origin: batch.request.origin.clone(),
            batch: batch.id,
            source: migration.source.clone(),
            target: migration.target.clone(),
            moved: end == End::Moved,
            core_bytes: if apart { migration.result.counters.wire } else { 0 },
            began,
            ended: self.now,
        };
        let known = self.store.recent().get(&migration.vm).cloned();
        let mut record = known.unwrap_or_else(|| RecentRecord::new(migration.vm.clone()));
        record.add(one);
        self.store.put(Record::Recent(Box::new(record)));
    }

    /// Time has passed: moves that waited for too long end, and moves of yesterday are forgotten.
    pub(crate) fn tidy_batches(&mut self) {
        if !self.balance.is_due(self.now, TIDY_NS) {
            return;
        }
        let within = self.limits.balance.start_within_ns;
        let old = |batch: &&BatchRecord| {
            batch.request.priority == BatchPriority::Balance
                && self.now.since(batch.created) > within
        };
        let running = self.store.index().running_batches();
        let running = running.filter_map(|id| self.store.batches().get(&id)).filter(old);
        let late: Vec<MigrationId> = running.flat_map(BatchRecord::migrations).collect();
        for id in late {
            if self.gives_way(id) && !self.goes_home(id) {
                self.put_aside(id, Aside::Expired);
            }
        }
        let now: Moment = self.now;
        let recent = self.store.recent().values().filter(|record| record.is_old(now));
        for vm in recent.map(|record| record.vm.clone()).collect::<Vec<_>>() {
            self.store.remove_recent(&vm);
        }
    }

    /// A migration that ends a detour, or brings its VM back.
    fn goes_home(&self, id: MigrationId) -> bool {
        let migration = self.store.migrations().get(&id);
        let batch = migration.and_then(|one| self.store.batches().get(&one.batch?));
        batch.is_some_and(|batch| {
            batch
                .moves
                .iter()
                .any(|one| one.migrations.first() != Some(&id) && one.migrations.contains(&id))
        })
    }
}
