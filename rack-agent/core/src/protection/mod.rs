//! The rules of the two copies of a protected VM (decisions 68 and 84).
//!
//! Each machine has one effect under way. Its shell carries that out, and hands in the event with
//! which it has ended.

pub mod backup;
pub mod checkpoints;
pub mod custody;
pub mod kept;
pub mod note;
pub mod primary;
pub mod rollback;
pub mod start_guard;
pub mod swap;

use rackferry_model::protection::{
    DISK_ERROR, DeviceWriter, Duty, ReplicaCause, ReplicaOrigin, ReplicaRole, ReplicaState,
    ReplicaTask,
};
use rackferry_model::{Generation, MigrationId, VmName};

/// Why a replication has failed that an earlier agent began.
const RESTARTED: &str = "its agent was restarted";

/// A new state for the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub state: ReplicaState,
    pub reason: String,
    pub cause: ReplicaCause,
}

impl Report {
    pub fn new(state: ReplicaState, reason: &str) -> Self {
        Self { state, reason: reason.to_owned(), cause: ReplicaCause::Other }
    }

    /// The report of a primary that a disk error has paused.
    pub fn disk_error() -> Self {
        Self { cause: ReplicaCause::DiskError, ..Self::new(ReplicaState::Hung, DISK_ERROR) }
    }
}

/// The parts of a duty that change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// None once the pair has ended.
    pub task: Option<ReplicaTask>,
    pub budget_percent: u32,
    pub generation: Generation,
    pub session: MigrationId,
    pub device_writer: Option<DeviceWriter>,
    /// A third host runs the VM on the block devices of this backup (decision 152).
    pub runs_elsewhere: bool,
    /// A silent third host may run the VM on them (decision 202).
    pub awaits_host: bool,
}

impl Wanted {
    /// Until the first list of duties arrives, a copy is neither released nor removed.
    pub fn before_first_list(is_backup: bool) -> Self {
        let task = if is_backup { ReplicaTask::StandBy } else { ReplicaTask::Replicate };
        Self { task: (!planted!(NoListIsEmpty)).then_some(task), ..Self::default() }
    }

    /// A backup that has got the order to run says so from then on.
    pub fn mark(self, origin: &mut Option<ReplicaOrigin>) {
        if let Some(origin) = origin.as_mut().filter(|_| self.task == Some(ReplicaTask::Run)) {
            origin.role = ReplicaRole::Successor;
        }
    }

    /// Whether a backup confirms that its checkpoint is revoked, which lets the primary's host run the
    /// VM again. One that has no duty any more may have taken over.
    pub fn confirms_revocation(self) -> bool {
        self.task == Some(ReplicaTask::StandBy)
            || self.task.is_none() && planted!(SuccessorConfirms)
    }

    /// What a list of duties wants of this pair's copy.
    pub fn of(duties: &[Duty], vm: &VmName, session: MigrationId) -> Self {
        // A host that was dead may not know the last pair of a VM that has booted elsewhere.
        let applies = |duty: &&Duty| {
            duty.session == session || duty.vm == *vm && duty.task == ReplicaTask::Remove
        };
        duties.iter().find(applies).map(Self::from).unwrap_or_default()
    }
}

impl From<&Duty> for Wanted {
    fn from(duty: &Duty) -> Self {
        let Duty {
            task, budget_percent, generation, session, device_writer, runs_elsewhere, ..
        } = *duty;
        Self {
            task: Some(task),
            budget_percent,
            generation,
            session,
            device_writer,
            runs_elsewhere,
            awaits_host: duty.awaits_host,
        }
    }
}

pub fn is_of_backup(task: ReplicaTask) -> bool {
    matches!(task, ReplicaTask::StandBy | ReplicaTask::Load | ReplicaTask::Run)
}

/// The origin of the copy that this duty begins.
pub fn origin(duty: &Duty) -> Option<ReplicaOrigin> {
    let role = match duty.task {
        ReplicaTask::Replicate | ReplicaTask::HandOver => ReplicaRole::Primary,
        ReplicaTask::StandBy | ReplicaTask::Load => ReplicaRole::Backup,
        ReplicaTask::Run => ReplicaRole::Successor,
        ReplicaTask::Remove => return None,
    };
    Some(ReplicaOrigin { incarnation: duty.incarnation?, peer: duty.peer.host.clone(), role })
}
