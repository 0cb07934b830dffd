//! The agent daemon of one host. Its rules are `rackferry_agent_core`; this crate does what takes
//! time. Each module imports only those above it in this table.
//!
//! | module | job |
//! |---|---|
//! | [`metrics`] | what the agent counts |
//! | [`host`] | storage, devices, QEMU programs and their users |
//! | [`spec`] | the description of a VM, and its command line |
//! | [`policy`] | what specs may have on this host |
//! | `disks` | the life cycles of copies of local disks |
//! | [`vm`] | the VMs of this host, and the driver of plain QEMUs |
//! | `peer` | calls between agents |
//! | [`rack`] | pages for and from rack neighbours: scans and RDMA |
//! | [`config`] | the agent's settings |
//! | [`migration`] | checks, hooks and sessions |
//! | `protection` | primaries and backups of protected VMs |
//! | `recovery` | restarts of a dead host's VMs |
//! | [`carrier`] | connections of migrations that a manager makes |
//! | `libvirt` | domains: the second backend of the modules above |
//! | `preparation` | content that is sent ahead of an evacuation |
//! | [`assess`] | the sample of a host that has no site |
//! | [`daemon`] | the coordinator's stream, the page server, local commands |

/// This program's version. Packages say of which commit it is.
pub const VERSION: &str = match option_env!("RACKFERRY_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

pub mod assess;
pub mod carrier;
pub mod config;
pub mod daemon;
mod disks;
pub mod host;
mod libvirt;
pub mod metrics;
pub mod migration;
mod peer;
pub mod policy;
mod preparation;
mod protection;
pub mod rack;
mod recovery;
pub mod spec;
pub mod vm;

pub use libvirt::{keep_lock, keep_monitor, keep_names, keep_start, keep_status};
