//! The vocabulary that every program of Rackferry shares, each word once.
//!
//! Messages ([`rackferry-proto`](../rackferry_proto/index.html)), the log, the command line and the
//! metrics say what is defined here; none of them has a list of its own.
//!
//! * [`id`]: numbers that must not be mixed up, and how they are written.
//! * [`name`]: names of hosts, racks, VMs and links, and their limits.
//! * [`label`]: labels of VMs, and selectors.
//! * [`dedup_domain`]: which VMs may share content.
//! * [`options`]: how VMs are moved, and how racks are emptied.
//! * [`state`]: how far migrations and evacuations are, and what VMs do.
//! * [`control`]: what coordinators and agents tell each other.
//! * [`action`]: what events say was done.
//! * [`balance`]: batches of moves that load balancers submit.
//! * [`preparation`]: content that is sent ahead of an evacuation.
//! * [`protection`]: VMs with a backup on another host.
//! * [`manager`], [`carrier`]: VMs that a manager migrates, and their connections.
//! * [`outcome`]: how sessions and migrations ended.
//! * [`counters`]: bytes by kind.
//! * [`reason`]: why requests are refused; [`result`]: what programs return.
//! * [`view`]: what clients see; its serde form is the JSON of the command line.
//! * [`metric`]: the rows of the programs' lists of metrics.
//! * [`finding`]: what keeps VMs from moving, and what is wrong at a site.
//! * [`sample`]: what hosts measure for forecasts.
//! * [`storage`]: storage on the network, as the inventory names it.
//! * [`trace`], [`simulation`]: what the traffic simulator reads and answers.

mod plural;
mod word;

pub mod action;
pub mod balance;
pub mod carrier;
pub mod control;
pub mod counters;
pub mod dedup_domain;
pub mod finding;
pub mod id;
pub mod label;
pub mod manager;
pub mod metric;
pub mod name;
pub mod options;
pub mod outcome;
pub mod preparation;
pub mod protection;
pub mod reason;
pub mod result;
pub mod rules;
pub mod sample;
pub mod session;
pub mod simulation;
pub mod state;
pub mod storage;
pub mod trace;
pub mod view;

pub use action::Action;
pub use balance::{
    BatchAdmission, BatchPriority, BatchState, MoveOutcome, MoveVerdict, OnFailure, RejectionReason,
};
pub use counters::{ByteKind, Counters, Saving};
pub use dedup_domain::{DedupDomain, DedupDomains};
pub use finding::{FindingCode, ProblemCode, Severity};
pub use id::{
    BatchId, Connection, Crossing, EvacuationId, EventId, Generation, HostId, MigrationId, NotAnId,
    PreparationId,
};
pub use metric::{Metric, MetricKind};
pub use name::{BootId, HostName, Installation, LinkName, RackName, VmName};
pub use options::{
    AskedOptions, Compress, DEFAULT_MAX_DOWNTIME_MS, Dedup, Disruption, EvacuationOptions,
    LinkLimit, MoveOptions,
};
pub use outcome::{End, Outcome};
pub use plural::{counted, counted_as};
pub use reason::Reason;
pub use result::ResultCode;
pub use state::{
    Condition, CopyRole, EvacuationState, EventOutcome, Listed, NodeRole, Ownership, Phase,
    PostCopyPart, RunState, Side, WaitCode,
};
pub use word::{UnknownWord, Word};
