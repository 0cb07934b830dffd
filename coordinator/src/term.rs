//! The log as its leader uses it, during one term.

use anyhow::Context;
use openraft::{
    BasicNode, ChangeMembers, ReadPolicy,
    errors::{ClientWriteError, Fatal, ForwardReason, RaftError},
    raft::ClientWriteResponse,
};
use rackferry_fleet::Change;

use crate::{
    gate::leads,
    raft::{Command, Network, Node, NodeId, Raft, Types, Watcher, state::Verdict},
};

/// The reason for which a leadership ended.
pub enum Vacated {
    /// There is another leader, or no quorum.
    Lost(&'static str),
    /// This coordinator cannot go on.
    Failed(anyhow::Error),
}

/// The log, for as long as this coordinator leads in one term.
pub struct Term {
    id: NodeId,
    raft: Raft,
    network: Network,
    metrics: Watcher,
    term: u64,
}

impl Term {
    pub fn new(node: &Node, term: u64) -> Self {
        let raft = node.raft.clone();
        Self { id: node.id, metrics: Watcher::of(&raft), raft, network: node.network.clone(), term }
    }

    /// Returns when the leadership is lost. Cancel safe.
    pub async fn lost(&mut self) -> Vacated {
        let term = self.term;
        let lost = self.metrics.wait_for(|seen| seen.current_term != term || !leads(seen)).await;
        match lost {
            Err(_) => Vacated::Lost("the log has ended"),
            Ok(seen) => match &seen.running_state {
                Err(fatal) => Vacated::Failed(anyhow::Error::new(fatal.clone())),
                Ok(()) if seen.current_leader == Some(seen.id) => Vacated::Lost("no quorum"),
                Ok(()) => Vacated::Lost("another leader"),
            },
        }
    }

    /// Commits and applies. Not cancel safe: it may be committed or not.
    pub async fn write(&mut self, command: Command) -> Result<(), Vacated> {
        let raft = self.raft.clone();
        tokio::select! {
            biased;
            written = write(&raft, command) => match written {
                Ok(written) if written.log_id.leader_id.term != self.term => {
                    Err(Vacated::Lost("a later term"))
                }
                Ok(written) if written.data == Verdict::Void => {
                    Err(Vacated::Lost("another leader began between the parts of a write"))
                }
                Ok(_) => Ok(()),
                Err(RaftError::Fatal(fatal)) => Err(failed(fatal)),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(Vacated::Lost("another leader"))
                }
                Err(RaftError::APIError(_)) => Err(Vacated::Lost("a write was refused")),
            },
            lost = self.lost() => Err(lost),
        }
    }

    /// Commits and applies what a turn changed. Not cancel safe: it may be committed or not.
    pub async fn change(&mut self, changes: Vec<Change>) -> Result<(), Vacated> {
        let writes = Command::writes(self.term, changes, self.read_by_all());
        let writes = writes.context("the records of a turn").map_err(Vacated::Failed)?;
        for write in writes {
            self.write(write).await?;
        }
        Ok(())
    }

    /// The latest version of the log that every member reads.
    pub fn read_by_all(&self) -> u32 {
        let seen = self.metrics.borrow();
        let others = seen.membership_config.membership().nodes().filter(|(id, _)| **id != self.id);
        self.network.read_by_all(others.map(|(_, node)| node.addr.as_str()))
    }

    /// Asks a quorum whether this is still its leader. Cancel safe.
    pub async fn confirm(&mut self) -> Result<(), Vacated> {
        let raft = self.raft.clone();
        loop {
            tokio::select! {
                biased;
                confirmed = ask_quorum(&raft) => match confirmed {
                    Ok(Some(_)) => return Ok(()),
                    Ok(None) => {}
                    Err(fatal) => return Err(failed(fatal)),
                },
                lost = self.lost() => return Err(lost),
            }
            tokio::task::yield_now().await;
        }
    }

    /// Tells the others where this coordinator is reached now, if its settings have changed.
    pub async fn settle_address(&mut self, id: NodeId, addr: &str) -> Result<(), Vacated> {
        let known = self.metrics.borrow().membership_config.membership().get_node(&id).cloned();
        if known.is_none_or(|node| node.addr == addr) {
            return Ok(());
        }
        let nodes = [(id, BasicNode::new(addr))].into_iter().collect();
        let raft = self.raft.clone();
        tokio::select! {
            changed = raft.change_membership(ChangeMembers::SetNodes(nodes), true) => match changed {
                Err(RaftError::Fatal(fatal)) => Err(failed(fatal)),
                // Another change is under way; the next leader settles it.
                Ok(_) | Err(RaftError::APIError(_)) => Ok(()),
            },
            lost = self.lost() => Err(lost),
        }
    }
}

/// Writes an entry. openraft takes none while the quorum's last answer is older than its lease,
/// which is shorter than a leader waits for one, so the write waits too.
async fn write(
    raft: &Raft,
    command: Command,
) -> Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>> {
    loop {
        match raft.client_write(command.clone()).await {
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))
                if to.reason == ForwardReason::LeaseExpired =>
            {
                ask_quorum(raft).await?;
            }
            written => return written,
        }
    }
}

/// Asks a quorum once whether it follows this coordinator: the term in which it does. None if too
/// few answered in time; either they do so next time, or the quorum is lost. Cancel safe.
pub async fn ask_quorum(raft: &Raft) -> Result<Option<u64>, Fatal<Types>> {
    match raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
        // At least the entry with which the leader's term began: it has the leader's term.
        Ok(read) => Ok(Some(read.log_id().leader_id.term)),
        Err(RaftError::Fatal(fatal)) => Err(fatal),
        Err(RaftError::APIError(_)) => Ok(None),
    }
}

fn failed(fatal: Fatal<Types>) -> Vacated {
    Vacated::Failed(anyhow::Error::new(fatal))
}
