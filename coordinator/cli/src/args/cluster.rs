//! Arguments of cluster.

use std::path::PathBuf;

use clap::Subcommand;

/// The cluster of coordinators.
#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Show the coordinators, the leader, and how many log entries the others are behind.
    Status,
    /// Add a coordinator that was started with `cluster.join = true`.
    Add {
        /// Number of the coordinator (`cluster.id`), never used before.
        id: u64,
        /// Address of the coordinator.
        #[arg(value_name = "HOST:PORT")]
        addr: String,
    },
    /// Write a backup of the running cluster, for `rackferry-coordinator restore`. It contains a
    /// secret key: keep it safe.
    Backup {
        /// New file to write; only its owner can read it.
        file: PathBuf,
    },
    /// Remove a coordinator, even if it no longer exists.
    Remove {
        /// Number of the coordinator.
        id: u64,
    },
}
