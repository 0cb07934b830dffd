//! Why a call has no answer.

use rackferry_model::ResultCode as Code;
use rackferry_proto::{Reason, reason_of};
use tonic::Status;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no connection.
    #[error(
        "cannot reach the coordinator at {address}: check that rackferry-coordinator runs there, or name another address with \
         --coordinator or RACKFERRY_COORDINATOR"
    )]
    Unreachable {
        /// Where it should be.
        address: String,
        source: tonic::transport::Error,
    },
    /// There are coordinators, and none of them leads.
    #[error("no coordinator is the leader at the moment; asked {0}")]
    NoLeader(String),
    /// The address is none.
    #[error("{0:?} is not a coordinator's address; write HOST:PORT")]
    Address(String),
    /// The coordinator refused.
    #[error("{}", .0.message())]
    Refused(Box<Status>),
    /// The answer has a hole.
    #[error(
        "the coordinator's answer lacks {0}: it may have another version; see rackferry cluster status"
    )]
    Answer(&'static str),
    /// We speak without TLS, and were not understood.
    #[error("the coordinator at {0} does not answer without TLS: remove --tls off")]
    NoTls(String),
    /// The coordinator would ignore a part of the request.
    #[error("the coordinator is too old for {0}: upgrade all coordinators first")]
    TooOld(&'static str),
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Refused(Box::new(status))
    }
}

impl Error {
    /// The exit code of the command line.
    pub fn code(&self) -> Code {
        match self {
            Self::Unreachable { .. } | Self::NoLeader(_) | Self::NoTls(_) => Code::Unreachable,
            Self::Address(_) => Code::Usage,
            Self::TooOld(_) => Code::NotFeasible,
            Self::Refused(status) => {
                self.reason().map_or(code_of_grpc(status.code()), |reason| reason.result())
            }
            Self::Answer(_) => Code::Unexpected,
        }
    }

    /// The coordinator's reason, if it gave one.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Refused(status) => reason_of(status),
            _ => None,
        }
    }
}

fn code_of_grpc(code: tonic::Code) -> Code {
    match code {
        tonic::Code::Unavailable | tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => {
            Code::Unreachable
        }
        tonic::Code::DeadlineExceeded => Code::StillRunning,
        _ => Code::Unexpected,
    }
}
