//! RDMA between rack neighbours: each host keeps requested contents in its arena, and neighbours
//! READ them there. Over the core link, a target READs the batches of its session.
//!
//! | file | what |
//! |---|---|
//! | `settings.rs` | what the operator says |
//! | `opened.rs` | a device with its registered memory |
//! | `holder.rs` | this host's arena, for one neighbour |
//! | `reader.rs` | one neighbour's arena, for this host |
//! | `lane.rs` | set-up of a session's lane over the core link |
//! | `ring.rs` | READs of a source's batches |
//! | `retry.rs` | when a neighbour that cannot be read is tried again |
//! | `without.rs` | what there is in a build without the feature `rdma` |
//!
//! Whatever goes wrong costs time only: what is not read is fetched over the neighbour link, and in
//! the end the source supplies it.

mod settings;

pub use settings::{Fabric, Settings};

#[cfg(feature = "rdma")]
mod holder;
#[cfg(feature = "rdma")]
mod lane;
#[cfg(feature = "rdma")]
mod opened;
#[cfg(feature = "rdma")]
mod reader;
#[cfg(feature = "rdma")]
mod retry;
#[cfg(feature = "rdma")]
mod ring;
#[cfg(feature = "rdma")]
mod site;
#[cfg(feature = "rdma")]
pub use site::Rdma;

#[cfg(not(feature = "rdma"))]
mod without;
#[cfg(not(feature = "rdma"))]
pub use without::Rdma;

/// Where the kernel shows devices.
const DEVICES: &str = "/sys/class/infiniband";

/// Tells the operator once of a device that is not used.
fn say_what_is_unused() {
    let Ok(entries) = std::fs::read_dir(DEVICES) else { return };
    let names: Vec<_> =
        entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    if !names.is_empty() {
        tracing::info!(
            devices = names.join(" "),
            "this host has an RDMA device that is not used: see `rdma.fabric` in the settings"
        );
    }
}
