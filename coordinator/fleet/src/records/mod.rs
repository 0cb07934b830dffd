//! The persistent state: records, their indexes and their names. Only the store changes a record,
//! and each change marks it.

mod batch;
mod definition;
mod delegation;
mod evacuation;
mod event;
mod host;
mod index;
pub mod log_version;
mod migration;
mod name;
mod numbers;
mod preparation;
mod protection;
mod recent;
mod record;
mod recovery;
mod remains;
mod revision;
mod store;
mod suspension;
mod time;
mod topology;
mod vm;

pub use batch::{
    Aside, BatchMove, BatchRecord, BatchRequest, Checked, Rejected, Verdict, Way, Wish,
};
pub use definition::{DefinitionMove, DefinitionStage, Digests};
pub use delegation::{Before, Delegation, Unsaved};
pub use evacuation::{EvacuationRecord, JobStage, PlannedFigures};
pub use event::{Act, Caller, DETAIL_LIMIT, EventRecord, SUBJECT_LIMIT};
pub use host::{CordonNote, HostRecord};
pub use migration::{MigrationRecord, MigrationResult, Pages, Stage};
pub use name::{Moment, shorten};
pub use numbers::Numbers;
pub use preparation::{PreparationRecord, PreparationRequest, PreparedMove};
pub use protection::{
    ByPolicy, KeptCopy, Orphan, OrphanStage, Pair, PairFailure, PairStage, ProtectPolicy,
    ProtectionRecord,
};
pub use recent::{RecentMove, RecentRecord};
pub use record::{Change, ExpelledRecord, InventoryRecord, Key, LimitRecord, Record, TokenRecord};
pub use recovery::{Recovery, RecoveryStage, Restart, SavedDefinition};
pub use remains::{Remains, StayCause, StayingVm};
pub use revision::Revision;
pub use suspension::{SuspensionRecord, SuspensionStage};
pub use time::{Calendar, Clocks, Mark, WallClock};
pub use topology::{Link, LinkDirection, MovePolicy, Route, Topology, USUAL_PRIORITY};
pub use vm::{OwnerState, VmRecord};

pub(crate) use event::{Same, cut};
pub(crate) use store::Store;
pub(crate) use time::{MINUTE_NS, span};
