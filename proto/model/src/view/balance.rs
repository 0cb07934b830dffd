//! Batches of moves as clients see them.

use serde::Serialize;

use super::{Migration, MigrationForecast, Received};
use crate::{BatchState, MoveOutcome, MoveVerdict, RejectionReason, ResultCode};

/// A batch of moves that a load balancer submitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Batch {
    /// `batch-N`; none if nothing was started.
    pub id: Option<String>,
    /// The balancer.
    pub origin: String,
    /// How far it is.
    pub state: Received<BatchState>,
    /// How it ended, or that it goes on; none beside the result of the whole answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_code: Option<ResultCode>,
    /// When it was asked for.
    pub created_unix_ms: Option<u64>,
    /// When it ended.
    pub ended_unix_ms: Option<u64>,
    /// In the order of the request.
    pub moves: Vec<BatchMove>,
}

/// One move of a batch.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct BatchMove {
    pub vm: String,
    pub verdict: Received<MoveVerdict>,
    /// Why it does not start.
    pub rejection: Option<MoveRejection>,
    pub source_host: Option<String>,
    /// Where it goes.
    pub target_host: Option<String>,
    /// The host that it goes by.
    pub via_host: Option<String>,
    /// Guest memory.
    pub memory_bytes: u64,
    /// How an accepted one stands.
    pub outcome: Option<MoveOutcome>,
    /// Why the VM did not move, for people.
    pub reason: String,
    /// The latest migration.
    pub migration: Option<Migration>,
    /// What an accepted one will take, if that is known.
    pub forecast: Option<MigrationForecast>,
}

/// Why a move does not start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MoveRejection {
    pub reason: Received<RejectionReason>,
    /// For people.
    pub detail: String,
    /// The same move is rejected until then.
    pub until_unix_ms: Option<u64>,
    /// What is in its way.
    pub blocked_by: Option<String>,
}

/// Moves that would even out loads.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Rebalance {
    /// Each move.
    pub moves: Vec<BatchMove>,
    /// Hosts whose load changes.
    pub hosts: Vec<HostLoad>,
    /// How uneven loads are.
    pub before: LoadSpread,
    /// How uneven loads would be.
    pub after: LoadSpread,
    /// Otherwise the loads of processors only rank hosts.
    #[serde(skip)]
    pub cpus_known: bool,
}

/// What is used of a host, 0 to 1.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct HostLoad {
    pub host: String,
    /// The share of its memory before the moves.
    pub memory_before: f64,
    /// The share of its memory after the moves.
    pub memory_after: f64,
    /// The share of its processors before the moves; none: not known.
    pub cpus_before: Option<f64>,
    /// The share of its processors after the moves.
    pub cpus_after: Option<f64>,
}

/// Standard deviation of the loads of hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LoadSpread {
    pub memory: f64,
    pub cpus: f64,
}
