//! The record of a protected VM.

use std::collections::BTreeMap;

use rackferry_model::{
    Crossing, HostName, Installation, MigrationId, VmName,
    protection::{DeviceWriter, ProtectionMode, ReplicaTask},
};
use serde::{Deserialize, Serialize};

use super::name::Moment;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionRecord {
    pub vm: VmName,
    /// False after `unprotect`: the record stays until the last failover is complete.
    pub is_wanted: bool,
    pub mode: ProtectionMode,
    pub budget_percent: u32,
    /// Nobody has chosen the budget, so it changes with the mode.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_default_budget: bool,
    /// Also after `unprotect`, which suspends the policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<ByPolicy>,
    /// Racks and hosts for backups; empty: any.
    pub places: Vec<String>,
    pub pair: Option<Pair>,
    /// Former primaries that have not reported their removal, with their sessions. Also those
    /// that were declared dead: they may come back.
    pub fenced: BTreeMap<HostName, MigrationId>,
    pub failure: Option<PairFailure>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<KeptCopy>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub orphans: Vec<Orphan>,
    /// An event says that its QEMU has died without a failover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_down: bool,
    /// The host on which the domain has ended. The domain is on no record until it runs again, but
    /// it stays protected: its host's shutdown looks like its operator's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_on: Option<HostName>,
}

/// A pair from before a restore of the coordinators, as its agents have reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orphan {
    pub session: MigrationId,
    pub primary: HostName,
    pub backup: HostName,
    pub stage: OrphanStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrphanStage {
    /// The backup may have run.
    Unknown,
    /// The backup was ordered to run, and may still change the disks. It has this task.
    TakingOver(Option<ReplicaTask>),
    /// Its agent has finished with that.
    TakenOver,
    /// The backup never runs, so the primary may continue.
    Released,
}

/// What a policy of the inventory asks for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectPolicy {
    pub name: String,
    pub mode: ProtectionMode,
    pub budget_percent: Option<u32>,
}

/// What is noted of a VM that a policy protects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByPolicy {
    /// It was protected before it had the policy, and stays so without it.
    pub is_also_by_hand: bool,
    /// It has had a backup, and is expected to get the next one.
    pub is_proven: bool,
}

/// The disks that a backup or a replaced primary has left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCopy {
    pub host: HostName,
    /// The VM's host, which has newer disks.
    pub owner: HostName,
    pub session: MigrationId,
    /// When the disks were as the copy has them, approximately.
    pub at: Moment,
    /// The owner has not listed the VM since it took over, so it may not have it.
    pub is_last: bool,
}

/// A primary and its backup. It ends in one of two ways: it is removed before
/// [`PairStage::TakenOver`] and the primary continues alone, or the backup takes over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    pub session: MigrationId,
    pub primary: HostName,
    /// The installation of the primary's agent. Another one knows nothing of the VM.
    pub installation: Option<Installation>,
    pub backup: HostName,
    pub crossing: Crossing,
    pub stage: PairStage,
    /// When it reached this stage.
    pub since: Moment,
    /// None unless the two share block devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_writer: Option<DeviceWriter>,
    /// The primary has stayed paused since its last checkpoint, so the failover loses nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_handed_over: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PairStage {
    Seeding,
    Protected,
    /// A planned failover waits for the last checkpoint.
    HandingOver,
    /// The backup loads its checkpoint. The primary still owns the VM.
    Loading,
    /// The backup owns the VM, and has not listed it yet.
    TakenOver,
}

/// Why the VM was last left without a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairFailure {
    /// Empty while further hosts are tried.
    pub why: String,
    /// The backup's host of each failure in a row, the last ones.
    pub hosts: Vec<HostName>,
    pub at: Moment,
}

impl Pair {
    /// Its block devices may be rolled back in part, so nothing else may start the VM.
    pub(crate) fn is_rolling_back(&self) -> bool {
        self.stage == PairStage::TakenOver && self.device_writer == Some(DeviceWriter::Gone)
    }

    pub(crate) const fn is_failing_over(&self) -> bool {
        !matches!(self.stage, PairStage::Seeding | PairStage::Protected)
    }
}

impl ProtectionRecord {
    /// The record of a VM that is not protected.
    pub(crate) fn new(vm: VmName) -> Self {
        let mode = ProtectionMode::default();
        Self {
            vm,
            is_wanted: false,
            mode,
            budget_percent: mode.default_budget_percent(),
            has_default_budget: true,
            policy: None,
            places: Vec::new(),
            pair: None,
            fenced: BTreeMap::new(),
            failure: None,
            kept: None,
            orphans: Vec::new(),
            is_down: false,
            ended_on: None,
        }
    }

    pub(crate) fn set_mode(&mut self, mode: ProtectionMode, budget_percent: Option<u32>) {
        self.mode = mode;
        self.budget_percent = budget_percent.unwrap_or(mode.default_budget_percent());
        self.has_default_budget = budget_percent.is_none();
    }

    /// A label must not tie a VM that gets no backup to its host.
    pub(crate) fn moves_by_failover(&self) -> bool {
        self.pair.is_some() || self.is_wanted && self.policy.is_none_or(|by| by.is_proven)
    }

    /// While there is one, the VM is neither started, moved nor protected.
    pub(crate) fn open_orphans(&self) -> impl Iterator<Item = &Orphan> {
        self.orphans.iter().filter(|it| it.stage != OrphanStage::Released)
    }

    /// Hosts that have a duty for it.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &HostName> {
        let of_pair = self.pair.iter().flat_map(|pair| [&pair.primary, &pair.backup]);
        let of_orphans = self.open_orphans().flat_map(|it| [&it.primary, &it.backup]);
        of_pair.chain(of_orphans).chain(self.fenced.keys())
    }
}
