//! The gRPC services of a coordinator.

mod access;
mod agent;
mod audit;
mod backups;
mod balance;
mod check;
mod cluster;
mod enrolment;
mod evacuation;
mod event;
mod expulsion;
mod health;
mod inventory;
mod majority;
mod migration;
mod outlived;
mod page;
mod protection;
mod raft;
mod site;
mod trace;
mod watch;

use std::time::Duration;

use rackferry_fleet::{Fleet, Refusal, VmName};
use rackferry_proto::{
    FILE_DESCRIPTOR_SET, Reason, reason_of, refuse, refuse_not_leader,
    v1::{
        agent_service_server::AgentServiceServer, balance_service_server::BalanceServiceServer,
        check_service_server::CheckServiceServer, cluster_service_server::ClusterServiceServer,
        enrolment_service_server::EnrolmentServiceServer,
        evacuation_service_server::EvacuationServiceServer,
        event_service_server::EventServiceServer, inventory_service_server::InventoryServiceServer,
        join_service_server::JoinServiceServer, migration_service_server::MigrationServiceServer,
        preparation_service_server::PreparationServiceServer,
        protection_service_server::ProtectionServiceServer, raft_service_server::RaftServiceServer,
        site_service_server::SiteServiceServer, trace_service_server::TraceServiceServer,
    },
};
use rackferry_tls::{Admission, Tls, grpc};
use tokio::net::TcpListener;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, service::Routes, transport::Server};
use tower::layer::layer_fn;

use crate::{
    convert,
    driver::Handle,
    forecaster::Forecaster,
    gate::Away,
    jobs::Jobs,
    raft::{Applied, Identity, MESSAGE_LIMIT, Network, NodeId, Raft, Watcher, wire::Arriving},
};

/// How often a silent peer is asked whether it is there, and how long it may take to answer. A peer
/// that does not is disconnected; ownership does not depend on it.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// What goes with an inventory file in its message.
const ROOM: usize = 4096;
/// See [`KEEPALIVE`].
const KEEPALIVE_ANSWER: Duration = Duration::from_secs(10);

/// How long answers may take after the shutdown.
const GRACE: Duration = Duration::from_secs(2);

type Reply<T> = Result<Response<T>, Status>;

/// What the services share. Each module implements one service for it; those that plan have
/// structs of their own.
#[derive(Clone)]
pub struct Services {
    /// Access to the fleet.
    pub handle: Handle,
    /// Which coordinator this is.
    pub id: NodeId,
    /// The cluster that the coordinator is in.
    pub identity: Identity,
    /// The replicated log.
    pub raft: Raft,
    /// The snapshot that the leader is sending.
    pub arriving: std::sync::Arc<parking_lot::Mutex<Arriving>>,
    /// The way to the other coordinators.
    pub network: Network,
    /// State after the last applied entry.
    pub applied: Applied,
    /// Plans and forecasts.
    pub forecaster: Forecaster,
    /// The site's program for jobs.
    pub jobs: Jobs,
    /// The settings, of which `doctor` reports those without effect.
    pub config: std::sync::Arc<crate::config::Config>,
    /// The warnings of the last import of an inventory that this coordinator has taken.
    pub import_warnings: std::sync::Arc<parking_lot::Mutex<Vec<String>>>,
    /// The certificates, unless TLS is off.
    pub tls: Option<Tls>,
    /// How many callers are taken.
    pub admission: Admission,
    /// Cancelled when the services close.
    pub shutdown: CancellationToken,
}

impl Services {
    fn voters(&self) -> majority::Voters {
        majority::Voters::of(&Watcher::of(&self.raft).borrow(), &self.network)
    }
}

