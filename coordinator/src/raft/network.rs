//! Calls to other coordinators.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{
    BasicNode, OptionalSend,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
};
use parking_lot::Mutex;
use rackferry_fleet::log_version::LATEST;
use rackferry_proto::v1::{self, raft_service_client::RaftServiceClient};
use rackferry_tls::{Tls, grpc};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tonic::{Status, transport::Channel};

use super::{
    Identity, MESSAGE_LIMIT, MESSAGE_VERSION, NodeId, PRE_VOTE, Snapshot, Types, UNKNOWN_VERSION,
    Vote,
    wire::{Answer, Appended, Part},
};

/// Connecting takes no longer on a healthy network.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// How often a silent peer is asked whether it is there.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// How long a silent peer may take to answer.
const KEEPALIVE_ANSWER: Duration = Duration::from_secs(2);
/// How often a peer that cannot be reached is tried.
const RETRY: Duration = Duration::from_millis(200);

/// A coordinator that has not answered for so long does not: it is called with every heartbeat.
const ANSWERED_WITHIN: Duration = Duration::from_secs(3);

/// How long a call may take whose connection is alive: enough to write a whole snapshot.
const CALL_WITHIN: Duration = Duration::from_secs(20);
/// Bytes in a part of a snapshot.
const SNAPSHOT_PART: usize = 1 << 20;

/// Whatever went wrong, the call is tried again after a pause.
type Failed = Unreachable<Types>;

/// Connections to the other coordinators; one for each address, dialled when needed.
#[derive(Clone)]
pub struct Network {
    identity: Identity,
    tls: Option<Tls>,
    /// By address. Held for a look only, never over an await.
    known: Arc<Mutex<HashMap<String, Known>>>,
}

struct Known {
    channel: Channel,
    /// The last call came to nothing.
    away: bool,
    /// When it answered last.
    answered: Option<Instant>,
    /// The latest version of an entry that it reads, as it said last; 0 before.
    reads: u32,
}

impl Network {
    pub fn new(identity: Identity, tls: Option<Tls>) -> Self {
        Self { identity, tls, known: Arc::default() }
    }

    fn channel(&self, addr: &str) -> Result<Channel, tonic::transport::Error> {
        let mut all = self.known.lock();
        if let Some(known) = all.get(addr) {
            return Ok(known.channel.clone());
        }
        let endpoint = grpc::endpoint(addr)?
            .connect_timeout(CONNECT_WITHIN)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE_ANSWER)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        let channel = grpc::connect_lazy(&endpoint, self.tls.as_ref());
        all.insert(
            addr.to_owned(),
            Known { channel: channel.clone(), away: false, answered: None, reads: 0 },
        );
        Ok(channel)
    }

    /// The latest version of an entry that every one of these coordinators reads, as far as they
    /// have said.
    pub fn read_by_all<'a>(&self, addrs: impl IntoIterator<Item = &'a str>) -> u32 {
        let all = self.known.lock();
        let reads = |addr: &str| all.get(addr).map_or(0, |known| known.reads);
        addrs.into_iter().map(reads).min().unwrap_or(LATEST)
    }

    /// Whether this coordinator has answered lately.
    pub fn answers(&self, addr: &str) -> bool {
        let all = self.known.lock();
        let answered = all.get(addr).and_then(|known| known.answered);
        answered.is_some_and(|at| at.elapsed() < ANSWERED_WITHIN)
    }

    fn note_version(&self, addr: &str, reads: u32) {
        let mut all = self.known.lock();
        if let Some(known) = all.get_mut(addr) {
            known.reads = reads;
        }
    }

    /// Tells the operator when a coordinator goes or comes, and not with every call.
    fn note(&self, target: NodeId, addr: &str, failed: Option<&Status>) {
        let mut all = self.known.lock();
        let Some(known) = all.get_mut(addr) else { return };
        if failed.is_none() {
            known.answered = Some(Instant::now());
        }
        if std::mem::replace(&mut known.away, failed.is_some()) == failed.is_some() {
            return;
        }
        match failed {
            Some(status) => {
                tracing::warn!(coordinator = target, addr, why = status.message(), "not reached");
            }
            None => tracing::info!(coordinator = target, addr, "reached again"),
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        Peer { target, addr: node.addr.clone(), network: self.clone() }
    }
}

