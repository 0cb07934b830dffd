//! The agent daemon of one host.
//!
//! Its rules are `rackferry_agent_core`; the [`task`] drives them. The rest does what takes time:
//! it keeps the host's VMs ([`vm`]) and the stream to the coordinator ([`control`]), runs the
//! migration sessions ([`moves`]), serves the host's index shard and contents to its rack
//! ([`server`]) and takes the operator's local orders ([`local`]). Its certificate comes through
//! [`enrol`]. Contents of rack neighbours are read by [`rdma`] where there is RDMA. Guests that run
//! here are scanned for contents that others have too ([`scan`]). What it counts is in [`metrics`];
//! [`preflight`] looks whether VMs could leave or come, and [`policy`] says what their specs may
//! have here.

/// This program's version. Packages say of which commit it is.
pub const VERSION: &str = match option_env!("RACKFERRY_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

pub mod agent;
mod arguments;
mod cluster;
pub mod config;
mod console;
mod contents;
pub mod control;
mod convert;
pub mod coordinators;
pub mod devices;
pub mod domains;
pub mod enrol;
mod expelled;
mod group;
pub mod hooks;
pub mod lists;
pub mod local;
mod memories;
pub mod metrics;
pub mod moves;
mod owner;
pub mod policy;
pub mod preflight;
pub mod rdma;
pub mod scan;
pub mod server;
mod storage;
pub mod task;
pub mod vm;
