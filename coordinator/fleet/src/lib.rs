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

/// Is this bug planted in a fleet? One line at its place; nothing in a build without the feature
/// `planted-bugs`.
#[cfg(feature = "planted-bugs")]
macro_rules! planted {
    ($fleet:expr, $bug:ident) => {
        $fleet.has(crate::PlantedBug::$bug)
    };
}
#[cfg(not(feature = "planted-bugs"))]
macro_rules! planted {
    ($fleet:expr, $bug:ident) => {
        false
    };
}

mod audit;
mod balance;
mod fleet;
mod groups;
mod leader;
mod live;
mod message;
pub mod ownership;
pub mod placement;
mod planning;
#[cfg(feature = "planted-bugs")]
mod planted;
mod records;
mod refusal;
mod scheduling;
mod view;

use ownership::agents;
use planning::{
    candidate, evacuate, left_out, planned, policy, remains, restore, survey, topology,
};
use records::{event, index, name, record, store, time, tokens};
use scheduling::{links, queue, slots};
use view::{figures, problems, published, shown, vm};

pub use planning::definitions::{DefinitionTask, Reach};

pub use records::definition::{DefinitionMove, DefinitionStage, Digests};
pub use scheduling::{JOB_CALLS, JobCall, JobOrder, JobStage, JobState, fair, job_window, shares};

pub use audit::{Done, Refused};
pub use balance::{
    Aside, BalanceLimits, BatchMove, BatchMoveView, BatchRecord, BatchRequest, BatchView, Bounds,
    Checked, LoadedHost, LoadedSite, LoadedVm, RecentMove, RecentRecord, Rejected, SiteRequest,
    Step, Verdict, Way, Wish, unchecked,
};
pub use candidate::Candidate;
pub use evacuate::{EvacuationRequest, MigrationRequest, Move, OTHER_SPEC};
pub use event::{Act, Caller, DETAIL_LIMIT, EventRecord, SUBJECT_LIMIT};
pub use figures::{Figures, HostState, LinkFigures};
pub use fleet::{Fleet, Limits};
pub use groups::{GroupLimits, SuspensionRecord, SuspensionStage};
pub use leader::{Admission, Decision, Gate, Leader, Outputs};
pub use left_out::{Plan, StayingVm};
pub use links::{LaneView, LinkView};
pub use message::{Effect, Event, Notice};
pub use name::Moment;
pub use ownership::{OwnedElsewhere, VmSpecs};
pub use planned::Difference;
#[cfg(feature = "planted-bugs")]
pub use planted::PlantedBug;
pub use policy::{Manner, MovePolicy, USUAL_PRIORITY};
pub use problems::Problem;
pub use published::{Published, Revision};
pub use record::{
    Change, EvacuationRecord, ExpelledRecord, HostRecord, InventoryRecord, Key, LimitRecord,
    MigrationRecord, MigrationResult, Numbers, Record, Stage, Standing, TokenRecord, VmRecord,
};
pub use refusal::Refusal;
pub use remains::Remains;
pub use restore::{Restore, RestoreRequest};
pub use shown::{EvacuationView, HostView, Listed, MigrationView, VmView, Wait};
pub use survey::{Leaving, Survey, Surveying};
pub use time::{Calendar, Clocks, Mark, WallClock};
pub use tokens::TOKENS;
pub use topology::{Lane, Link, Route, Topology};
pub use view::Stranger;
pub use vm::{CopyView, VmDetail};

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
    Phase, ProblemCode, RackName, RejectionReason, RunState, VmName, WaitCode,
};
