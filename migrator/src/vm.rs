//! A VM on this host, as its sessions drive it. Whoever runs its QEMU implements these traits;
//! [`crate::qemu`] does for those whose monitor is the agent's.
//!
//! In both directions QEMU speaks its migration stream.

use std::fmt::Debug;
use std::io;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use rackferry_text::causes;
use tokio::net::UnixStream;

use crate::channel::Channel;
use crate::qmp::{QmpError, RunState};

/// Why a VM has not done what its session asked. The variant says what is at fault; the text is for
/// people, and nothing is decided by it.
#[derive(Debug, thiserror::Error)]
pub enum VmFailure {
    /// A command on the monitor of the VM's QEMU has failed.
    #[error("{}", causes(.0))]
    Monitor(QmpError),
    /// QEMU or libvirt has given the migration up, or has ended.
    #[error("{0}")]
    Hypervisor(String),
    /// The VM is in a state from which it must not go on.
    #[error("{0}")]
    State(String),
    /// A disk or another file of the VM cannot be checked, named or saved.
    #[error("{0}")]
    Storage(String),
}

/// A VM that leaves.
#[async_trait]
pub trait LeavingVm: Debug + Send + Sync {
    /// Has its QEMU send it, if it can leave. It is not stopped before [`LeavingVm::allow_stop`],
    /// if its QEMU can wait.
    async fn perform(&self, how: Perform) -> Result<Performing, VmFailure>;

    /// Tells whenever it is stopped, as long as its QEMU is there.
    fn stops(&self) -> BoxStream<'static, Stop>;

    /// Its stream says that it did not run when its last pass began.
    fn was_stopped(&self, _state: &RunState) {}

    /// How far its QEMU is; none if that does not answer.
    async fn sent(&self) -> Option<Sent>;

    /// Why its QEMU has closed its stream too early, if it says.
    async fn why_closed(&self) -> Option<String>;

    /// What is to be done while its QEMU is still held, so that the pause does not wait for it.
    fn before_stop(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// The VM may be stopped for the last pass with so much left to send. Later there may be more.
    async fn allow_stop(&self, left: Left) -> Result<(), VmFailure>;

    /// Its guest may be slowed down while it writes faster than is sent, if that was announced.
    async fn slow_down(&self);

    /// Whether [`Self::slow_down`] has any effect on it.
    fn can_slow_down(&self) -> bool {
        false
    }

    /// Its QEMU is about to be told that the target has everything. The VM is paused meanwhile.
    /// After an error QEMU is not told so, and the migration rolls back.
    async fn will_complete(&self) -> Result<(), VmFailure> {
        Ok(())
    }

    /// Completes when it cannot run by itself any more, or with the reason for which its migration
    /// has failed. Waits as long as neither is known.
    async fn moved_out(&self) -> Result<(), VmFailure>;

    /// Its stream is closed and it stays: has it run again, unless others have stopped it. An error
    /// if it is left stopped against that.
    async fn stays(&self, stopped: &AtomicBool) -> Result<(), VmFailure>;

    /// How long it was stopped by its QEMU's reckoning, milliseconds.
    async fn downtime_ms(&self) -> Option<u64>;
}

/// A VM that arrives. Its QEMU waits for the stream.
#[async_trait]
pub trait ArrivingVm: Debug + Send + Sync {
    /// Connects to its QEMU.
    async fn connect(&self) -> io::Result<UnixStream>;

    /// Waits until everything is loaded and it is paused. An error if it must not run.
    async fn loaded(&self) -> Result<(), VmFailure>;

    /// Lets it run: ownership has passed.
    async fn finish(&self) -> Result<(), VmFailure>;

    /// Completes when its QEMU does not answer any more.
    async fn hangs(&self);

    /// Completes when its QEMU has ended after a failure, or should have.
    async fn ends(&self);

    /// What has failed, with what its QEMU has said last.
    fn explain(&self, what: &str) -> String;
}

/// How a VM is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Perform {
    /// How long it may be stopped, milliseconds.
    pub limit_ms: u64,
    /// [`LeavingVm::slow_down`] may follow.
    pub slows_down: bool,
    /// Multifd channels; 0: all pages are in the main stream.
    pub channels: u8,
}

/// A VM that is being sent.
#[derive(Debug)]
pub struct Performing {
    /// The stream itself, and the return path.
    pub main: UnixStream,
    pub channels: Vec<Channel>,
    /// Guest memory.
    pub memory_bytes: u64,
    /// Before its QEMU stops it, that waits for a word on the return path.
    pub awaits_ack: bool,
    /// The VM moves although its guest does not run.
    pub is_stopped: bool,
}

/// A VM was stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Perhaps for the last pass.
    Seen,
    /// Somebody else has paused it, and it moves all the same.
    Suspended,
    /// The cause was not its migration, which ends.
    ByOthers(Stopped),
}

/// Others have stopped a VM during its migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stopped {
    /// Why it does not move.
    pub why: String,
    /// The VM stays so.
    pub stays: bool,
}

/// What may be left to send when a VM is stopped. Who runs its QEMU takes what that understands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Left {
    /// Bytes of guest memory.
    pub bytes: u64,
    /// As much as is sent in so many milliseconds.
    pub ms: u64,
}

/// How far a QEMU is with sending a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sent {
    /// Nothing can be said at the moment.
    Unknown,
    /// QEMU sends pages.
    Pages(Pages),
    /// QEMU has sent everything.
    All,
    /// QEMU has given up.
    Failed(String),
}

/// Pages that a QEMU has sent and has to send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pages {
    /// Guest memory, bytes.
    pub total_bytes: u64,
    /// Sent so far, zero pages included, bytes.
    pub sent_bytes: u64,
    /// Left in this pass, bytes.
    pub left_bytes: u64,
    /// Number of the pass, from 1.
    pub pass: u32,
    /// Written by the guest, bytes per second.
    pub dirty_rate: u64,
}
