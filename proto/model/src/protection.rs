//! Protected VMs: what coordinators, agents and clients exchange about them.

use serde::{Deserialize, Serialize};

use crate::control::Member;
use crate::view::Received;
use crate::word::words;
use crate::{Crossing, Generation, HostName, MigrationId, VmName};

/// In standby mode.
pub const DEFAULT_BUDGET_PERCENT: u32 = 5;
pub const BUDGET_PERCENT: std::ops::RangeInclusive<u32> = 1..=50;
/// The largest size of the definition that is saved for the restart of a VM.
pub const PACKED_BYTES: usize = 128 << 10;
/// The reason of a primary that is [`ReplicaState::Hung`] although its QEMU answers.
pub const DISK_ERROR: &str = "a disk error has paused it";

words! {
    #[derive(Default)]
    #[serde(rename_all = "snake_case")]
    ProtectionMode {
        /// A failover loses the last seconds, including answers that clients have received.
        #[default]
        Standby = "standby",
        /// Packets leave only after their checkpoint, so a failover loses no answer.
        Full = "full",
    }

    #[serde(rename_all = "snake_case")]
    ProtectionState {
        /// The VM has no backup.
        Unprotected = "unprotected",
        /// Its memory and disks are being copied.
        Seeding = "seeding",
        /// Its backup can take over.
        Protected = "protected",
        /// Its backup is taking over.
        FailingOver = "failing_over",
        /// One of its two hosts does not report.
        Unknown = "unknown",
    }

    /// How far the restart of a VM is whose host is recovered.
    #[serde(rename_all = "snake_case")]
    RestartState {
        /// The VM has no new host yet.
        Waiting = "waiting",
        /// A host is ordered to start it.
        Starting = "starting",
        /// The VM has booted there, or has failed over.
        Started = "started",
        /// The VM stays down.
        Failed = "failed",
    }

    /// What the log wants of one copy.
    ReplicaTask {
        /// Primary: send checkpoints.
        Replicate = "replicate",
        /// Primary: send a last checkpoint, and stay paused.
        HandOver = "hand_over",
        /// Primary: the backup has taken over, so end this copy.
        Remove = "remove",
        /// Backup: receive checkpoints.
        StandBy = "stand_by",
        /// Backup: confirm no more checkpoints, and load the last one.
        Load = "load",
        /// Backup: run the VM.
        Run = "run",
    }

    /// What the log knows of a primary that writes to shared block devices.
    #[serde(rename_all = "snake_case")]
    DeviceWriter {
        /// It may write, so its backup must not take over.
        Active = "active",
        /// It stays paused, and the devices are as of its last checkpoint.
        Paused = "paused",
        /// Its QEMU has ended, and the devices may be ahead of the checkpoint.
        Gone = "gone",
    }

    #[serde(rename_all = "snake_case")]
    ReplicaRole {
        /// It had the VM when the pair began.
        Primary = "primary",
        /// It has got no order to run.
        Backup = "backup",
        /// A backup that has got the order to run.
        Successor = "successor",
    }

    /// What a coordinator needs to know of the reason of a replica.
    #[derive(Default)]
    ReplicaCause {
        /// The reason is only for people.
        #[default]
        Other = "other",
        /// A disk error has paused the primary.
        DiskError = "disk_error",
        /// The backup's host has refused the primary's offer, so another host may do.
        BackupRefuses = "backup_refuses",
    }

    /// What an agent reports of one copy.
    ReplicaState {
        /// The replica has no checkpoint that its mode can rely on.
        Seeding = "seeding",
        /// The replica has sent or received such a checkpoint.
        Ready = "ready",
        /// Primary: it stays paused at its last checkpoint.
        HandedOver = "handed_over",
        /// Primary: its QEMU does not answer, or a disk error has paused it.
        Hung = "hung",
        /// Primary: its QEMU has died.
        Died = "died",
        /// Backup: it only needs to be resumed.
        Loaded = "loaded",
        /// The replication is over, and no failover is due.
        Failed = "failed",
        /// The primary is removed, or the backup has become the VM.
        Done = "done",
    }
}

