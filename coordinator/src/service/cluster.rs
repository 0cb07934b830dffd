//! The gRPC service for the members of the cluster.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use openraft::{
    BasicNode, ChangeMembers,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
};
use rackferry_fleet::{Act, Done};
use rackferry_proto::{
    Reason, refuse,
    v1::{
        AddNodeRequest, AddNodeResponse, BackupClusterRequest, Cluster, ClusterNode,
        GetClusterRequest, GetClusterResponse, NodeRole, RemoveNodeRequest, RemoveNodeResponse,
        cluster_service_server::ClusterService,
    },
};
use rackferry_tls::grpc::{authority_of, dial};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::{
    clock,
    gate::{leader, leader_elsewhere},
    raft::{Metrics, Network, NodeId, Types, Watcher},
};

use super::{Reply, Services, audit::recorded, backups::Parts};

/// How long a change of the members may take. What was begun goes on; asked again, it is finished.
const CHANGE_WITHIN: Duration = Duration::from_secs(20);
/// How long a newcomer may take to accept a connection.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How far behind a newcomer may be when it gets its vote.
const CLOSE: u64 = 100;
/// The longest address of a coordinator, in bytes.
const ADDR_LIMIT: usize = 255;

/// What events say of a change that has begun.
const BEGUN: &str = "begun";
/// What events say of a change that is complete.
const DONE: &str = "done";

impl Services {
    fn cluster(&self) -> Cluster {
        view(&Watcher::of(&self.raft).borrow(), &self.network)
    }

    /// Writes down what is about to begin, and later that it is done: members are no records of the
    /// fleet, so no write has both. The coordinator that is removed may not be there to write the
    /// second.
    pub(super) async fn record(&self, act: &Act, detail: &'static str) -> Result<(), Status> {
        self.handle.act(act.clone(), move |_, _, _| Ok(Done::new((), detail))).await
    }

    async fn add_member(&self, id: NodeId, addr: String, act: &Act) -> Result<(), Status> {
        let members = Watcher::of(&self.raft).borrow().membership_config.membership().clone();
        let clash = members.nodes().find(|(known, node)| (**known == id) != (node.addr == addr));
        if let Some((known, node)) = clash {
            let text = format!("coordinator {known} is at {}", node.addr);
            return Err(refuse(Reason::InvalidArgument, text));
        }
        if members.voter_ids().any(|voter| voter == id) {
            return Ok(());
        }
        let lonely = members.nodes().find(|(_, node)| is_everywhere(&node.addr));
        if let Some((known, node)) = lonely {
            let text = format!(
                "the other coordinators cannot reach coordinator {known} at {}: set its real address in its \
                 cluster.peers",
                node.addr
            );
            return Err(refuse(Reason::InvalidArgument, text));
        }
        if members.get_node(&id).is_none() {
            answers(&addr).await?;
        }
        self.record(act, BEGUN).await?;
        self.raft.add_learner(id, BasicNode::new(addr), false).await.map_err(refused)?;
        let mut metrics = Watcher::of(&self.raft);
        let close = metrics.wait_for(|seen| matched(seen, id).is_some_and(|at| is_close(seen, at)));
        close.await.map_err(|_| self.handle.away())?;
        let voters = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.raft.change_membership(voters, true).await.map_err(refused)?;
        Ok(())
    }

    async fn remove_member(&self, id: NodeId, act: &Act) -> Result<(), Status> {
        let members = Watcher::of(&self.raft).borrow().membership_config.membership().clone();
        if members.get_node(&id).is_none() {
            return Err(refuse(Reason::UnknownNode, format!("there is no coordinator {id}")));
        }
        let ids = BTreeSet::from([id]);
        let change = if members.voter_ids().any(|voter| voter == id) {
            let left = self.voters().without(id);
            left.check_majority(
                &format!("removing coordinator {id}"),
                "Remove those first, or bring them back.",
            )?;
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.record(act, BEGUN).await?;
        self.raft.change_membership(change, false).await.map_err(refused)?;
        Ok(())
    }
}

/// Refuses an address where nothing listens: the cluster would wait for it, and count it, until
/// somebody removes it.
async fn answers(addr: &str) -> Result<(), Status> {
    let why = match timeout(ANSWER_WITHIN, dial(addr)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {} s", ANSWER_WITHIN.as_secs()),
    };
    let text = format!(
        "the leader cannot reach {addr} ({why}): start that coordinator first, or correct the address"
    );
    Err(refuse(Reason::InvalidArgument, text))
}

/// `0.0.0.0` and the like: good for listening, not for calling.
fn is_everywhere(addr: &str) -> bool {
    addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified())
}

/// How far a node's log is known to be the leader's.
fn matched(metrics: &Metrics, id: NodeId) -> Option<u64> {
    Some(metrics.replication.as_ref()?.get(&id)?.as_ref()?.index)
}

fn is_close(metrics: &Metrics, matched: u64) -> bool {
    matched + CLOSE >= metrics.last_log_index.unwrap_or_default()
}