/// Serves every service until the shutdown. Not cancel safe.
pub async fn serve(services: Services, listener: TcpListener) -> anyhow::Result<()> {
    let Services { handle, raft, tls, admission, shutdown, .. } = services.clone();
    let (reporter, health_service) = tonic_health::server::health_reporter();
    let health = health::Health::of(&raft, reporter).await;
    tokio::spawn(health.keep(shutdown.clone()));
    let refusals = handle.refusals().clone();
    let (members, newcomers) = grpc::incoming(listener, tls, admission);
    // A caller without a certificate finds this one service, on a server of its own.
    let joining = Server::builder()
        .concurrency_limit_per_connection(1)
        .add_service(JoinServiceServer::new(services.clone()))
        .serve_with_incoming_shutdown(
            ReceiverStream::new(newcomers),
            shutdown.clone().cancelled_owned(),
        );
    let serving = Server::builder()
        .layer(layer_fn(move |inner| access::Guard { inner, refusals: refusals.clone() }))
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE_ANSWER))
        .add_routes(routes(&services))
        .add_service(health_service)
        .add_service(reflection().build_v1()?)
        // Python's client knows only this version.
        .add_service(reflection().build_v1alpha()?)
        .serve_with_incoming_shutdown(
            ReceiverStream::new(members),
            shutdown.clone().cancelled_owned(),
        );
    let served = async { tokio::try_join!(serving, joining) };
    tokio::select! {
        served = served => drop(served?),
        () = kept_open(shutdown) => tracing::info!("closing what clients keep open"),
    }
    Ok(())
}

/// Returns when answers have had their time after the shutdown. Some streams (`Health/Watch`) end
/// with their client only.
async fn kept_open(shutdown: CancellationToken) {
    shutdown.cancelled().await;
    tokio::time::sleep(GRACE).await;
}

/// Rackferry's own services for callers with a certificate.
fn routes(services: &Services) -> Routes {
    let Services { handle, forecaster, jobs, shutdown, .. } = services.clone();
    let batches = balance::Batches {
        handle: handle.clone(),
        forecaster: forecaster.beside(),
        shutdown: shutdown.clone(),
    };
    // The plans of preparations do not hold up those of evacuations.
    let preparations = evacuation::Evacuations {
        handle: handle.clone(),
        forecaster: forecaster.beside(),
        jobs: jobs.clone(),
        shutdown: shutdown.clone(),
    };
    let evacuations = evacuation::Evacuations { handle, forecaster, jobs, shutdown };
    let inventory = InventoryServiceServer::new(services.clone())
        .max_decoding_message_size(rackferry_inventory::SIZE_LIMIT + ROOM);
    let log = RaftServiceServer::new(services.clone()).max_decoding_message_size(MESSAGE_LIMIT);
    Routes::new(log)
        .add_service(inventory)
        .add_service(EvacuationServiceServer::new(evacuations))
        .add_service(PreparationServiceServer::new(preparations))
        .add_service(BalanceServiceServer::new(batches))
        .add_service(AgentServiceServer::new(services.clone()))
        .add_service(CheckServiceServer::new(services.clone()))
        .add_service(ClusterServiceServer::new(services.clone()))
        .add_service(EnrolmentServiceServer::new(services.clone()))
        .add_service(EventServiceServer::new(services.clone()))
        .add_service(MigrationServiceServer::new(services.clone()))
        .add_service(ProtectionServiceServer::new(services.clone()))
        .add_service(SiteServiceServer::new(services.clone()))
        .add_service(TraceServiceServer::new(services.clone()))
}

/// What the services are like, for clients that ask at run time.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

impl From<Away> for Status {
    fn from(away: Away) -> Self {
        match &away {
            Away::ShuttingDown => refuse(Reason::ShuttingDown, away.to_string()),
            Away::NotLeader { leader } => refuse_not_leader(leader.as_deref()),
        }
    }
}

/// What a turn gives: refused by the fleet, or a value.
fn answer<T>(answer: Result<T, Refusal>) -> Result<T, Status> {
    answer.map_err(|refusal| convert::refusal(&refusal))
}

