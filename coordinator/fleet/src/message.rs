//! Inputs (events) and outputs (effects) of the fleet.

use rackferry_model::{
    Connection,
    control::{Hello, Order, Said},
};

use crate::records::Change;

/// Something that happened at an agent.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// An agent opened a stream and introduced itself. Its list of VMs is complete: it is sent
    /// after the agent has looked for every QEMU it may have left behind.
    Connected(Connection, Hello),
    /// A stream is gone.
    Disconnected(Connection),
    /// An agent said something on its stream.
    Said(Connection, Said),
    /// Time has passed.
    Tick,
}

/// What the shell must do, in this order: a `Persist` is durable before anything after it leaves.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Write these together.
    Persist(Vec<Change>),
    /// Tell the agent on this connection.
    Send(Connection, Order),
    /// What watchers see has changed.
    Publish,
    /// Tell the operator's log.
    Log(Notice),
}

/// What the operator's log should say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// A human must look.
    pub urgent: bool,
    pub text: String,
}
