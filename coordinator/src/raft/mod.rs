//! The replicated log: openraft over redb and gRPC.
//!
//! What is replicated is the map of the fleet's records, changed by [`Command`]s; what decides is
//! the [`Fleet`](rackferry_fleet::Fleet), and it runs at the leader only (see
//! [`leadership`](crate::leadership)). One coordinator by itself is a cluster of one: the same
//! code, no network.
//!
//! * [`command`]: what an entry of the log says, with its version; [`packed`], if it says much.
//! * [`database`]: the files, and the rows all of them have in common.
//! * [`identity`]: which cluster this is.
//! * [`log`]: entries and the vote; one fsync for each append.
//! * [`state`]: the records, in memory; rebuilt from [`snapshot`] and log at a start. [`staged`]:
//!   parts of a write.
//! * [`backup`], [`offline`]: a copy of the records; a cluster that begins anew from one, or from
//!   one log.
//! * [`network`]: how coordinators call each other; [`wire`]: what they say.
//! * [`node`]: starting one; [`watcher`]: what it shows of itself.
pub mod backup;
pub mod command;
mod database;
pub mod identity;
mod log;
mod network;
pub mod node;
pub mod offline;
mod packed;
mod snapshot;
mod staged;
pub mod state;
#[cfg(test)]
mod suite;
mod watcher;
pub mod wire;

use openraft::type_config::alias;

pub use command::Command;
pub use database::DatabaseError;
pub use identity::Identity;
pub use log::LogStore;
pub use network::Network;
pub use node::Node;
pub use state::Applied;
pub use watcher::Watcher;

/// A coordinator's number among the coordinators of its site.
pub type NodeId = u64;

openraft::declare_raft_types!(
    /// What our Raft is made of.
    pub Types:
        D = Command,
        R = state::Verdict,
        NodeId = NodeId,
        Node = openraft::BasicNode,
);

/// The replicated log.
pub type Raft = openraft::Raft<Types, state::StateMachine>;
/// What the replicated log shows of itself.
pub type Metrics = openraft::RaftMetrics<Types>;
type Entry = alias::EntryOf<Types>;
type LogId = alias::LogIdOf<Types>;
type Vote = alias::VoteOf<Types>;
type Membership = alias::StoredMembershipOf<Types>;
type Snapshot = alias::SnapshotOf<Types, Vec<u8>>;
type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// How messages between coordinators are written; see `raft.proto`.
pub const MESSAGE_VERSION: u32 = 1;
/// The version that makes a request for a vote a pre-vote: it asks what the answer would be, and
/// changes nothing. Earlier releases refuse it, and so never take it for a vote.
pub const PRE_VOTE: u32 = 2;
/// How every release begins its refusal of a version.
pub const UNKNOWN_VERSION: &str = "messages of version";
/// The largest message between coordinators. An entry is far below it, except for one that a member
/// of an earlier version must read: it holds what a few hundred inputs changed, at worst the first
/// lists of as many large hosts.
pub const MESSAGE_LIMIT: usize = 128 << 20;
/// The largest snapshot: a KiB for each of 1,000,000 records.
pub const SNAPSHOT_LIMIT: u64 = 1 << 30;

/// Runs disk work on a thread that may block, and passes its panic on.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()))
}

/// A failure of the files, with its causes: openraft keeps only an error's text.
fn failed(error: impl std::error::Error) -> std::io::Error {
    std::io::Error::other(rackferry_text::causes(&error))
}

#[cfg(test)]
fn log_id(term: u64, node: NodeId, index: u64) -> LogId {
    openraft::testing::log_id::<Types>(term, node, index)
}
