//! Input and reports of a source session.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::BoxFuture;
use rackferry_dedup_index::DomainId;
use rackferry_migrator_protocol::session::source::Outcome;
use rackferry_model::MoveOptions;

use super::seed::Seed;
use super::{Pipeline, Progress};
use crate::dscp::Dscp;
use crate::memory::GuestMemory;
use crate::pace::Pace;
use crate::postcopy::Lender;
use crate::precedence::Precedence;
use crate::rack::Rack;
use crate::sender::lane::Lane;
use crate::sender::recorder::FreePages;
use crate::stats::Totals;
use crate::vm::LeavingVm;

/// What a source session is to do.
#[derive(Debug, Clone)]
pub struct SourceSpec {
    /// The migration's number in frames and index entries.
    pub session: u64,
    /// Its name in the control plane.
    pub migration_id: String,
    /// Generation the target will own with.
    pub generation: u64,
    /// Source rack -> target rack of one evacuation.
    pub crossing: u64,
    /// Number of the target host.
    pub target_host: u32,
    /// Its name, as its certificate says it.
    pub target_name: String,
    /// `ip:port` of the target's page server.
    pub target_addr: String,
    /// How the VM is moved.
    pub options: MoveOptions,
    /// The VM's dedup domain. Without one nothing is deduplicated.
    pub domain: Option<DomainId>,
    /// Marks of its packets.
    pub dscp: Dscp,
    /// Devices migrate with the VM: it is not stopped before the target's QEMU has loaded their
    /// first data.
    pub has_devices: bool,
    /// For verify mode, and to know whether the first pass leaves pages out.
    pub free_pages: FreePages,
    /// The disks that QEMU flushes when it has stopped the VM, for messages.
    pub written_disks: Vec<String>,
}

/// A check before the VM may be paused, and again before the handover: an error rolls the
/// migration back. [`SourceParts::last_look`] also precedes the word that calls a move off.
pub struct LastLook(pub Box<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>);

impl std::fmt::Debug for LastLook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LastLook")
    }
}

/// What a session tells the coordinator.
#[derive(Debug, Clone, PartialEq)]
pub enum Notice {
    /// A switchover slot is wanted.
    AskSlot,
    /// May ownership pass?
    AskCommit,
    /// The source QEMU cannot run any more.
    SourceStopped,
    /// The migration has turned to post-copy.
    Postcopy,
    /// Why it cannot; it goes on by pre-copy.
    NoPostcopy(String),
    /// How far it is.
    Progress(Box<Progress>),
}

/// How it went.
#[derive(Debug, Clone, PartialEq)]
pub struct SourceReport {
    /// The end.
    pub outcome: Outcome,
    /// Bytes and times.
    pub totals: Totals,
    /// QEMU's own figure, milliseconds.
    pub qemu_downtime_ms: Option<u64>,
    /// From QEMU's STOP to the target's word that the VM runs.
    pub blackout: Option<Duration>,
    /// Digest of the memory at the pause, in verify mode.
    pub digest: Option<[u8; 32]>,
    /// The session rolled back because its VM does not converge.
    pub not_converged: bool,
    /// QEMU's multifd channels may be why it rolled back.
    pub channels_failed: bool,
    /// See [`Totals::busiest_task`]; the longest of all connections.
    pub busiest_task: Duration,
}

/// The parts a session works with.
#[derive(Debug)]
pub struct SourceParts {
    pub vm: Arc<dyn LeavingVm>,
    /// The guest's memory, if the agent can read it; needed for verify mode and seeding.
    pub memory: Option<Arc<GuestMemory>>,
    pub rack: Arc<Rack>,
    /// What it may put on the core link.
    pub pace: Arc<Pace>,
    /// QEMU's precedence on the processors while its VM is stopped.
    pub precedence: Precedence,
    /// Becomes true just before QEMU is told that the target has everything.
    pub shut: Arc<AtomicBool>,
    /// If pages cross the core link by RDMA.
    pub lane: Option<Lane>,
    /// If the target is seeded first.
    pub seed: Option<Seed>,
    /// None with seeding.
    pub pipelines: Vec<Pipeline>,
    pub last_look: Option<LastLook>,
    /// Ends the mirrors of disks. Called once, when the target has loaded the stopped VM.
    pub finish_disks: Option<LastLook>,
    /// If post-copy is allowed. Not with pipelines.
    pub lender: Option<Arc<Lender>>,
}

impl SourceReport {
    pub(super) fn not_begun(why: String, channels_failed: bool) -> Self {
        Self {
            outcome: Outcome::RolledBack(why),
            totals: Totals::default(),
            qemu_downtime_ms: None,
            blackout: None,
            digest: None,
            not_converged: false,
            channels_failed,
            busiest_task: Duration::ZERO,
        }
    }
}