impl ProtectionMode {
    /// In full mode answers wait for checkpoints, so these come as often as they may.
    pub const fn default_budget_percent(self) -> u32 {
        match self {
            Self::Standby => DEFAULT_BUDGET_PERCENT,
            Self::Full => *BUDGET_PERCENT.end(),
        }
    }
}

/// A host's part in protecting one VM. It ends when a list of duties lacks it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Duty {
    pub vm: VmName,
    /// Identifies the pair of primary and backup. Page sessions share their numbers with
    /// migrations.
    pub session: MigrationId,
    pub task: ReplicaTask,
    pub mode: ProtectionMode,
    pub budget_percent: u32,
    /// The other host.
    pub peer: Member,
    pub crossing: Crossing,
    /// None from an older coordinator.
    pub device_writer: Option<DeviceWriter>,
    /// A third host runs the VM on the block devices that this backup is about to roll back.
    pub runs_elsewhere: bool,
    /// A silent third host may run the VM on those devices, so the backup does not seal them yet.
    pub awaits_host: bool,
    /// For [`ReplicaTask::Run`].
    pub generation: Generation,
    /// For a backup that is seeded.
    pub spec_toml: String,
    pub cpu_properties: Vec<String>,
    /// The incarnation of the cluster. An older coordinator sends none.
    pub incarnation: Option<u64>,
}

/// What restored coordinators need to know of a copy, as their log lacks its pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaOrigin {
    /// The incarnation of the cluster that has made the pair.
    pub incarnation: u64,
    pub peer: HostName,
    pub role: ReplicaRole,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    pub vm: VmName,
    pub session: MigrationId,
    pub state: ReplicaState,
    /// This copy is a backup that shares block devices with its primary.
    pub has_devices: bool,
    /// None if an older program has begun the pair, or the VM was started anew.
    pub origin: Option<ReplicaOrigin>,
    /// Why it has failed.
    pub reason: String,
    pub cause: ReplicaCause,
    /// Since the last checkpoint.
    pub age_ms: u64,
    pub figures: ReplicaFigures,
}

/// Measured by the primary, since its backup was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicaFigures {
    pub checkpoints: u64,
    /// Sum of all pauses.
    pub paused_us: u64,
    /// Memory that had to be sent.
    pub logical_bytes: u64,
    pub wire_bytes: u64,
    /// Over the last epoch.
    pub send_bytes_per_second: u64,
}

/// The recovery of a dead host as clients see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Recovery {
    pub over: bool,
    /// Why fencing has failed, so that nothing was restarted.
    pub not_fenced: Option<String>,
    pub restarts: Vec<Restart>,
}

/// One VM of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Restart {
    pub vm: String,
    pub state: Received<RestartState>,
    /// The VM's new host.
    pub host: Option<String>,
    /// Why the restart waits or has failed, or the copy that the VM has booted from.
    pub reason: String,
}

/// A protected VM as clients see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Protection {
    pub vm: VmName,
    pub mode: Received<ProtectionMode>,
    pub budget_percent: u32,
    pub state: Received<ProtectionState>,
    pub host: HostName,
    pub backup_host: Option<HostName>,
    pub checkpoint_age_ms: Option<u64>,
    /// Why the last backup was given up, or none is found.
    pub reason: String,
    #[serde(flatten)]
    pub figures: ReplicaFigures,
}

impl Default for Protection {
    fn default() -> Self {
        Self {
            vm: VmName::new(""),
            mode: Received::default(),
            budget_percent: 0,
            state: Received::default(),
            host: HostName::new(""),
            backup_host: None,
            checkpoint_age_ms: None,
            reason: String::new(),
            figures: ReplicaFigures::default(),
        }
    }
}
