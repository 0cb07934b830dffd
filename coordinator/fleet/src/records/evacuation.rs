//! The record of an evacuation.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    AskedOptions, EvacuationId, EvacuationOptions, HostName, MigrationId, VmName,
};
use serde::{Deserialize, Serialize};

use super::{
    definition::DefinitionMove,
    name::Moment,
    remains::{Remains, StayingVm},
};

/// Racks or hosts being emptied.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EvacuationRecord {
    pub id: EvacuationId,
    /// The client's id of the request.
    pub request: String,
    /// Racks or hosts, as asked.
    pub sources: Vec<String>,
    /// Racks or hosts, as asked.
    pub targets: Vec<String>,
    /// The hosts the sources were resolved to.
    pub source_hosts: Vec<HostName>,
    /// The hosts the targets were resolved to.
    pub target_hosts: Vec<HostName>,
    /// How to move, as asked.
    pub options: AskedOptions,
    /// What else its user has chosen.
    #[serde(flatten)]
    pub evacuation_options: EvacuationOptions,
    /// When it should have ended.
    #[serde(default)]
    pub deadline: Option<Moment>,
    /// A client asked to stop.
    pub cancelled: bool,
    /// No move of it starts for now.
    #[serde(default)]
    pub paused: bool,
    /// The VMs that its manager has harmed, also those that were mended since.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub harmed: BTreeSet<VmName>,
    /// Since when it waits to be resumed because of those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Moment>,
    /// When it was asked for.
    pub created: Moment,
    /// When its last migration ended.
    pub ended: Option<Moment>,
    /// Every VM's attempts, the latest last.
    pub vms: BTreeMap<VmName, Vec<MigrationId>>,
    /// How far it is with the jobs of its VMs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub jobs: BTreeMap<String, JobStage>,
    /// Domains of its sources that are shut off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub definitions: Vec<DefinitionMove>,
    /// The evacuation whose VMs it brings back.
    #[serde(default)]
    pub restores: Option<EvacuationId>,
    /// VMs of the sources that it does not move.
    #[serde(default)]
    pub left_out: Vec<StayingVm>,
    /// What was on its sources when it ended.
    #[serde(default)]
    pub remains: Remains,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned: Option<PlannedFigures>,
}

impl EvacuationRecord {
    /// Its deadline passed before it ended.
    pub(crate) fn is_overdue(&self, now: Moment) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= self.ended.unwrap_or(now))
    }

    /// The evacuation has a definition to move, or to put back.
    pub fn moves_definitions(&self) -> bool {
        self.definitions.iter().any(|one| !one.is_over())
    }

    /// The options of the request. Older logs hold the deadline only as a moment.
    pub(crate) fn asked(&self) -> EvacuationOptions {
        let mut options = self.evacuation_options.clone();
        if options.deadline_ms == 0 {
            let after = |at: Moment| at.since(self.created) / 1_000_000;
            options.deadline_ms = self.deadline.map_or(0, after);
        }
        options
    }

    /// The evacuation has a job drained, or waits for that, and has not had it resumed.
    pub fn holds_jobs(&self) -> bool {
        self.jobs.values().any(|&stage| stage != JobStage::Resumed)
    }

    pub(crate) fn holds(&self, job: &str) -> bool {
        self.jobs.get(job).is_some_and(|&stage| stage != JobStage::Resumed)
    }
}

/// The forecast with which an evacuation started: expected, low and high. Integers, as JSON cannot
/// hold every float.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedFigures {
    pub core_bytes: [u64; 3],
    pub duration_ms: [u64; 3],
    pub longest_stop_ms: [u64; 3],
}

/// How far an evacuation is with a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStage {
    /// The job takes no new work; its VMs wait until it is idle.
    Draining,
    /// The job is idle: its VMs move.
    Idle,
    /// The evacuation needs the job no more, and the job works again.
    Resumed,
}
