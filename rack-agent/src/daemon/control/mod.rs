//! The stream to the leading coordinator: reconnects forever; receives orders, sends messages.

pub(crate) mod cluster;
pub(crate) mod coordinators;
pub(crate) mod departure;
pub mod enrol;
pub(crate) mod lists;
pub(crate) mod owner;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use rackferry_proto::v1::agent_service_client::AgentServiceClient;
use rackferry_proto::v1::connect_response::Message as Down;
use rackferry_proto::{Reason, leader_of, reason_of, v1};
use rackferry_text::causes;
use rackferry_tls::grpc;
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tracing::{info, warn};

use super::Agent;
use coordinators::Coordinators;
use lists::Lists;

/// Messages handed to gRPC and not yet sent.
const STREAM: usize = 64;

/// Connecting takes no longer on a healthy network.
const DIAL_LIMIT: Duration = Duration::from_secs(2);

/// Where messages to the coordinator are put.
pub type Sender = mpsc::Sender<v1::ConnectRequest>;

/// A stream that a coordinator has taken.
#[derive(Debug)]
pub struct Taken {
    /// Where its messages are put.
    pub up: Sender,
    /// What it has sent of VMs.
    pub lists: Lists,
    /// The coordinator's first message, the welcome.
    pub first: Down,
}

/// What happened to the stream.
#[derive(Debug)]
pub enum Happened {
    /// A coordinator is dialled; what is told from now on is not in the first message.
    Dialling,
    /// The coordinator takes the stream.
    Connected(Box<Taken>),
    /// The coordinator gives an order.
    Ordered(Box<Down>),
    /// The stream is gone.
    Ended,
}

type Dial = Pin<Box<dyn Future<Output = Result<Connection, Status>> + Send>>;
type Connection = (Taken, Streaming<v1::ConnectResponse>);

enum State {
    Resting(Pin<Box<Sleep>>),
    Dialling(Dial),
    Up(Box<Streaming<v1::ConnectResponse>>),
}

/// The stream to the coordinator that leads.
pub struct Control {
    agent: Arc<Agent>,
    coordinators: Coordinators,
    state: State,
    /// Whether the log says already that no coordinator can be reached.
    reported: bool,
}

impl Control {
    /// Makes a stream that will be dialled at once.
    pub fn new(agent: Arc<Agent>) -> Self {
        let coordinators = Coordinators::new(agent.coordinators());
        let state = State::Resting(Box::pin(sleep(Duration::ZERO)));
        Self { agent, coordinators, state, reported: false }
    }

