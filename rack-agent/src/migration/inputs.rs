//! The way to the task that keeps the agent's rules.

use ::rackferry_agent_core as core;
use rackferry_migrator::conn::Framed;
use rackferry_model::control::Said;
use tokio::sync::{mpsc, oneshot};

/// Inputs that wait for the agent's task: it never waits itself, so there are never more than a
/// handful.
const INPUTS: usize = 256;

/// Commands and notices of one session that wait; there are never more than a handful.
pub const SESSION_QUEUE: usize = 32;

/// What wakes the agent's task.
#[derive(Debug)]
pub enum Input {
    /// An event for the agent's rules.
    Event(core::Event),
    /// A report that the rules do not know. It is dropped if the stream has no room: it will be
    /// repeated.
    Say(Said),
    /// A report is wanted. The sender is dropped when one has been sent, or if there is no stream.
    Report(oneshot::Sender<()>),
    /// The definitions of these VMs may have changed. It is dropped if the stream has no room: the
    /// coordinator also asks by itself.
    Redefined(Vec<String>),
    /// The agent is about to end. It is dropped if the stream has no room.
    Farewell { host_shuts_down: bool },
    /// The source of a session calls.
    Called {
        migration: core::MigrationId,
        /// The generation the target will own with.
        generation: u64,
        /// The host in the source's certificate; none without TLS.
        caller: Option<core::HostName>,
        /// The connection that the source has made.
        framed: Box<Framed>,
    },
}

/// The sending end of the task's queue.
#[derive(Clone, Debug)]
pub struct Inputs(mpsc::Sender<Input>);

impl Inputs {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Input>) {
        let (sender, queue) = mpsc::channel(INPUTS);
        (Self(sender), queue)
    }

    /// Wakes the agent's task.
    pub async fn send(&self, input: Input) {
        // The receiver ends with the agent only.
        let _ = self.0.send(input).await;
    }

    /// Tells the agent's task what happened.
    pub async fn happened(&self, event: core::Event) {
        self.send(Input::Event(event)).await;
    }

    /// See [`Input::Say`].
    pub async fn say(&self, said: Said) {
        self.send(Input::Say(said)).await;
    }

    /// Waits until a connected coordinator has been sent a report of the host as it is now. Cancel
    /// safe.
    pub(crate) async fn reported(&self) {
        let (sent, is_sent) = oneshot::channel();
        self.send(Input::Report(sent)).await;
        let _ = is_sent.await;
    }
}
