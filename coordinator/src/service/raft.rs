//! The gRPC service that other coordinators call.

use openraft::raft::SnapshotResponse;
use rackferry_fleet::log_version::LATEST;
use rackferry_proto::{
    Reason, refuse,
    v1::{self, raft_service_server::RaftService},
};
use serde::{Serialize, de::DeserializeOwned};
use tonic::{Request, Response, Status};

use super::{Reply, Services};
use crate::raft::{
    MESSAGE_VERSION, NodeId, PRE_VOTE, UNKNOWN_VERSION, Watcher,
    wire::{Answer, Appended, Part},
};

impl Services {
    async fn decode<T: DeserializeOwned>(
        &self,
        version: u32,
        to: NodeId,
        cluster: &str,
        message: &[u8],
    ) -> Result<T, Status> {
        if version != MESSAGE_VERSION {
            let text = format!("{UNKNOWN_VERSION} {version}, this is version {MESSAGE_VERSION}");
            return Err(refuse(Reason::InvalidArgument, text));
        }
        if to != self.id {
            let text = format!("this is coordinator {}, not {to}", self.id);
            return Err(refuse(Reason::UnknownNode, text));
        }
        if let Err(foreign) = self.identity.check(cluster).await {
            tracing::warn!(%foreign, "a message of the log is refused");
            return Err(refuse(Reason::InvalidArgument, foreign.to_string()));
        }
        serde_json::from_slice(message)
            .map_err(|error| refuse(Reason::InvalidArgument, error.to_string()))
    }
}

fn encode<T: Serialize>(answer: Result<T, impl std::error::Error>) -> Result<Vec<u8>, Status> {
    let answer = answer.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
    serde_json::to_vec(&Answer::Ok(answer)).map_err(|error| Status::internal(error.to_string()))
}

#[tonic::async_trait]
impl RaftService for Services {
    async fn append_entries(
        &self,
        request: Request<v1::AppendEntriesRequest>,
    ) -> Reply<v1::AppendEntriesResponse> {
        let v1::AppendEntriesRequest { version, to, cluster, message } = request.into_inner();
        let message = self.decode(version, to, &cluster, &message).await?;
        let answer = self.raft.append_entries(message).await.map(|it| Appended::of(&it));
        Ok(Response::new(v1::AppendEntriesResponse { message: encode(answer)?, reads: LATEST }))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Reply<v1::VoteResponse> {
        let v1::VoteRequest { version, to, cluster, message } = request.into_inner();
        let answer = if version == PRE_VOTE {
            self.raft.pre_vote(self.decode(MESSAGE_VERSION, to, &cluster, &message).await?).await
        } else {
            self.raft.vote(self.decode(version, to, &cluster, &message).await?).await
        };
        Ok(Response::new(v1::VoteResponse { message: encode(answer)? }))
    }

    async fn install_snapshot(
        &self,
        request: Request<v1::InstallSnapshotRequest>,
    ) -> Reply<v1::InstallSnapshotResponse> {
        let v1::InstallSnapshotRequest { version, to, cluster, message, data } =
            request.into_inner();
        let part: Part = self.decode(version, to, &cluster, &message).await?;
        let (theirs, ours) = (part.vote, Watcher::of(&self.raft).borrow().vote);
        // A deposed leader's parts must not displace those of its successor.
        let taken = if theirs < ours { Ok(None) } else { self.arriving.lock().take(part, &data) };
        let answer = match taken.map_err(|bad| refuse(Reason::InvalidArgument, bad.to_string()))? {
            Some(snapshot) => self.raft.install_full_snapshot(theirs, snapshot).await,
            None => Ok(SnapshotResponse::new(ours)),
        };
        Ok(Response::new(v1::InstallSnapshotResponse { message: encode(answer)? }))
    }
}