    /// Waits for what happens next to the stream. Cancel safe.
    pub async fn next(&mut self) -> Happened {
        loop {
            match &mut self.state {
                State::Resting(pause) => {
                    pause.as_mut().await;
                    let coordinator = self.coordinators.current().to_owned();
                    self.state = State::Dialling(Box::pin(dial(self.agent.clone(), coordinator)));
                    return Happened::Dialling;
                }
                State::Dialling(dial) => match dial.await {
                    Ok((taken, orders)) => {
                        info!(coordinator = self.coordinators.current(), "connected");
                        self.agent.set_connected(true);
                        self.state = State::Up(Box::new(orders));
                        return Happened::Connected(Box::new(taken));
                    }
                    Err(error) => return self.ended(Some(&error)),
                },
                State::Up(orders) => match orders.message().await {
                    Ok(Some(v1::ConnectResponse { message: Some(order) })) => {
                        return Happened::Ordered(Box::new(order));
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => return self.ended(None),
                    Err(error) => return self.ended(Some(&error)),
                },
            }
        }
    }

    /// The leader has named the coordinators.
    pub fn learn(&mut self) {
        self.coordinators.replace(&self.agent.coordinators());
    }

    /// Ends the stream; another one follows.
    pub fn restart(&mut self, why: &str) {
        warn!(why, "the stream starts anew");
        self.ended(Some(&closed()));
    }

    fn ended(&mut self, error: Option<&Status>) -> Happened {
        let coordinator = self.coordinators.current();
        let leader = error.and_then(leader_of);
        match error {
            None => info!(coordinator, "the coordinator closed the stream"),
            Some(_) if leader.is_some() => info!(coordinator, leader, "another coordinator leads"),
            Some(error) if !self.reported => {
                warn!(coordinator, %error, "the coordinator cannot be reached");
            }
            Some(_) => {}
        }
        self.reported = !self.agent.is_connected();
        if self.agent.is_connected() {
            self.coordinators.connected();
        }
        self.agent.set_connected(false);
        let pause = self.coordinators.next(leader);
        self.state = State::Resting(Box::pin(sleep(pause)));
        Happened::Ended
    }
}

/// Connects to a coordinator.
pub async fn channel(agent: &Agent, coordinator: &str) -> Result<Channel, Status> {
    let endpoint = grpc::endpoint(coordinator)
        .map_err(|e| Status::invalid_argument(e.to_string()))?
        .connect_timeout(DIAL_LIMIT)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .keep_alive_while_idle(true)
        .tcp_nodelay(true);
    grpc::connect(&endpoint, agent.peers().tls())
        .await
        .map_err(|error| Status::unavailable(causes(&error)))
}

async fn dial(agent: Arc<Agent>, coordinator: String) -> Result<Connection, Status> {
    let connection = greet(&agent, &coordinator).await;
    let is_refused =
        connection.as_ref().err().and_then(reason_of) == Some(Reason::InstallationRefused);
    if is_refused || connection.is_ok() {
        agent.vms().note_refused(is_refused).await;
    }
    connection
}

async fn greet(agent: &Agent, coordinator: &str) -> Result<Connection, Status> {
    let channel = channel(agent, coordinator).await?;
    let (up, stream) = mpsc::channel(STREAM);
    let (mut lists, begin) = Lists::begin(agent.hello().await);
    let begin = begin.into_iter().map(|message| v1::ConnectRequest { message: Some(message) });
    let says = tokio_stream::iter(begin).chain(ReceiverStream::new(stream));
    let mut orders = AgentServiceClient::new(channel).connect(says).await?.into_inner();
    // Reports begin once it is known what the coordinator understands.
    let first = orders.message().await?.and_then(|first| first.message).ok_or_else(closed)?;
    lists.welcomed(matches!(&first, Down::Welcome(welcome) if welcome.details_apart));
    Ok((Taken { up, lists, first }, orders))
}

fn closed() -> Status {
    Status::unavailable("the stream was closed")
}

/// The name of a coordinator's order, for logs.
pub fn name_of(order: &Down) -> &'static str {
    match order {
        Down::Welcome(_) => "welcome",
        Down::RackView(_) => "rack view",
        Down::PrepareTarget(_) => "prepare target",
        Down::StartSource(_) => "start source",
        Down::CommitDecision(_) => "commit decision",
        Down::Cancel(_) => "cancel",
        Down::ResumeTarget(_) => "resume target",
        Down::DiscardTarget(_) => "discard target",
        Down::SwitchoverGrant(_) => "switchover grant",
        Down::ReleaseSource(_) => "release source",
        Down::SetRate(_) => "set rate",
        Down::ForceSwitchover(_) => "force switchover",
        Down::ForgetVm(_) => "forget VM",
        Down::KeepDead(_) => "keep dead VM",
        Down::EndLoan(_) => "end loan",
        Down::AbandonTarget(_) => "abandon target",
        Down::Expelled(_) => "expelled certificates",
        Down::Coordinators(_) => "coordinators",
        Down::CheckSource(_) => "check source",
        Down::CheckTarget(_) => "check target",
        Down::DefinitionOrder(_) => "order for a definition",
        Down::RecoveryOrder(_) => "order for a recovery",
        Down::GuestOrder(_) => "order for a guest",
        Down::Preparations(_) => "preparations",
        Down::Duties(_) => "duties",
        Down::Carriers(_) => "carriers",
        Down::Carry(_) => "carry",
        Down::GroupSuspended(_) => "group suspended",
        Down::DedupDomains(_) => "dedup domains",
    }
}
