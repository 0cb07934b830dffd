//! Carries a connection between two QEMUs byte for byte, with known pages as references
//! (decision 71). It knows no manager, and decides nothing about the VM: any failure ends as a
//! broken connection.

mod bypass;
mod course;
mod gauge;
mod locate;
mod pacing;
mod packing;
mod patience;
mod queue;
mod source;
mod target;
#[cfg(test)]
pub(crate) mod tests;

use rackferry_migrator_protocol::carried::PieceError;
use thiserror::Error;
use tokio::io::{AsyncWriteExt, WriteHalf};

use crate::receiver::apply::ReceiveError;
use crate::socket::Duplex;
pub use bypass::FREE_UNSENT_BYTES;
pub use course::{Seen, StreamProgress};
pub(crate) use source::Cutting;
pub use source::Outbound;
pub(crate) use target::receive_first_copy;
pub use target::{Copied, Inbound};

#[derive(Debug, Error)]
pub enum CarryError {
    #[error("the connection to QEMU: {0}")]
    Qemu(std::io::Error),
    #[error("the connection to the other agent: {0}")]
    Peer(String),
    /// With the target's reason.
    #[error("the connection to the other agent: {0}")]
    Aborted(String),
    /// By the check before the switchover.
    #[error("{0}")]
    Refused(String),
    #[error("compression: {0}")]
    Packing(std::io::Error),
    #[error(transparent)]
    Piece(#[from] PieceError),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
}

/// Passes on the end of one direction. QEMU may have closed both already.
async fn end(qemu: &mut WriteHalf<&mut dyn Duplex>) -> Result<(), CarryError> {
    match qemu.shutdown().await {
        Err(error) if error.kind() != std::io::ErrorKind::NotConnected => {
            Err(CarryError::Qemu(error))
        }
        _ => Ok(()),
    }
}
