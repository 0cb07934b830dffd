//! Migrations and evacuations as clients see them.

use serde::{Deserialize, Serialize};

use super::{EvacuationForecast, Limit, MigrationForecast, PlannedFigures, Received};
use crate::{
    Counters, Disruption, End, EvacuationOptions, EvacuationState, Phase, ResultCode, WaitCode,
    control::SessionFigures,
};

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Migration {
    /// `mig-N`.
    pub id: String,
    pub vm: String,
    /// The evacuation it belongs to.
    pub evacuation_id: Option<String>,
    /// The batch of moves it belongs to.
    pub batch_id: Option<String>,
    pub source_host: String,
    /// The rack of that host.
    pub source_rack: String,
    pub target_host: String,
    /// The rack of that host.
    pub target_rack: String,
    /// Guest memory.
    pub memory_bytes: u64,
    /// The generation that ownership gets when it passes.
    pub generation: u64,
    /// 1, 2, ... within its evacuation.
    pub attempt: u32,
    /// How far it is.
    pub phase: Received<Phase>,
    /// The share of the first pass that is done, 0 to 1; only rises.
    pub pass1_ratio: f64,
    /// The pass.
    pub round: u32,
    /// Left in this pass.
    pub remaining_bytes: u64,
    /// How fast the guest writes.
    pub dirty_bytes_per_second: u64,
    /// How fast pages leave.
    pub send_bytes_per_second: u64,
    /// How long the rest of this pass takes at that rate; none if it is not known, or the migration
    /// is over.
    pub eta_ms: Option<u64>,
    pub wait_reason: Option<WaitReason>,
    /// Why it did not move its VM, for people.
    pub reason: String,
    /// When it was asked for.
    pub created_unix_ms: u64,
    /// When it began.
    pub started_unix_ms: Option<u64>,
    /// When it ended.
    pub ended_unix_ms: Option<u64>,
    /// What the session of its source has counted.
    #[serde(flatten)]
    pub figures: SessionFigures,
    /// In verify mode.
    pub source_memory_digest: String,
    /// In verify mode.
    pub target_memory_digest: String,
    /// How long the VM would be stopped now, if that is known.
    pub predicted_stop_ms: Option<u32>,
    /// How long it may be stopped, if that has a limit.
    pub stop_limit_ms: Option<u32>,
    /// The migration does not begin before.
    pub not_before_unix_ms: Option<u64>,
    /// Its switchover was forced.
    pub forced: bool,
    #[serde(serialize_with = "super::word_or_none")]
    pub end: Option<End>,
    /// What it will take, in a plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forecast: Option<MigrationForecast>,
    /// In a plan.
    #[serde(skip)]
    pub policies: Option<AppliedPolicies>,
    /// The site's manager makes it.
    #[serde(skip)]
    pub managed: bool,
    /// What it transferred.
    #[serde(flatten, serialize_with = "Counters::in_bytes")]
    pub counters: Counters,
}

/// Policies of the inventory that are for a VM, and how it is moved because of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AppliedPolicies {
    pub names: Vec<String>,
    /// 0 to 100, the lowest goes first.
    pub priority: u32,
    /// The longest downtime.
    pub max_downtime_ms: u32,
    /// What the VM may be subjected to if it does not converge.
    pub disruption: Received<Disruption>,
    /// Whether post-copy is its last step; none if the coordinator is too old to tell.
    pub post_copy: Option<bool>,
}

/// Why something waits, with the numbers that decide it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WaitReason {
    pub code: Received<WaitCode>,
    /// The host, the link, the evacuation.
    pub detail: String,
    /// How many are allowed.
    pub limit: u32,
    /// How many there are.
    pub used: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Evacuation {
    /// `evac-N`.
    pub id: String,
    /// Racks or hosts, as asked.
    pub sources: Vec<String>,
    /// Racks or hosts, as asked; empty: all other racks.
    pub targets: Vec<String>,
    /// How far it is.
    pub state: Received<EvacuationState>,
    /// How it ended, or that it goes on; none beside the result of the whole answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_code: Option<ResultCode>,
    /// When it was asked for.
    pub created_unix_ms: u64,
    /// When it ended.
    pub ended_unix_ms: Option<u64>,
    /// When it should have ended.
    pub deadline_unix_ms: Option<u64>,
    /// The deadline passed before it ended.
    pub overdue: bool,
    /// What its user has chosen.
    #[serde(flatten)]
    pub evacuation_options: EvacuationOptions<Vec<Limit>>,
    /// The evacuation whose VMs it brings back.
    pub restores: Option<String>,
    /// VMs of the sources that it does not move.
    pub left_out: Vec<Staying>,
    /// VMs that are on its sources at its end, whatever they are.
    pub remaining: Vec<Staying>,
    /// Sources whose VMs are not known at its end.
    pub silent_hosts: Vec<String>,
    /// Domains that are shut off, and whose definitions have moved; in a plan, can move.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub definitions: Vec<MovedDefinition>,
    /// Domains that are shut off, and have yet to move. The time left omits them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_definitions: Vec<MovedDefinition>,
    /// VMs that are not brought back.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub staying: Vec<Staying>,
    /// What it will take, or what is left of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forecast: Option<EvacuationForecast>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub planned: Option<PlannedFigures>,
    /// All together.
    pub totals: Totals,
    /// The latest attempt of every VM.
    pub vms: Vec<Migration>,
}

/// The move of a domain that is shut off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MovedDefinition {
    /// The domain.
    pub vm: String,
    /// The host that it leaves.
    pub source_host: String,
    /// The host that gets it.
    pub target_host: String,
    /// The size of the files that go along, before compression.
    #[serde(skip_serializing_if = "crate::options::is_default")]
    pub disk_bytes: u64,
}

/// A VM that stays where it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Staying {
    pub vm: String,
    pub host: Option<String>,
    /// Why it stays.
    pub reason: String,
}

/// VMs of an evacuation by what became of them, and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Totals {
    pub vms: u32,
    /// Not begun.
    pub queued: u32,
    /// Begun.
    pub copying: u32,
    /// Switching over.
    pub switching: u32,
    /// Moved.
    pub done: u32,
    /// Powered off, deleted, or moved by others.
    pub ended: u32,
    /// Stayed with their sources.
    pub failed: u32,
    /// Paused, lost, or of uncertain ownership.
    pub uncertain: u32,
    /// Guest memory of all.
    pub memory_bytes: u64,
    /// Guest memory of those that moved.
    pub memory_done_bytes: u64,
    /// Transferred by all attempts.
    #[serde(flatten, serialize_with = "Counters::in_bytes")]
    pub counters: Counters,
}
