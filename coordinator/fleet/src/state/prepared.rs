//! What is prepared, and the rounds that are under way. None of it is persisted: targets report
//! what they hold, and a round that ends with its leader goes on in the next one.

use std::collections::BTreeMap;

use rackferry_model::{
    Connection, Crossing, MigrationId, VmName,
    preparation::{HeldFigures, RoundFigures},
};

use crate::records::{Moment, PreparedMove};

#[derive(Debug, Default)]
pub(crate) struct Prepared {
    pub(crate) vms: BTreeMap<VmName, Readiness>,
    pub(crate) rounds: BTreeMap<VmName, LiveRound>,
    /// The orders of some agent may have changed.
    pub(crate) orders_due: bool,
}

/// How far one VM is prepared.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    pub(crate) held: HeldFigures,
    /// When the last whole round began, if the target still holds its content.
    pub(crate) fresh: Option<Moment>,
    /// The figures of the latest round.
    pub(crate) figures: RoundFigures,
    /// The memory that the last whole round has left to the evacuation.
    pub(crate) skipped_bytes: u64,
    /// The crossing of the latest round.
    pub(crate) crossing: Option<Crossing>,
    /// None once a round has been whole again.
    pub(crate) failure: Option<RoundFailure>,
    /// Since when its source has listed the VM neither as running nor as shut off.
    pub(crate) missing: Option<Moment>,
}

#[derive(Debug)]
pub(crate) struct RoundFailure {
    pub(crate) why: String,
    /// How long the next round waits.
    pub(crate) pause_ms: u64,
    pub(crate) at: Moment,
}

/// A round that is under way.
#[derive(Debug)]
pub(crate) struct LiveRound {
    pub(crate) session: MigrationId,
    pub(crate) crossing: Crossing,
    /// As the record had it when the round began. The round ends if that changes.
    pub(crate) step: PreparedMove,
    /// The connections of the source and the target. An agent that connects anew may have been
    /// restarted.
    pub(crate) connections: [Option<Connection>; 2],
    pub(crate) stage: RoundStage,
    pub(crate) began: Moment,
    /// When it was last seen to advance.
    pub(crate) heard: Moment,
    /// Bytes per second; none: no limit.
    pub(crate) rate: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RoundStage {
    /// The target has yet to accept the session.
    Offered,
    Sending,
    /// The source is done, and the target has yet to report what it holds.
    Sent,
    Failed(String),
}
