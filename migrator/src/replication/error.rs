//! Why replication does not start, or ends.

use std::io;
use std::path::PathBuf;

use crate::carrier::CarryError;
use crate::memory::MemoryError;
use crate::qmp::QmpError;
use crate::receiver::PlaceError;
use crate::receiver::apply::ReceiveError;

/// What keeps a VM from being protected until its operator acts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}; {fix}")]
pub struct Unfit {
    pub cause: String,
    /// What the operator can do.
    pub fix: String,
}

impl Unfit {
    pub fn new(cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { cause: cause.into(), fix: fix.into() }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Unfit(Unfit),
    #[error("the VM's {0} changed, so it needs a new backup")]
    Changed(&'static str),
    #[error("cannot {what}")]
    Io { what: &'static str, source: io::Error },
    /// The other host has failed, or the connection to it.
    #[error("{0}")]
    Peer(String),
    #[error("the backup cannot run the VM: {0}")]
    Unusable(String),
    #[error("another program has written {}, which is the backup's copy of a disk", .0.display())]
    Overwritten(PathBuf),
    #[error(transparent)]
    Qemu(#[from] QmpError),
    #[error(transparent)]
    Memory(#[from] MemoryError),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error(transparent)]
    Place(#[from] PlaceError),
    #[error(transparent)]
    Carry(#[from] CarryError),
}

pub(super) type Result<T, E = ReplicationError> = std::result::Result<T, E>;

pub(super) fn cannot<E: Into<io::Error>>(what: &'static str) -> impl Fn(E) -> ReplicationError {
    move |source| ReplicationError::Io { what, source: source.into() }
}

pub(super) fn unfit(cause: impl Into<String>, fix: impl Into<String>) -> ReplicationError {
    ReplicationError::Unfit(Unfit::new(cause, fix))
}

pub(super) fn silent() -> ReplicationError {
    ReplicationError::Peer("the backup does not answer".into())
}
