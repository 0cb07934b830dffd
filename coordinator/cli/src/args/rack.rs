//! Arguments of rack.

use clap::Subcommand;

/// Racks.
#[derive(Debug, Subcommand)]
pub enum Rack {
    /// Show how much memory content the VMs of a rack share, and how much of it other racks already
    /// have.
    Show {
        /// The rack.
        rack: String,
    },
}
