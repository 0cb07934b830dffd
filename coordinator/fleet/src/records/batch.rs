//! Requests of balancers, and the part of them that is stored.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    AskedOptions, BatchAdmission, BatchId, BatchPriority, HostName, MigrationId, OnFailure,
    RackName, RejectionReason, VmName,
};
use serde::{Deserialize, Serialize};

use super::{name::Moment, revision::Revision};

/// Moves that a balancer wants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchRequest {
    /// The balancer's name.
    pub origin: String,
    /// The client's id: the same id gives the same batch.
    pub request: String,
    /// Each VM at most once.
    pub wishes: Vec<Wish>,
    /// How to move.
    pub options: AskedOptions,
    /// What happens if some moves are rejected.
    pub admission: BatchAdmission,
    /// What happens if a move fails.
    pub on_failure: OnFailure,
    /// Its class among other work.
    pub priority: BatchPriority,
    /// What the balancer had read when it decided.
    pub basis: Option<Revision>,
    /// A circle of moves may be broken by way of a third host.
    pub allow_detour: bool,
}

/// One VM, and where it may go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    pub vm: VmName,
    /// Hosts or racks.
    pub targets: Vec<String>,
    /// VMs of the same batch that must have moved before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<VmName>,
}

/// The answer to a wish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The VM moves.
    Accepted(Way),
    AlreadyThere(HostName),
    /// Another migration brings it to this host.
    Merged(MigrationId, HostName),
    /// The move does not start.
    Rejected(Rejected),
}

/// The way of an accepted move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Way {
    pub source: HostName,
    pub target: HostName,
    /// A host on the way, to break a circle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<HostName>,
    /// Guest memory.
    pub memory_bytes: u64,
    /// What it puts on links between racks as far as is known: as was forecast, or at most its
    /// memory.
    #[serde(default)]
    pub core_bytes: u64,
}

impl Way {
    /// Where its first migration goes.
    pub(crate) fn first(&self) -> &HostName {
        self.via.as_ref().unwrap_or(&self.target)
    }
}

/// Why a move does not start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejected {
    /// For programs.
    pub reason: RejectionReason,
    /// For people.
    pub detail: String,
    /// The same move is rejected until then, as far as is known.
    pub until: Option<Moment>,
    /// What is in its way: a migration, an evacuation, a batch, a host or a VM.
    pub blocked_by: Option<String>,
}

impl Rejected {
    /// For a reason, without more.
    pub(crate) fn new(reason: RejectionReason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into(), until: None, blocked_by: None }
    }

    pub(crate) fn by(self, what: impl ToString) -> Self {
        Self { blocked_by: Some(what.to_string()), ..self }
    }

    pub(crate) fn until(self, until: Moment) -> Self {
        Self { until: Some(until), ..self }
    }
}

/// A batch of moves that has started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchRecord {
    pub id: BatchId,
    /// As asked.
    pub request: BatchRequest,
    /// One for each wish, in their order.
    pub moves: Vec<BatchMove>,
    /// A client asked to stop all of it.
    pub cancelled: bool,
    /// A move has failed, and the others stop.
    pub stopped: bool,
    /// When it was asked for.
    pub created: Moment,
    /// When its last migration ended.
    pub ended: Option<Moment>,
}

/// What became of a wish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchMove {
    pub verdict: Verdict,
    /// Its own migrations, the latest last: one; two by way of a detour; one more if the VM went
    /// back.
    pub migrations: Vec<MigrationId>,
    /// Why it was ended from outside.
    pub aside: Option<Aside>,
}

/// Why a move was ended that had not failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Aside {
    /// Other work takes its place.
    Superseded(String),
    /// Another move of its batch failed.
    Skipped(String),
    /// The move did not start in time.
    Expired,
    /// The VM goes back, or has gone back.
    Restored,
    /// A client cancelled it on a detour, after its last chance to stay where it was.
    Cancelled,
}

impl BatchMove {
    /// The VM is on its way to the host by which it makes a detour, or there.
    pub(crate) fn is_half_way(&self) -> bool {
        let by_detour = matches!(&self.verdict, Verdict::Accepted(way) if way.via.is_some());
        by_detour && self.migrations.len() == 1
    }
}

impl BatchRecord {
    /// The place of a VM among the moves.
    pub(crate) fn position(&self, vm: &VmName) -> Option<usize> {
        self.request.wishes.iter().position(|wish| wish.vm == *vm)
    }

    /// Every migration of its own.
    pub(crate) fn migrations(&self) -> impl Iterator<Item = MigrationId> {
        self.moves.iter().flat_map(|one| one.migrations.iter().copied())
    }
}

/// What agents said of moves before they start.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    /// Nothing is in their way.
    pub passed: BTreeSet<(VmName, HostName)>,
    /// VMs that cannot leave, and why.
    pub stuck: BTreeMap<VmName, String>,
    /// Moves that cannot be, and why.
    pub blocked: BTreeMap<(VmName, HostName), String>,
    /// What VMs are forecast to put on links between racks if they go to these racks, bytes.
    pub core_bytes: BTreeMap<VmName, BTreeMap<RackName, u64>>,
}