fn refused(error: RaftError<Types, ClientWriteError<Types>>) -> Status {
    match error {
        RaftError::APIError(
            ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to),
        ) => {
            let leader = to.leader_node.map(|node| node.addr);
            rackferry_proto::refuse_not_leader(leader.as_deref())
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_) => {
                refuse(Reason::MembershipBusy, "another change of the cluster's members is running")
            }
            ChangeMembershipError::EmptyMembership(_) => {
                refuse(Reason::InvalidArgument, "the last coordinator cannot be removed")
            }
            ChangeMembershipError::LearnerNotFound(error) => {
                refuse(Reason::UnknownNode, error.to_string())
            }
            other => refuse(Reason::InvalidArgument, other.to_string()),
        },
        RaftError::APIError(ClientWriteError::PreconditionFailed(error)) => {
            Status::internal(error.to_string())
        }
        RaftError::Fatal(fatal) => Status::internal(fatal.to_string()),
    }
}

fn late(_: tokio::time::error::Elapsed) -> Status {
    refuse(
        Reason::MembershipBusy,
        "it takes long and continues: see rackferry cluster status, or repeat the command",
    )
}

fn view(metrics: &Metrics, network: &Network) -> Cluster {
    let members = metrics.membership_config.membership();
    let voters: BTreeSet<NodeId> = members.voter_ids().collect();
    let leader = leader(metrics);
    let nodes = members.nodes().map(|(&id, node)| {
        let role = match voters.contains(&id) {
            _ if leader == Some(id) => NodeRole::Leader,
            true => NodeRole::Follower,
            false => NodeRole::Learner,
        };
        let matched_index = matched(metrics, id);
        // Only the leader calls the others.
        let silent = leader == Some(metrics.id) && id != metrics.id && !network.answers(&node.addr);
        ClusterNode { id, addr: node.addr.clone(), role: role.into(), matched_index, silent }
    });
    let itself = leader.filter(|&id| id == metrics.id).and_then(|id| members.get_node(&id));
    Cluster {
        node_id: metrics.id,
        leader_id: leader.unwrap_or_default(),
        leader_addr: itself
            .map(|node| node.addr.clone())
            .or_else(|| leader_elsewhere(metrics))
            .unwrap_or_default(),
        term: metrics.current_term,
        last_log_index: metrics.last_log_index.unwrap_or_default(),
        applied_index: metrics.last_applied.map_or(0, |id| id.index),
        snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
        purged_index: metrics.purged.map_or(0, |id| id.index),
        nodes: nodes.collect(),
    }
}

#[tonic::async_trait]
impl ClusterService for Services {
    type BackupClusterStream = Parts;

    async fn backup_cluster(&self, request: Request<BackupClusterRequest>) -> Reply<Parts> {
        self.handle.admit().await?;
        recorded(&self.handle, request, |_, act| async move {
            // Who took the key of the domain is written down. Whatever was answered before is in
            // the backup.
            self.record(&act, "").await?;
            self.make_backup().await
        })
        .await
    }

    async fn get_cluster(&self, _: Request<GetClusterRequest>) -> Reply<GetClusterResponse> {
        let clock_unix_ms = clock::unix_ms();
        Ok(Response::new(GetClusterResponse {
            cluster: Some(self.cluster()),
            clock_unix_ms,
            api_level: rackferry_proto::API_LEVEL,
        }))
    }

    async fn add_node(&self, request: Request<AddNodeRequest>) -> Reply<AddNodeResponse> {
        self.handle.admit().await?;
        recorded(&self.handle, request, |message, act| async move {
            let AddNodeRequest { id, addr } = message;
            let addr = authority_of(&addr);
            let host_and_port = addr.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok()
            });
            if id == 0 || addr.len() > ADDR_LIMIT || !host_and_port {
                let text = "a coordinator needs a number above 0 and an address HOST or HOST:PORT";
                return Err(refuse(Reason::InvalidArgument, text));
            }
            timeout(CHANGE_WITHIN, self.add_member(id, addr, &act)).await.map_err(late)??;
            self.record(&act, DONE).await?;
            Ok(AddNodeResponse { cluster: Some(self.cluster()) })
        })
        .await
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Reply<RemoveNodeResponse> {
        self.handle.admit().await?;
        recorded(&self.handle, request, |message, act| async move {
            timeout(CHANGE_WITHIN, self.remove_member(message.id, &act)).await.map_err(late)??;
            // The leader may have removed itself.
            if let Err(error) = self.record(&act, DONE).await {
                tracing::warn!(%error, "a coordinator is removed, but the events do not show that");
            }
            Ok(RemoveNodeResponse { cluster: Some(self.cluster()) })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_to_listen_on_is_none_to_call() {
        assert!(is_everywhere("0.0.0.0:7400") && is_everywhere("[::]:7400"));
        assert!(!is_everywhere("10.0.0.1:7400") && !is_everywhere("c1.example:7400"));
    }
}
