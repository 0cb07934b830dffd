//! Submission, lookup and cancellation of batches.

use std::collections::BTreeSet;

use rackferry_model::{AskedOptions, BatchId, MigrationId, VmName};

use super::{Balance, admit};
use crate::{
    planning::{
        evacuate::{self, Move, Purpose},
        prune,
    },
    records::{
        Aside, BatchMove, BatchRecord, BatchRequest, Checked, Record, Verdict, Way, log_version,
    },
    refusal::{Difference, Refusal},
    scheduling::Scheduling,
    state::State,
    view::Publisher,
};

impl Balance {
    /// Starts the accepted moves of a batch, or finds the batch that this request has started
    /// already. `checked` has what agents said of every move that is accepted now.
    ///
    /// # Errors
    /// [`Refusal::PlanChanged`] if moves are accepted that were not checked, or none is; others as
    /// `admit_batch`. Then nothing happens.
    pub(crate) fn submit_moves(
        state: &mut State,
        scheduling: &mut Scheduling,
        publisher: &Publisher,
        request: &BatchRequest,
        checked: &Checked,
    ) -> Result<BatchId, Refusal> {
        if let Some(id) = known_batch(state, request)? {
            return Ok(id);
        }
        if state.log_version < log_version::BATCHES && state.store.batches().is_empty() {
            return Err(Refusal::OlderCoordinator);
        }
        let verdicts = admit::admit_batch(state, publisher, request, checked)?;
        let unchecked = unchecked(request, &verdicts, checked);
        if !unchecked.is_empty() {
            let changed =
                unchecked.into_iter().map(|step| Difference::Unchecked(step.vm, step.target));
            return Err(Refusal::PlanChanged(changed.collect()));
        }
        if !verdicts.iter().any(|verdict| matches!(verdict, Verdict::Accepted(_))) {
            return Err(Refusal::PlanChanged(Vec::new()));
        }
        let id = start_batch(state, scheduling, request, verdicts);
        prune::prune(state);
        Ok(id)
    }

    /// Stops a batch, or some of its VMs: what is not committed stays at its source. Saying it
    /// again changes nothing.
    pub(crate) fn cancel_batch(
        &mut self,
        state: &mut State,
        id: BatchId,
        vms: &[VmName],
    ) -> Result<(), Refusal> {
        let record = state.store.batch(id).ok_or(Refusal::UnknownBatch(id))?;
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
        let migrations: Vec<MigrationId> = migrations.filter(|&one| is_own(state, one)).collect();
        state.store.change_batch(id, |record| {
            record.cancelled |= vms.is_empty();
            // What is committed goes on to the next host, and no further.
            for (_, one) in record.moves.iter_mut().enumerate().filter(|(at, _)| is_meant(*at)) {
                if one.is_half_way() {
                    one.aside.get_or_insert(Aside::Cancelled);
                }
            }
        });
        migrations.into_iter().for_each(|migration| evacuate::cancel(state, migration));
        self.closing.insert(id);
        Ok(())
    }
}

/// The batch that a request has started already.
pub(crate) fn known_batch(
    state: &State,
    request: &BatchRequest,
) -> Result<Option<BatchId>, Refusal> {
    let known = state.store.index().batch_of_request(&request.origin, &request.request);
    let Some(known) = known.and_then(|id| state.store.batch(id)) else {
        return Ok(None);
    };
    let same = known.request.options.repeats(request.options)
        && BatchRequest { options: request.options, ..known.request.clone() } == *request;
    if same { Ok(Some(known.id)) } else { Err(Refusal::RequestReused(request.request.clone())) }
}

fn start_batch(
    state: &mut State,
    scheduling: &mut Scheduling,
    request: &BatchRequest,
    verdicts: Vec<Verdict>,
) -> BatchId {
    let id: BatchId = state.store.next();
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
        created: state.now,
        ended: None,
    };
    // Before its migrations: their class is that of the batch.
    state.store.put(Record::Batch(Box::new(record.clone())));
    for (wish, one) in request.wishes.iter().zip(&record.moves) {
        if let Verdict::Accepted(way) = &one.verdict {
            queue_of_batch(state, scheduling, id, first_step(&wish.vm, way), request.options);
        }
    }
    id
}

/// Queues one more migration of a batch.
pub(super) fn queue_of_batch(
    state: &mut State,
    scheduling: &mut Scheduling,
    batch: BatchId,
    step: Move,
    options: AskedOptions,
) -> MigrationId {
    let migration = evacuate::queue(state, scheduling, &step, options, Purpose::Batch(batch));
    state.store.change_batch(batch, |record| {
        if let Some(at) = record.position(&step.vm) {
            record.moves[at].migrations.push(migration);
        }
    });
    migration
}

/// A migration of a batch that no evacuation has taken over.
pub(super) fn is_own(state: &State, id: MigrationId) -> bool {
    state.store.migration(id).is_some_and(|one| one.evacuation.is_none())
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
