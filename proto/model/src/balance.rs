//! Batches of moves from load balancers, and the outcome of each move.

use crate::{result::ResultCode, word::words};

words! {
    /// The answer to one move of a batch.
    #[serde(rename_all = "snake_case")]
    MoveVerdict {
        /// The migration is queued.
        Accepted = "accepted",
        /// The VM is on the target.
        AlreadyThere = "already_there",
        /// An earlier migration brings the VM to the target.
        Merged = "merged",
        /// The move does not start.
        Rejected = "rejected",
    }

    /// Why a move of a batch is rejected.
    #[serde(rename_all = "snake_case")]
    RejectionReason {
        /// No VM has this name.
        UnknownVm = "unknown_vm",
        /// No rack or host has the target's name.
        UnknownPlace = "unknown_place",
        /// The VM takes part in another migration.
        VmBusy = "vm_busy",
        /// The VM cannot be moved: it does not run, or a preflight check blocks the migration.
        VmNotMovable = "vm_not_movable",
        /// The VM has moved recently.
        VmCooling = "vm_cooling",
        /// The VM has left the target within the last 24 hours.
        PingPong = "ping_pong",
        /// Another balancer is moving the VM, or has moved it recently.
        OtherBalancer = "other_balancer",
        /// The balancer has reached its limit of unfinished moves.
        OriginBusy = "origin_busy",
        /// The host has reached its limit of moves per hour.
        HostRate = "host_rate",
        /// Balancers have used their hourly budget of the core links.
        CoreBudget = "core_budget",
        /// An evacuation empties the target.
        HostEvacuating = "host_evacuating",
        /// The target is cordoned.
        HostCordoned = "host_cordoned",
        /// The agent of the VM's host or of the target is not connected.
        HostDisconnected = "host_disconnected",
        /// The target has too little free memory.
        DoesNotFit = "does_not_fit",
        /// A VM of the same anti-affinity group is at the target.
        KeptApart = "kept_apart",
        /// Moves of the batch wait for each other in a circle.
        Cycle = "cycle",
        /// A move that must come first was rejected.
        Predecessor = "predecessor",
        /// Another move was rejected, and the batch starts all moves or none.
        BatchRefused = "batch_refused",
    }

    /// How an accepted move of a batch stands, or how it ended.
    #[serde(rename_all = "snake_case")]
    MoveOutcome {
        /// The move is not over.
        Pending = "pending",
        /// The VM runs at the target.
        Moved = "moved",
        /// The VM stayed with its source.
        Stayed = "stayed",
        /// A client cancelled the move.
        Cancelled = "cancelled",
        /// An evacuation or an operator's move took the place of the move.
        Superseded = "superseded",
        /// The move did not start because another one of its batch failed.
        Skipped = "skipped",
        /// The move did not start in time.
        Expired = "expired",
        /// The VM moved, and went back because another move of its batch failed.
        Restored = "restored",
        /// The VM's guest powered itself off.
        Ended = "ended",
        /// The VM's QEMU is gone.
        Lost = "lost",
    }

    /// How far a batch of moves is.
    #[serde(rename_all = "snake_case")]
    BatchState {
        /// The batch moves VMs.
        Running = "running",
        /// The batch stops as asked.
        Cancelling = "cancelling",
        /// Every VM is where it was to go.
        Done = "done",
        /// The batch ended, and VMs are not where they were to go.
        Incomplete = "incomplete",
        /// The batch was cancelled.
        Cancelled = "cancelled",
    }

    /// What a batch does if some of its moves are rejected.
    #[derive(Default)]
    #[serde(rename_all = "snake_case")]
    BatchAdmission {
        /// The other moves start.
        #[default]
        Each = "each",
        /// No move starts.
        AllOrNone = "all_or_none",
    }

    /// What a batch does if a move fails.
    #[derive(Default)]
    #[serde(rename_all = "snake_case")]
    OnFailure {
        /// The other moves go on.
        #[default]
        Continue = "continue",
        /// No further move starts; those under way finish.
        Stop = "stop",
        /// No further move starts, and VMs that have moved go back.
        Restore = "restore",
    }

    /// The class of a batch among all work that waits for hosts and links.
    #[derive(Default)]
    #[serde(rename_all = "snake_case")]
    BatchPriority {
        /// Behind all other work; cool-downs and rates apply.
        #[default]
        Balance = "balance",
        /// As an operator's single migration; cool-downs and rates do not apply.
        Operator = "operator",
    }
}

impl MoveOutcome {
    /// Whether the move is over.
    pub fn is_over(self) -> bool {
        self != Self::Pending
    }
}

impl BatchState {
    /// Whether the batch has ended.
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Done | Self::Incomplete | Self::Cancelled)
    }

    /// The exit code of a batch in this state; of one that has ended, without what became of single
    /// VMs.
    pub const fn result(self) -> ResultCode {
        match self {
            Self::Running | Self::Cancelling => ResultCode::StillRunning,
            Self::Done => ResultCode::Done,
            Self::Incomplete => ResultCode::Incomplete,
            Self::Cancelled => ResultCode::Cancelled,
        }
    }
}
