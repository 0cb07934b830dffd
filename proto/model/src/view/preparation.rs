//! Preparations as clients see them.

use serde::Serialize;

use super::{EvacuationForecast, Limit, Received, Staying};
use crate::preparation::{HeldFigures, PreparedKind, PreparedState, RoundFigures};

/// Racks or hosts whose VMs' content is sent to their planned targets before an evacuation.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Preparation {
    pub id: String,
    /// Racks or hosts, as asked.
    pub sources: Vec<String>,
    /// Racks or hosts, as asked.
    pub targets: Vec<String>,
    /// Sending or waiting while any VM is; then failed if any VM is, or else ready.
    pub state: Received<PreparedState>,
    pub created_unix_ms: u64,
    /// When it ends by itself, if it does.
    pub ends_unix_ms: Option<u64>,
    /// How often it is refreshed, if it is.
    pub every_ms: Option<u64>,
    /// How much its rounds together may put on links.
    pub link_limits: Vec<Limit>,
    /// When the oldest content that targets hold was sent; none if they hold no whole VM.
    pub fresh_unix_ms: Option<u64>,
    /// The sum over its VMs.
    pub held: HeldFigures,
    /// The sum over the latest rounds of its VMs.
    pub round: RoundFigures,
    /// How many rounds of its VMs were whole.
    pub rounds: u64,
    /// What all its rounds that have ended put on links.
    pub wire_bytes: u64,
    pub vms: Vec<PreparationVm>,
    /// VMs of the sources that it does not prepare.
    pub left_out: Vec<Staying>,
    /// What an evacuation of the sources would take now; none if that is not known.
    pub forecast: Option<EvacuationForecast>,
}

/// One VM of a preparation.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PreparationVm {
    pub vm: String,
    pub kind: Received<PreparedKind>,
    pub source_host: String,
    pub target_host: String,
    pub state: Received<PreparedState>,
    /// Why it waits or has failed.
    pub reason: Option<String>,
    /// When the last whole round began, if the target still holds its content.
    pub fresh_unix_ms: Option<u64>,
    pub held: HeldFigures,
    /// The round that is under way, or else the last one.
    pub round: RoundFigures,
}