/// How long after it has begun to lead a coordinator waits for agents before it plans: all of them
/// dial again.
const AGENTS_RETURN: Duration = Duration::from_secs(5);
/// How often the coordinator looks whether the agents are back.
const RETURN_LOOK: Duration = Duration::from_millis(100);
/// A plan waits so long for the placement rules of the manager.
const RULES_WITHIN: Duration = Duration::from_secs(20);
/// A plan waits so long for a new list of the manager.
const LISTED_WITHIN: Duration = Duration::from_secs(8);

/// Returns once no agent is expected back, or the wait is over: what is planned before would leave
/// hosts out.
async fn agents_back(handle: &Handle) -> Result<(), Away> {
    let within = AGENTS_RETURN.as_nanos() as u64;
    while handle.ask(move |fleet, now| fleet.awaits_agents(now, within)).await? {
        tokio::time::sleep(RETURN_LOOK).await;
    }
    Ok(())
}

/// Waits for a new list of the manager's VMs, so that a plan has those that were just created.
async fn listed_anew(handle: &Handle) -> Result<(), Away> {
    let deadline = tokio::time::Instant::now() + LISTED_WITHIN;
    handle.want_listing().await?;
    while handle.ask(|fleet, _| fleet.awaits_listing()).await? {
        if tokio::time::Instant::now() > deadline {
            tracing::warn!(
                "the manager has not listed its VMs in time; the plan uses its last list"
            );
            break;
        }
        tokio::time::sleep(RETURN_LOOK).await;
    }
    Ok(())
}

/// Waits until the manager's placement rules for some VMs are read. If they come too late, the
/// preflight check warns, and each migration still waits for them. Cancel safe.
async fn rules_read(
    handle: &Handle,
    vms: impl FnOnce(&Fleet) -> Option<Vec<VmName>> + Send + 'static,
) -> Result<(), Away> {
    let vms = handle.ask(|fleet, _| fleet.manager_has_rules().then(|| vms(fleet))?).await?;
    let Some(vms) = vms else { return Ok(()) };
    let deadline = tokio::time::Instant::now() + RULES_WITHIN;
    handle.want_rules(vms).await?;
    while handle.ask(|fleet, _| fleet.awaits_rules()).await? {
        if tokio::time::Instant::now() > deadline {
            crate::manager::rules_unread("they were not read in time");
            break;
        }
        tokio::time::sleep(RETURN_LOOK).await;
    }
    Ok(())
}

/// The hosts of these places that take VMs again once they are named as targets.
async fn reopened_as(handle: &Handle, targets: Vec<String>) -> Result<Vec<String>, Away> {
    let hosts = handle.ask(move |fleet, _| fleet.reopened_as(&targets)).await?;
    Ok(hosts.iter().map(ToString::to_string).collect())
}

/// Starts something with these targets; names those that take VMs again since.
async fn reopening<T>(
    handle: &Handle,
    targets: Vec<String>,
    start: impl Future<Output = Result<T, Status>>,
) -> Result<(T, Vec<String>), Status> {
    let mut hosts = reopened_as(handle, targets.clone()).await?;
    let started = start.await?;
    if !hosts.is_empty() {
        let closed = reopened_as(handle, targets).await?;
        hosts.retain(|host| !closed.contains(host));
    }
    Ok((started, hosts))
}

/// How often moves are planned for one request, if what they were planned by changes before they
/// start.
const PLANS: usize = 3;

/// Plans, checks and starts: the moves that were checked are those that start. If the site has
/// changed in between, all of it is done again.
async fn planned_anew<T, F: Future<Output = Result<T, Status>>>(
    begin: impl Fn() -> F,
) -> Result<T, Status> {
    for _ in 1..PLANS {
        match begin().await {
            Err(status) if reason_of(&status) == Some(Reason::PlanChanged) => {}
            ended => return ended,
        }
    }
    begin().await
}
