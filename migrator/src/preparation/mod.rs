//! One round of a preparation: the memory of a running guest is copied into a
//! [`PreparedMemory`](crate::rack::PreparedMemory) on its planned target (decision 180).
//!
//! The source names the size of the memory, and the target answers with a print (a part of the digest)
//! of each page that it holds. So the two need not agree on any earlier round. Pages with other
//! prints then go the way of all pages, and a checkpoint ends the round.

mod history;
mod prints;
mod source;
mod tally;
mod target;
#[cfg(test)]
mod tests;

use rackferry_migrator_protocol::frame::FrameError;
use thiserror::Error;

use crate::conn::ConnError;
use crate::memory::MemoryError;
use crate::receiver::apply::ReceiveError;
pub use history::History;
pub use source::send;
pub use tally::Tally;
pub use target::{MemoryProvider, receive};

/// The checkpoint that ends a round whose disks have all arrived. Any other number ends one that
/// has brought only its memory whole.
const WHOLE: u64 = 0;

/// Why a round is not whole.
#[derive(Debug, Error)]
pub enum RoundError {
    #[error("the VM shares content with no other, so its migration would use none")]
    NoDedup,
    /// With the target's reason.
    #[error("{0}")]
    Refused(String),
    #[error("the connection to the other agent: {0}")]
    Peer(String),
    #[error(transparent)]
    Memory(#[from] MemoryError),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
}

impl RoundError {
    fn unexpected() -> Self {
        Self::Peer("an unexpected frame".into())
    }
}

impl From<ConnError> for RoundError {
    fn from(error: ConnError) -> Self {
        Self::Peer(error.to_string())
    }
}

impl From<FrameError> for RoundError {
    fn from(error: FrameError) -> Self {
        Self::Peer(error.to_string())
    }
}
