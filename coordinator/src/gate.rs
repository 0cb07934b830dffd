//! The current leader, as known to this coordinator.

use std::time::Duration;

use openraft::{Instant, ServerState};
use thiserror::Error;
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::raft::{Metrics, NodeId, Watcher};

/// How long a request waits for an election to end.
const ELECTION: Duration = Duration::from_secs(4);
/// A leader that no quorum answered for so long leads no more: by then the others may have another.
/// A client is better off there. What it may still say does not depend on this: see
/// [`crate::leadership`].
const QUORUM_SILENCE: Duration = Duration::from_millis(2500);

/// This coordinator cannot answer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Away {
    /// This coordinator is going down.
    #[error("the coordinator is shutting down")]
    ShuttingDown,
    /// This coordinator does not lead.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// Where the leader is reached, if that is known.
        leader: Option<String>,
    },
}

/// Whether this coordinator leads: it is the leader, in this term, and hears from a quorum.
pub fn leads(metrics: &Metrics) -> bool {
    // The only voter is its own quorum, however long its disk takes.
    let heard = metrics.membership_config.voter_ids().eq([metrics.id])
        || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < QUORUM_SILENCE);
    metrics.running_state.is_ok() && metrics.state == ServerState::Leader && heard
}

/// The leader, unless it has been silent for too long. A follower that gets no pre-votes begins no
/// election, so its log goes on naming a leader that is gone.
pub fn leader(metrics: &Metrics) -> Option<NodeId> {
    let is_heard = metrics.last_leader_contact.is_some_and(|at| at.elapsed() < QUORUM_SILENCE);
    metrics.current_leader.filter(|&leader| leader == metrics.id || is_heard)
}

/// The address of another coordinator that leads.
pub fn leader_elsewhere(metrics: &Metrics) -> Option<String> {
    let leader = leader(metrics).filter(|&leader| leader != metrics.id)?;
    let node = metrics.membership_config.membership().get_node(&leader)?;
    Some(node.addr.clone())
}

/// Lets agents and clients in while this coordinator leads.
#[derive(Clone)]
pub struct LeaderGate {
    metrics: Watcher,
    /// The fleet runs here.
    open: watch::Receiver<bool>,
    shutdown: CancellationToken,
}

impl LeaderGate {
    pub fn new(metrics: Watcher, open: watch::Receiver<bool>, shutdown: CancellationToken) -> Self {
        Self { metrics, open, shutdown }
    }

    /// Returns when the fleet runs here; not before an election under way has ended. Cancel safe.
    pub async fn admit(&self) -> Result<(), Away> {
        let mut metrics = self.metrics.clone();
        let mut open = self.open.clone();
        let decided = async {
            loop {
                if *open.borrow_and_update() {
                    return Ok(());
                }
                let leader = leader_elsewhere(&metrics.borrow());
                if leader.is_some() {
                    return Err(Away::NotLeader { leader });
                }
                tokio::select! {
                    Ok(()) = open.changed() => {}
                    Ok(()) = metrics.next() => {}
                    else => return Err(Away::ShuttingDown),
                }
            }
        };
        tokio::select! {
            admitted = decided => admitted,
            () = sleep(ELECTION) => Err(Away::NotLeader { leader: None }),
            () = self.shutdown.cancelled() => Err(Away::ShuttingDown),
        }
    }

    /// Why a request got no answer.
    pub fn away(&self) -> Away {
        if self.shutdown.is_cancelled() {
            return Away::ShuttingDown;
        }
        Away::NotLeader { leader: leader_elsewhere(&self.metrics.borrow()) }
    }
}
