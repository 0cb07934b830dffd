//! Submission, lookup and cancellation of batches.

use std::collections::BTreeSet;

use rackferry_model::BatchPriority;

use super::{Aside, BatchMove, BatchRecord, BatchRequest, Checked, Verdict, Way};
use crate::{
    AskedOptions, BatchId, Difference, Effect, Fleet, MigrationId, Moment, Move, Record, Refusal,
    VmName, evacuate::Purpose,
};

impl Fleet {
    /// The batch that a request has started already.
    pub fn known_batch(&self, request: &BatchRequest) -> Result<Option<BatchId>, Refusal> {
        let known = self.store.index().batch_of_request(&request.origin, &request.request);
        let Some(known) = known.and_then(|id| self.store.batches().get(&id)) else {
            return Ok(None);
        };
        let same = known.request.options.repeats(request.options)
            && BatchRequest { options: request.options, ..known.request.clone() } == *request;
        if same { Ok(Some(known.id)) } else { Err(Refusal::RequestReused(request.request.clone())) }
    }

    /// Starts the accepted moves of a batch, or finds the batch that this request has started
    /// already. `checked` has what agents said of every move that is accepted now.
    ///
    /// # Errors
    /// [`Refusal::PlanChanged`] if moves are accepted that were not checked, or none is; others as
    /// [`Fleet::weigh`]. Then nothing happens.
    pub fn submit_moves(
        &mut self,
        request: &BatchRequest,
        checked: &Checked,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<BatchId, Refusal> {
        if let Some(id) = self.known_batch(request)? {
            return Ok(id);
        }
        if !self.balance.keeps {
            return Err(Refusal::OlderCoordinator);
        }
        self.begin(now);
        let verdicts = self.weigh(request, checked)?;
        let unchecked = unchecked(request, &verdicts, checked);
        if !unchecked.is_empty() {
            let changed =
                unchecked.into_iter().map(|step| Difference::Unchecked(step.vm, step.target));
            return Err(Refusal::PlanChanged(changed.collect()));
        }
        if !verdicts.iter().any(|verdict| matches!(verdict, Verdict::Accepted(_))) {
            return Err(Refusal::PlanChanged(Vec::new()));
        }
        let id = self.start_batch(request, verdicts);
        self.prune();
        self.finish(out);
        Ok(id)
    }

    fn start_batch(&mut self, request: &BatchRequest, verdicts: Vec<Verdict>) -> BatchId {
        let id: BatchId = self.store.next();
        let moves = verdicts.into_iter().map(|verdict| BatchMove {
            verdict,
            migrations: Vec::new(),
            aside: None,
        });
        let record = BatchRecord {
            id,
            request: request.clone(),
            moves: moves.collect(),
            cancelled: false,
            stopped: false,
            created: self.now,
            ended: None,
        };
        // Before its migrations: their class is that of the batch.
        self.store.put(Record::Batch(Box::new(record.clone())));
        for (wish, one) in request.wishes.iter().zip(&record.moves) {
            if let Verdict::Accepted(way) = &one.verdict {
                self.queue_of_batch(id, first_step(&wish.vm, way), request.options);
            }
        }
        id
    }

    /// Queues one more migration of a batch.
    pub(super) fn queue_of_batch(
        &mut self,
        batch: BatchId,
        step: Move,
        options: AskedOptions,
    ) -> MigrationId {
        let migration = self.queue(&step, options, Purpose::Batch(batch));
        self.store.change_batch(batch, |record| {
            if let Some(at) = record.position(&step.vm) {
                record.moves[at].migrations.push(migration);
            }
        });
        migration
    }

    /// Stops a batch, or some of its VMs: what is not committed stays at its source. Saying it
    /// again changes nothing.
    pub fn cancel_batch(
        &mut self,
        id: BatchId,
        vms: &[VmName],
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let record = self.store.batches().get(&id).ok_or(Refusal::UnknownBatch(id))?;
        let chosen: BTreeSet<usize> = vms
            .iter()
            .map(|vm| record.position(vm).ok_or_else(|| Refusal::UnknownVm(vm.clone())))
            .collect::<Result<_, _>>()?;
        if record.ended.is_some() {
            return Ok(());
        }
        let is_meant = |at: usize| vms.is_empty() || chosen.contains(&at);
        let moves = record.moves.iter().enumerate().filter(|(at, _)| is_meant(*at));
        let migrations = moves.flat_map(|(_, one)| one.migrations.iter().copied());
        let migrations: Vec<MigrationId> = migrations.filter(|&one| self.is_own(one)).collect();
        self.begin(now);
        self.store.change_batch(id, |record| {
            record.cancelled |= vms.is_empty();
            // What is committed goes on to the next host, and no further.
            for (_, one) in record.moves.iter_mut().enumerate().filter(|(at, _)| is_meant(*at)) {
                if one.is_half_way() {
                    one.aside.get_or_insert(Aside::Cancelled);
                }
            }
        });
        migrations.into_iter().for_each(|migration| self.cancel(migration));
        self.balance.may_close(id);
        self.finish(out);
        Ok(())
    }

    /// A migration of a batch that no evacuation has taken over.
    pub(crate) fn is_own(&self, id: MigrationId) -> bool {
        self.store.migrations().get(&id).is_some_and(|one| one.evacuation.is_none())
    }

    /// A queued migration that only a balancer wants: other work takes its place.
    pub(crate) fn gives_way(&self, id: MigrationId) -> bool {
        let Some(migration) = self.store.migrations().get(&id) else { return false };
        let batch = migration.batch.and_then(|id| self.store.batches().get(&id));
        migration.stage == crate::Stage::Queued
            && migration.evacuation.is_none()
            && batch.is_some_and(|batch| batch.request.priority == BatchPriority::Balance)
    }
}

/// The first migration of an accepted move.
fn first_step(vm: &VmName, way: &Way) -> Move {
    Move {
        vm: vm.clone(),
        memory_bytes: way.memory_bytes,
        source: way.source.clone(),
        target: way.first().clone(),
    }
}

/// Accepted moves, by way of detours too, that agents were not asked about yet.
pub fn unchecked(request: &BatchRequest, verdicts: &[Verdict], checked: &Checked) -> Vec<Move> {
    let mut found = Vec::new();
    for (wish, verdict) in request.wishes.iter().zip(verdicts) {
        let Verdict::Accepted(way) = verdict else { continue };
        for host in way.via.iter().chain([&way.target]) {
            if !checked.passed.contains(&(wish.vm.clone(), host.clone())) {
                found.push(Move { target: host.clone(), ..first_step(&wish.vm, way) });
            }
        }
    }
    found
}