/// The connection to another coordinator.
pub struct Peer {
    target: NodeId,
    addr: String,
    network: Network,
}

impl Peer {
    fn client(&self) -> Result<RaftServiceClient<Channel>, Failed> {
        let channel = self.network.channel(&self.addr).map_err(|error| Failed::new(&error))?;
        Ok(RaftServiceClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT))
    }

    fn cluster(&self) -> String {
        self.network.identity.name().to_owned()
    }

    /// What the peer answers to a call.
    async fn answer<T: DeserializeOwned>(
        &self,
        call: impl Future<Output = Result<Vec<u8>, Status>>,
    ) -> Result<T, Failed> {
        let late = |_| Err(Status::deadline_exceeded("no answer in time"));
        let answer = timeout(CALL_WITHIN, call).await.unwrap_or_else(late);
        self.network.note(self.target, &self.addr, answer.as_ref().err());
        let answer = answer.map_err(|status| Failed::new(&status))?;
        let answer: Answer<T> =
            serde_json::from_slice(&answer).map_err(|error| Failed::new(&error))?;
        answer.map_err(Failed::from_string)
    }

    /// Asks for a vote, or for a pre-vote.
    async fn ask(
        &self,
        version: u32,
        request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, Failed> {
        let granted = message(&Answer::Ok(VoteResponse::<Types>::new(request.vote, None, true)))?;
        let request = v1::VoteRequest {
            version,
            to: self.target,
            cluster: self.cluster(),
            message: message(&request)?,
        };
        let mut client = self.client()?;
        let call = async {
            match client.vote(request).await {
                // An earlier release knows no pre-votes, so the election itself must ask it.
                Err(status)
                    if version == PRE_VOTE && status.message().starts_with(UNKNOWN_VERSION) =>
                {
                    Ok(granted)
                }
                answer => Ok(answer?.into_inner().message),
            }
        };
        self.answer(call).await
    }

    /// Sends part after part, until the last is installed or the peer knows a later leader.
    async fn send(&self, vote: Vote, whole: &Snapshot) -> Result<SnapshotResponse<Types>, Failed> {
        let mut client = self.client()?;
        for (part, data) in Part::all(vote, whole, SNAPSHOT_PART) {
            let request = v1::InstallSnapshotRequest {
                version: MESSAGE_VERSION,
                to: self.target,
                cluster: self.cluster(),
                message: message(&part)?,
                data: data.to_vec(),
            };
            let call = async { Ok(client.install_snapshot(request).await?.into_inner().message) };
            let answer: SnapshotResponse<Types> = self.answer(call).await?;
            if part.done || answer.vote > vote {
                return Ok(answer);
            }
        }
        Err(Failed::from_string("a snapshot without a last part"))
    }
}

fn message(value: &impl Serialize) -> Result<Vec<u8>, Failed> {
    serde_json::to_vec(value).map_err(|error| Failed::new(&error))
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (before, last) = (request.prev_log_id, request.last_log_id());
        let request = v1::AppendEntriesRequest {
            version: MESSAGE_VERSION,
            to: self.target,
            cluster: self.cluster(),
            message: message(&request)?,
        };
        let mut client = self.client()?;
        let call = async {
            let answer = client.append_entries(request).await?.into_inner();
            self.network.note_version(&self.addr, answer.reads);
            Ok(answer.message)
        };
        let result = self.answer::<Appended>(call).await?.result(before, last);
        Ok(result.ok_or_else(|| Failed::from_string("a conflict with the start of the log"))?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            sent = self.send(vote, &snapshot) => Ok(sent?),
            closed = cancel => Err(closed.into()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.ask(MESSAGE_VERSION, request).await?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.ask(PRE_VOTE, request).await?)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY)))
    }
}
