//! Arguments of inventory and limit.

use std::path::PathBuf;

use clap::Subcommand;

use crate::limit::LinkLimit;

/// The inventory of racks, hosts and links.
#[derive(Debug, Subcommand)]
pub enum Inventory {
    /// Replace the whole inventory with a file.
    Import {
        /// Inventory file (YAML).
        file: PathBuf,
    },
    /// Show the inventory, and hosts that differ from it.
    Show,
    /// Check an inventory file for mistakes; needs no coordinator.
    Check {
        /// Inventory file (YAML).
        file: PathBuf,
    },
}

/// Bandwidth limits of links.
#[derive(Debug, Subcommand)]
pub enum Limit {
    /// Set limits; running migrations follow at once.
    Set {
        /// Limit in each direction: core0=200Mbit, core0=40% (of the link's rate) or core0=off; all=40% sets every link.
        #[arg(required = true, value_delimiter = ',', value_name = "LINK=RATE|PERCENT|off")]
        limits: Vec<LinkLimit>,
    },
    /// Show links, their limits and how many migrations use them.
    Show,
}
