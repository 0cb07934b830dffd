//! Batches as clients see them.

use rackferry_model::{BatchId, BatchState, End, MigrationId, MoveOutcome};

use super::views::{self, MigrationView};
use crate::{
    records::{Aside, BatchMove, BatchRecord, Stage, Verdict},
    state::State,
};

#[derive(Clone, Debug, PartialEq)]
pub struct BatchView<'a> {
    /// What is durable of it.
    pub record: &'a BatchRecord,
    /// How far it is.
    pub state: BatchState,
    /// One for each wish, in their order.
    pub moves: Vec<BatchMoveView<'a>>,
}

/// A move of a batch.
#[derive(Clone, Debug, PartialEq)]
pub struct BatchMoveView<'a> {
    /// What is durable of it.
    pub record: &'a BatchMove,
    /// How it stands; none if it was not accepted.
    pub outcome: Option<MoveOutcome>,
    /// Its latest migration; of a merged one that of the other work.
    pub migration: Option<MigrationView<'a>>,
}

/// A batch of moves.
pub(crate) fn batch(state: &State, id: BatchId) -> Option<BatchView<'_>> {
    let record = state.store.batch(id)?;
    Some(batch_view(record, |id| views::migration(state, id)))
}

/// A batch, with its migrations as something shows them.
pub(crate) fn batch_view<'a>(
    record: &'a BatchRecord,
    migration: impl Fn(MigrationId) -> Option<MigrationView<'a>>,
) -> BatchView<'a> {
    let shown = |one: &'a BatchMove| {
        let id = match &one.verdict {
            Verdict::Merged(id, _) => Some(*id),
            _ => one.migrations.last().copied(),
        };
        let migration = id.and_then(&migration);
        let accepted = matches!(one.verdict, Verdict::Accepted(_));
        let outcome = accepted.then(|| outcome(record, one, migration.as_ref()));
        BatchMoveView { record: one, outcome, migration }
    };
    let moves: Vec<BatchMoveView<'a>> = record.moves.iter().map(shown).collect();
    let state = match (record.ended, record.cancelled) {
        (None, false) => BatchState::Running,
        (None, true) => BatchState::Cancelling,
        (Some(_), _) if moves.iter().all(BatchMoveView::is_there) => BatchState::Done,
        (Some(_), true) => BatchState::Cancelled,
        (Some(_), false) => BatchState::Incomplete,
    };
    BatchView { record, state, moves }
}

fn outcome(batch: &BatchRecord, one: &BatchMove, last: Option<&MigrationView<'_>>) -> MoveOutcome {
    // An evacuation that has taken it over may be forgotten, and its migrations with it.
    let Some(last) = last else { return MoveOutcome::Superseded };
    let Stage::Ended { end, .. } = last.record.stage else { return MoveOutcome::Pending };
    let taken_over = last.record.evacuation.is_some();
    match (end, &one.aside) {
        (End::Lost, _) => MoveOutcome::Lost,
        (End::Ended, _) => MoveOutcome::Ended,
        (End::Moved, Some(Aside::Restored)) => MoveOutcome::Restored,
        // The way back failed.
        (_, Some(Aside::Restored)) => MoveOutcome::Moved,
        (End::Moved, _) if !one.is_half_way() => MoveOutcome::Moved,
        (End::Moved, Some(Aside::Cancelled)) => MoveOutcome::Cancelled,
        (End::Moved, None) if batch.ended.is_none() => MoveOutcome::Pending,
        (End::Moved, _) => MoveOutcome::Stayed,
        (_, Some(Aside::Superseded(_))) => MoveOutcome::Superseded,
        (_, Some(Aside::Skipped(_))) => MoveOutcome::Skipped,
        (_, Some(Aside::Expired)) => MoveOutcome::Expired,
        (End::RolledBack | End::Cancelled, None) if taken_over => MoveOutcome::Superseded,
        (End::Cancelled, None) | (_, Some(Aside::Cancelled)) => MoveOutcome::Cancelled,
        (End::RolledBack, None) => MoveOutcome::Stayed,
    }
}

impl BatchMoveView<'_> {
    /// The VM is where it was to go, or on its way by other work.
    fn is_there(&self) -> bool {
        match &self.record.verdict {
            Verdict::Accepted(_) => {
                matches!(self.outcome, Some(MoveOutcome::Moved | MoveOutcome::Ended))
            }
            Verdict::AlreadyThere(_) => true,
            Verdict::Merged(..) => {
                let stage = self.migration.as_ref().map(|one| &one.record.stage);
                !matches!(stage, Some(Stage::Ended { end, .. }) if *end != End::Moved)
            }
            Verdict::Rejected(_) => false,
        }
    }
}
