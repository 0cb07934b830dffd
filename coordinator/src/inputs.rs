//! Inputs of the driver, which the leadership takes.

use rackferry_fleet::{Connection, Effect, Fleet, Hello, Moment, Said};
use rackferry_proto::v1::{CheckReport, ConnectResponse};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::questions::Question;

/// What a client's request does with the fleet.
pub type Turn = Box<dyn FnOnce(&mut Fleet, Moment, &mut Vec<Effect>) -> Answer + Send>;
/// Sends what a client asked for, once the effects are out.
pub type Answer = Box<dyn FnOnce() + Send>;
/// The channel of an agent's orders.
pub type Orders = mpsc::Sender<Result<ConnectResponse, Status>>;

/// What the driver takes in turn.
pub enum Input {
    /// An agent introduced itself.
    Connected(Box<Hello>, Orders, oneshot::Sender<Link>),
    /// An agent's stream is gone.
    Disconnected(Connection),
    /// An agent said something.
    Said(Connection, Box<Said>),
    /// A client's request asks an agent something.
    Question(Connection, Box<Question>, oneshot::Sender<CheckReport>),
    /// An agent answers a question.
    Answer(Connection, Box<CheckReport>),
    /// A client's request needs a turn of the fleet.
    Ask(Turn),
    /// Time has passed.
    Tick,
}

/// An agent's connection, from the reader's side.
pub struct Link {
    /// The connection's number.
    pub connection: Connection,
    /// Cancelled when the driver has closed it.
    pub closed: CancellationToken,
}
