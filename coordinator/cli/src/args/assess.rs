//! Arguments of assess.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use rackferry_text::unit;

#[derive(Debug, Args)]
pub struct Assess {
    /// Samples of hosts, to assess them together; default: sample this host.
    #[arg(value_name = "FILE", conflicts_with_all = ["out", "cpu", "max_time", "one_dedup_domain"])]
    pub files: Vec<PathBuf>,
    /// Rate of the link by which the VMs would leave.
    #[arg(long, default_value = "10Gbit", value_name = "RATE", value_parser = unit::link_rate)]
    pub link: u64,
    /// Save this host's sample; it holds no guest data.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Overwrite the file even if it is not a sample.
    #[arg(long, requires = "out")]
    pub force: bool,
    /// Share of one CPU core to use.
    #[arg(long, default_value = "25%", value_name = "PERCENT", value_parser = unit::percent)]
    pub cpu: u8,
    /// Stop scanning after this time, and estimate the rest.
    #[arg(long, default_value = "10min", value_name = "TIME", value_parser = unit::duration)]
    pub max_time: Duration,
    /// Count the content that OpenStack's projects have in common as saved.
    #[arg(long)]
    pub one_dedup_domain: bool,
}
