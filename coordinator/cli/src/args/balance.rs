//! Arguments of rebalance and batch.

use std::path::PathBuf;

use clap::Subcommand;
use rackferry_text::list::Names;

use super::{HowSingly, WaitFor};

/// Balance the load of hosts, or empty some of them.
#[derive(Debug, clap::Args)]
pub struct Rebalance {
    /// Racks or hosts to balance; default: all.
    #[arg(value_name = "RACK|HOST")]
    pub places: Vec<Names>,
    /// Most migrations to start.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub max_moves: u32,
    /// CPU load of VMs, in CPUs: one line per VM, such as `web-1 1.5`; default: balance by memory
    /// alone.
    #[arg(long, value_name = "FILE")]
    pub loads: Option<PathBuf>,
    /// Minimum gain per move: the target's load afterwards must be this many percentage points
    /// below the source's load before.
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub min_gain: u8,
    /// Empty up to this many hosts instead, filling others to 80 % at most.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub empty: Option<u32>,
    /// Leave this VM in place; repeatable.
    #[arg(long, value_name = "VM")]
    pub exclude: Vec<Names>,
    /// How to move.
    #[command(flatten)]
    pub how: HowSingly,
    /// Start without asking; needed without a terminal, and with JSON.
    #[arg(long, short)]
    pub yes: bool,
    /// Show the migrations without starting them.
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// How to wait.
    #[command(flatten)]
    pub wait: WaitFor,
}

/// Batches of moves that load balancers have submitted.
#[derive(Debug, Subcommand)]
pub enum Batch {
    /// List running batches.
    List {
        /// Include finished batches.
        #[arg(long)]
        all: bool,
        /// Only batches of this load balancer.
        #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
        origin: String,
    },
    /// Show a batch, with the verdict and the outcome of each move (exit code 6: still running).
    Show {
        /// The batch: batch-N.
        #[arg(value_name = "BATCH")]
        id: String,
        /// Show snapshots until the batch has ended.
        #[arg(long, short)]
        watch: bool,
    },
    /// Cancel a batch, or the moves of some of its VMs.
    Cancel {
        /// The batch: batch-N.
        #[arg(value_name = "BATCH")]
        id: String,
        /// Cancel only the move of this VM; repeatable; default: all.
        #[arg(long, value_name = "VM")]
        vm: Vec<String>,
    },
}
