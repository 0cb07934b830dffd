//! Exit codes of evacuations, migrations and batches, running or ended.

use rackferry_model::{
    BatchState, EvacuationState, MoveOutcome, Phase, ResultCode as Code, WaitCode,
    view::{Batch, BatchMove, Evacuation, Migration},
};

/// Whether an evacuation has ended.
pub fn is_over(evacuation: &Evacuation) -> bool {
    evacuation.state.0.is_none_or(EvacuationState::is_over)
}

/// Whether all that is left of an evacuation is stuck: waiting longer may never end.
pub fn is_stuck(evacuation: &Evacuation) -> bool {
    let over = |one: &&Migration| one.phase.0.is_some_and(Phase::is_over);
    let mut left = evacuation.vms.iter().filter(|one| !over(one)).peekable();
    !is_over(evacuation)
        && left.peek().is_some()
        && left.all(|one| is_stuck_one(one) || awaits_resume(one))
}

/// Whether a migration's evacuation is on hold, and tries none by itself because VMs were harmed.
pub fn awaits_resume(migration: &Migration) -> bool {
    let wait = migration.wait_reason.as_ref();
    wait.is_some_and(|wait| wait.code == WaitCode::EvacuationOnHold && wait.limit > 0)
}

/// Whether a migration waits for a silent agent, with its VM stopped or its owner uncertain.
pub fn is_stuck_one(migration: &Migration) -> bool {
    migration.phase.0.is_some_and(Phase::is_stuck)
}

/// How an evacuation ended, or how it stands. Only `ask_sources` proves that its sources are empty.
pub fn of_evacuation(evacuation: &Evacuation) -> Code {
    if is_over(evacuation) {
        return evacuation.result_code.unwrap_or(Code::Unexpected);
    }
    // Coordinators of earlier versions say 0 of what goes on.
    if is_stuck(evacuation) { Code::OperatorNeeded } else { Code::StillRunning }
}

/// How a single migration ended, or how it stands.
pub fn of_migration(migration: &Migration) -> Code {
    let phase: Option<Phase> = migration.phase.0;
    phase.map_or(Code::StillRunning, |phase| phase.result(migration.end))
}

/// Whether a batch of moves has ended.
pub fn is_over_batch(batch: &Batch) -> bool {
    batch.state.0.is_none_or(BatchState::is_over)
}

/// Whether all that is left of a batch is stuck: waiting longer may never end.
pub fn is_stuck_batch(batch: &Batch) -> bool {
    let open = |one: &&BatchMove| one.outcome == Some(MoveOutcome::Pending);
    let mut left = batch.moves.iter().filter(open).peekable();
    left.peek().is_some() && left.all(|one| one.migration.as_ref().is_some_and(is_stuck_one))
}

/// How a batch ended, or how it stands; of one that was not started, what its verdicts come to.
pub fn of_batch(batch: &Batch) -> Code {
    if is_over_batch(batch) {
        return batch.result_code.unwrap_or(Code::Unexpected);
    }
    if is_stuck_batch(batch) { Code::OperatorNeeded } else { Code::StillRunning }
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1;

    use super::*;

    fn evacuation(
        state: v1::EvacuationState,
        result_code: u32,
        phases: &[v1::Phase],
    ) -> Evacuation {
        let one = |&phase: &v1::Phase| v1::Migration { phase: phase.into(), ..Default::default() };
        let migrations = phases.iter().map(one).collect();
        v1::Evacuation { state: state.into(), result_code, migrations, ..Default::default() }.into()
    }

    #[test]
    fn an_evacuation_ends_with_its_code() {
        for (number, code) in [
            (0, Code::Done),
            (4, Code::Incomplete),
            (5, Code::Cancelled),
            (8, Code::OperatorNeeded),
            (77, Code::Unexpected),
        ] {
            let ended = evacuation(v1::EvacuationState::Incomplete, number, &[]);
            assert_eq!(of_evacuation(&ended), code);
        }
    }

    #[test]
    fn an_evacuation_that_is_not_over_is_6_or_8_whatever_the_coordinator_says() {
        use v1::Phase::{Copying, Done, OwnerUnknown, PausedRecoverable, Queued, Unspecified};
        for (phases, code) in [
            (&[][..], Code::StillRunning),
            (&[Done, Copying], Code::StillRunning),
            (&[OwnerUnknown, Queued], Code::StillRunning),
            (&[OwnerUnknown, Unspecified], Code::StillRunning),
            (&[Done], Code::StillRunning),
            (&[OwnerUnknown, Done], Code::OperatorNeeded),
            (&[OwnerUnknown, PausedRecoverable], Code::OperatorNeeded),
        ] {
            for state in [v1::EvacuationState::Running, v1::EvacuationState::Cancelling] {
                assert_eq!(of_evacuation(&evacuation(state, 0, phases)), code, "{phases:?}");
            }
        }
    }

    #[test]
    fn a_hold_needs_an_operator_only_if_nothing_else_ends_it() {
        for (limit, code) in [(0, Code::StillRunning), (2, Code::OperatorNeeded)] {
            let mut held = evacuation(v1::EvacuationState::Running, 0, &[v1::Phase::Queued]);
            let on_hold = v1::WaitCode::EvacuationOnHold.into();
            let wait = v1::WaitReason { code: on_hold, limit, ..Default::default() };
            held.vms[0].wait_reason = Some(wait.into());
            assert_eq!(of_evacuation(&held), code);
        }
    }

    #[test]
    fn a_migration_ends_with_its_code() {
        let ended = |phase: v1::Phase, end: v1::MigrationEnd| {
            of_migration(
                &v1::Migration { phase: phase.into(), end: end.into(), ..Default::default() }
                    .into(),
            )
        };
        let back = v1::Phase::RolledBack;
        assert_eq!(ended(v1::Phase::Done, v1::MigrationEnd::Moved), Code::Done);
        assert_eq!(ended(back, v1::MigrationEnd::Cancelled), Code::Cancelled);
        assert_eq!(ended(back, v1::MigrationEnd::RolledBack), Code::Incomplete);
        assert_eq!(ended(back, v1::MigrationEnd::Unspecified), Code::Incomplete);
        assert_eq!(ended(v1::Phase::Copying, v1::MigrationEnd::Unspecified), Code::StillRunning);
        let stuck = ended(v1::Phase::OwnerUnknown, v1::MigrationEnd::Unspecified);
        assert_eq!(stuck, Code::OperatorNeeded);
    }
}
