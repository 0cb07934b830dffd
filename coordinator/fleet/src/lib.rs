//! Pure fleet state: ownership of VMs, migrations, orders to agents.
//!
//! Events in, effects out: no task, no clock, no socket. [`Fleet::handle`] takes what happened at
//! an agent, the other methods take what clients ask for; consequences are pushed to a list of
//! [`Effect`]s whose order is the promise: whatever must be durable comes before whatever depends
//! on it.
//!
//! * [`ownership`]: the table that keeps one owner per VM, with its argument.
//! * [`Record`]s outlive the coordinator; everything else is observed again when agents reconnect.
//! * [`placement`]: where VMs go. Balancers say it themselves, in batches ([`BatchRequest`]).
//! * [`Leader`]: inputs in batches, one write or barrier for each, and what leaves behind it.
//! * [`Topology`]: what moves cross; each link's budget is divided among them.
//!
//! Each module uses only those before it (decision 65): `planted`, `limits`, `records`, `message`,
//! `placement`, `refusal`, `state`, `ownership`, `hosts`, `groups`, `protection`, `recovery`,
//! `scheduling`, `view`, `planning`, `preparation`, `balance`, `managed`, `access`, `fleet`. News goes
//! the other way as a `state::Signal`.

/// Is this bug planted in a fleet? One line at its place; nothing in a build without the feature
/// `planted-bugs`.
#[cfg(feature = "planted-bugs")]
macro_rules! planted {
    ($state:expr, $bug:ident) => {
        $state.has(crate::PlantedBug::$bug)
    };
}
#[cfg(not(feature = "planted-bugs"))]
macro_rules! planted {
    ($state:expr, $bug:ident) => {{
        let _: &crate::state::State = &$state;
        false
    }};
}

mod access;
mod balance;
mod fleet;
mod groups;
mod hosts;
mod limits;
mod managed;
mod message;
pub mod ownership;
pub mod placement;
mod planning;
#[cfg(feature = "planted-bugs")]
mod planted;
mod preparation;
mod protection;
mod records;
mod recovery;
mod refusal;
mod scheduling;
mod state;
mod view;

pub use access::tokens::TOKENS;
pub use balance::{
    rebalance::{Bounds, LoadedHost, LoadedSite, LoadedVm, Step},
    site::SiteRequest,
    submit::unchecked,
};
pub use fleet::{
    Fleet,
    leader::{Admission, Decision, Gate, Leader, Outputs},
};
pub use limits::{BalanceLimits, GroupLimits, Limits, RecoveryLimits};
pub use managed::ManagerTask;
pub use message::{Effect, Event, Notice};
pub use ownership::{
    spec::VmSpecs,
    starting::{OwnedElsewhere, Rival},
};
pub use planning::{
    candidate::{Candidate, ManagedCandidate},
    definitions::{DefinitionTask, DiskCopy, Reach},
    evacuate::{EvacuationRequest, MigrationRequest, Move},
    left_out::Plan,
    movable::Immovable,
    policy::Manner,
    prepared::{KeptTargets, PreparedAt},
    restore::{Origin, Restore, RestoreRequest},
    ruling::{Ruling, Shortfall},
    survey::{Leaving, Survey, Surveying},
};
#[cfg(feature = "planted-bugs")]
pub use planted::PlantedBug;
pub use preparation::view::{PreparationView, PreparedVmView};
pub use protection::ProtectRequest;
pub use protection::check::{Hindrance, ProtectionCheck};
pub use records::{
    Act, Aside, BatchMove, BatchRecord, BatchRequest, Before, ByPolicy, Calendar, Caller, Change,
    Checked, Clocks, CordonNote, DETAIL_LIMIT, DefinitionMove, DefinitionStage, Delegation,
    Digests, EvacuationRecord, EventRecord, ExpelledRecord, HostRecord, InventoryRecord, JobStage,
    KeptCopy, Key, LimitRecord, Link, LinkDirection, Mark, MigrationRecord, MigrationResult,
    Moment, MovePolicy, Numbers, Orphan, OrphanStage, OwnerState, Pages, Pair, PairFailure,
    PairStage, PlannedFigures, PreparationRecord, PreparationRequest, PreparedMove, ProtectPolicy,
    ProtectionRecord, RecentMove, RecentRecord, Record, Recovery, RecoveryStage, Rejected, Remains,
    Revision, Route, SUBJECT_LIMIT, SavedDefinition, Stage, StayCause, StayingVm, SuspensionRecord,
    SuspensionStage, TokenRecord, Topology, USUAL_PRIORITY, Unsaved, Verdict, VmRecord, WallClock,
    Way, Wish, log_version, shorten,
};
pub use recovery::{RecoveryAnswer, RecoveryStep, RecoveryTask};
pub use refusal::{Difference, Refusal, Risk};
pub use scheduling::{
    fair,
    jobs::{JOB_CALLS, JobCall, JobOrder, JobState, job_window},
    links::{LaneView, LimitInForce, LinkView},
    shares,
};
pub use state::{Done, Refused, Wait};
pub use view::{
    batches::{BatchMoveView, BatchView},
    departure::Departure,
    figures::{Figures, HostState, LinkFigures},
    problems::Problem,
    published::{Changes, Published},
    unrecorded::Stranger,
    views::{EvacuationView, HostView, Listed, MigrationView, VmView},
    vm::{CopyView, VmDetail},
};

/// What the fleet and agents tell each other.
pub use rackferry_model::control::{
    Activity, Devices, Hello, Hold, Member, Order, PrepareTarget, Progress, Said, SessionEnd,
    SessionFigures, SpecText, StartSource, Strangers, VmReport,
};
pub use rackferry_model::view::Card;
/// The vocabulary of [`rackferry_model`] that the fleet speaks.
pub use rackferry_model::{
    Action, AskedOptions, BatchAdmission, BatchId, BatchPriority, BatchState, BootId, Compress,
    Condition, Connection, CopyRole, Counters, Crossing, Dedup, Disruption, End, EvacuationId,
    EvacuationOptions, EvacuationState, EventId, EventOutcome, Generation, HostId, HostName,
    Installation, LinkLimit, LinkName, MigrationId, MoveOptions, MoveOutcome, OnFailure, Outcome,
    Phase, PostCopyPart, PreparationId, ProblemCode, RackName, RejectionReason, RunState, VmName,
    WaitCode,
};
