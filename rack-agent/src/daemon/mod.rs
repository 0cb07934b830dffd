//! The running agent, and its three interfaces: the stream to the coordinator ([`control`]), the
//! page [`server`] for other agents, and [`local`] commands. The [`task`] drives the rules of
//! `rackferry_agent_core`. Only this folder knows [`Agent`]; it hands the others their parts.

mod agent;
mod autostart;
mod boot_bars;
pub mod control;
mod expelled;
mod image_collector;
mod inspection;
pub mod local;
mod serve;
pub mod server;
mod shutdown;
pub mod task;

pub use agent::Agent;
pub use serve::serve;
