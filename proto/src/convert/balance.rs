//! Conversion of batches of moves to the model's views.

use rackferry_model::{BatchState, view};

use super::{
    view::{all, received, result, text, time},
    word,
};
use crate::v1;

impl From<v1::MoveBatch> for view::Batch {
    fn from(one: v1::MoveBatch) -> Self {
        Self {
            id: text(one.id),
            origin: one.origin,
            state: received(one.state),
            result_code: Some(result(
                word(one.state).is_none_or(BatchState::is_over),
                one.result_code,
            )),
            created_unix_ms: time(one.created_unix_ms),
            ended_unix_ms: time(one.ended_unix_ms),
            moves: all(one.moves),
        }
    }
}

impl From<v1::BatchMove> for view::BatchMove {
    fn from(one: v1::BatchMove) -> Self {
        Self {
            vm: one.vm,
            verdict: received(one.verdict),
            rejection: one.rejection.map(Into::into),
            source_host: text(one.source_host),
            target_host: text(one.target_host),
            via_host: text(one.via_host),
            memory_bytes: one.memory_bytes,
            outcome: word(one.outcome),
            reason: one.reason,
            migration: one.migration.map(Into::into),
            forecast: one.forecast.map(Into::into),
        }
    }
}

impl From<v1::MoveRejection> for view::MoveRejection {
    fn from(one: v1::MoveRejection) -> Self {
        let v1::MoveRejection { reason, detail, until_unix_ms, blocked_by } = one;
        Self {
            reason: received(reason),
            detail,
            until_unix_ms: time(until_unix_ms),
            blocked_by: text(blocked_by),
        }
    }
}

impl From<v1::PlanRebalanceResponse> for view::Rebalance {
    fn from(one: v1::PlanRebalanceResponse) -> Self {
        Self {
            cpus_known: !one.cpus_assumed && one.before.is_some_and(|it| it.cpus.is_some()),
            moves: all(one.batch.unwrap_or_default().moves),
            hosts: all(one.hosts),
            before: one.before.unwrap_or_default().into(),
            after: one.after.unwrap_or_default().into(),
        }
    }
}

impl From<v1::LoadSpread> for view::LoadSpread {
    fn from(one: v1::LoadSpread) -> Self {
        Self { memory: one.memory, cpus: one.cpus.unwrap_or_default() }
    }
}
