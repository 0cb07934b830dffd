//! The connection to the coordinator that leads.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rackferry_proto::reason_of;
use rackferry_proto::v1::{
    self, GetClusterRequest, balance_service_client::BalanceServiceClient,
    check_service_client::CheckServiceClient, cluster_service_client::ClusterServiceClient,
    enrolment_service_client::EnrolmentServiceClient,
    evacuation_service_client::EvacuationServiceClient, event_service_client::EventServiceClient,
    inventory_service_client::InventoryServiceClient,
    migration_service_client::MigrationServiceClient,
    preparation_service_client::PreparationServiceClient,
    protection_service_client::ProtectionServiceClient, site_service_client::SiteServiceClient,
    trace_service_client::TraceServiceClient,
};
use rackferry_tls::{Tls, grpc};
use tonic::{Code, transport::Channel};

use crate::Error;

/// How long connecting may take.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// How long a coordinator may take to name the leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How often a silent coordinator is asked whether it is there.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How long a leader is looked for, if there are coordinators at all: longer than an election
/// takes.
const FIND_WITHIN: Duration = Duration::from_secs(10);
/// The pause between two rounds.
const RETRY: Duration = Duration::from_millis(300);

/// Addresses of coordinators, and the caller's certificate.
pub struct Coordinators {
    /// At least one.
    pub addresses: Vec<String>,
    /// The own certificate, unless TLS is off.
    pub tls: Option<Tls>,
}

/// A connected coordinator.
#[derive(Clone)]
pub struct Connection {
    channel: Channel,
    /// By how much its clock is ahead of this machine's.
    ahead_ms: i64,
    pub(crate) api_level: u32,
}

/// What is found at an address.
enum Found {
    /// The leader, or a coordinator that knows of no others.
    Leader(Connection),
    /// A coordinator that names the leader; empty if it knows none.
    Follower(Connection, String),
}

impl Connection {
    /// Connects to the coordinator that leads, whichever of the addresses answers. Cancel safe.
    ///
    /// # Errors
    /// If an address is none, no coordinator answers, or none leads for too long.
    pub(crate) async fn connect(known: &Coordinators) -> Result<Self, Error> {
        let begin = Instant::now();
        loop {
            if let (Some(leader), _) = Self::look(known).await? {
                return Ok(leader);
            }
            if begin.elapsed() > FIND_WITHIN {
                return Err(Error::NoLeader(known.addresses.join(", ")));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Connects to the leader, or to another coordinator that answers. Cancel safe.
    pub(crate) async fn connect_any(known: &Coordinators) -> Result<Self, Error> {
        let (leader, other) = Self::look(known).await?;
        leader.or(other).ok_or_else(|| Error::NoLeader(known.addresses.join(", ")))
    }

    /// One round of the addresses: the leader, and another coordinator.
    async fn look(known: &Coordinators) -> Result<(Option<Self>, Option<Self>), Error> {
        let mut other = None;
        let mut failure = None;
        for address in &known.addresses {
            match Self::ask(address, known).await {
                Ok(Found::Leader(leader)) => return Ok((Some(leader), other)),
                Ok(Found::Follower(follower, leader)) => {
                    other = Some(follower);
                    if !leader.is_empty()
                        && let Ok(Found::Leader(leader)) = Self::ask(&leader, known).await
                    {
                        return Ok((Some(leader), other));
                    }
                }
                Err(error @ Error::Address(_)) => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        match (other, failure) {
            (None, Some(failure)) => Err(failure),
            (other, _) => Ok((None, other)),
        }
    }

    async fn ask(address: &str, known: &Coordinators) -> Result<Found, Error> {
        let mut client = Self::dial(address, known.tls.as_ref()).await?;
        let mut cluster = client.cluster();
        let asked = cluster.get_cluster(GetClusterRequest {});
        let answer = match tokio::time::timeout(ANSWER_WITHIN, asked).await {
            Ok(Ok(answer)) => answer.into_inner(),
            // An older one, from before there were others.
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                return Ok(Found::Leader(client));
            }
            // The coordinator hung up at the first words.
            Ok(Err(status)) if known.tls.is_none() && reason_of(&status).is_none() => {
                return Err(Error::NoTls(address.to_owned()));
            }
            Ok(Err(status)) => return Err(status.into()),
            Err(_) => return Err(tonic::Status::unavailable(format!("{address} is silent")).into()),
        };
        let cluster = answer.cluster.ok_or(Error::Answer("cluster"))?;
        let v1::Cluster { node_id, leader_id, leader_addr, .. } = cluster;
        if node_id == leader_id {
            client.api_level = answer.api_level;
            if answer.clock_unix_ms > 0 {
                client.ahead_ms =
                    answer.clock_unix_ms.wrapping_sub(client.now_unix_ms()).cast_signed();
            }
            return Ok(Found::Leader(client));
        }
        Ok(Found::Follower(client, leader_addr))
    }

    async fn dial(address: &str, tls: Option<&Tls>) -> Result<Self, Error> {
        let endpoint = grpc::endpoint(address)
            .map_err(|_| Error::Address(address.to_owned()))?
            .connect_timeout(CONNECT_WITHIN)
            .http2_keep_alive_interval(KEEPALIVE);
        let channel = grpc::connect(&endpoint, tls)
            .await
            .map_err(|source| Error::Unreachable { address: address.to_owned(), source })?;
        Ok(Self { channel, ahead_ms: 0, api_level: 0 })
    }

    pub(crate) fn now_unix_ms(&self) -> u64 {
        let own = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        (own as u64).saturating_add_signed(self.ahead_ms)
    }

    pub fn site(&self) -> SiteServiceClient<Channel> {
        SiteServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn evacuations(&self) -> EvacuationServiceClient<Channel> {
        EvacuationServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn migrations(&self) -> MigrationServiceClient<Channel> {
        MigrationServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn balance(&self) -> BalanceServiceClient<Channel> {
        BalanceServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn inventory(&self) -> InventoryServiceClient<Channel> {
        InventoryServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn checks(&self) -> CheckServiceClient<Channel> {
        CheckServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn events(&self) -> EventServiceClient<Channel> {
        EventServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn traces(&self) -> TraceServiceClient<Channel> {
        TraceServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn preparations(&self) -> PreparationServiceClient<Channel> {
        PreparationServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn protections(&self) -> ProtectionServiceClient<Channel> {
        ProtectionServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_LIMIT)
    }

    pub fn enrolment(&self) -> EnrolmentServiceClient<Channel> {
        EnrolmentServiceClient::new(self.channel.clone())
    }

    pub fn cluster(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel.clone())
    }
}

/// The largest answer: half a KiB for each of 100,000 VMs.
const ANSWER_LIMIT: usize = 64 << 20;
