//! What can go wrong between this host and its libvirt.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::wire::{Fault, WireError};

/// Why a call has no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// No daemon listens.
    #[error("libvirt does not run on this host: {} takes no connection ({source}); start virtqemud or libvirtd", path.display())]
    NoDaemon {
        /// Where it should.
        path: PathBuf,
        /// What the kernel says.
        source: Arc<io::Error>,
    },
    /// The daemon wants a password or a policy's consent.
    #[error("libvirt at {} asks who calls: run the agent as root, or set auth_unix_rw = \"none\"", path.display())]
    Authentication {
        /// The socket of libvirt.
        path: PathBuf,
    },
    /// libvirt has answered that it does not do it.
    #[error("libvirt: {fault}")]
    Refused {
        /// What was asked for.
        call: &'static str,
        /// The reason.
        fault: Fault,
    },
    /// The domain's guest does not run: its operator, a fault or another migration has stopped it.
    #[error("domain {name} does not run")]
    NotRunning { name: String },
    /// Another client has got in between two locks.
    #[error("domain {name} was resumed or changed during its migration")]
    Changed { name: String },
    /// libvirt runs one long job of a domain at a time.
    #[error("libvirt is busy with {job} of the domain {name}")]
    Busy { name: String, job: &'static str },
    /// The connection has ended before the answer. The call may have been carried out.
    #[error("the connection to libvirt was lost before it answered {call}: {why}")]
    Lost {
        /// What was asked for.
        call: &'static str,
        /// How it ended.
        why: Arc<str>,
    },
    /// The answer makes no sense.
    #[error("libvirt's answer to {call} is not understood: {source}")]
    Answer {
        /// What was asked for.
        call: &'static str,
        /// What is wrong with it.
        source: WireError,
    },
}

impl Error {
    /// libvirt's number for its refusal.
    #[must_use]
    pub fn code(&self) -> Option<i32> {
        match self {
            Self::Refused { fault, .. } => Some(fault.code),
            _ => None,
        }
    }

    /// There is no such domain.
    #[must_use]
    pub fn is_no_domain(&self) -> bool {
        self.code() == Some(Fault::NO_DOMAIN)
    }
}
