//! `cargo xtask bench protect`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use rackferry_tests::bench::protect::{self, Options, Part};

use crate::bench::{Common, show};

#[derive(Args)]
pub struct Arguments {
    /// Parts to run; one may be repeated.
    #[arg(long, value_delimiter = ',', default_value = "build,redis")]
    only: Vec<Part>,
    /// Run the guest as a VM of the agent instead of a domain.
    #[arg(long)]
    no_libvirt: bool,
    /// The budget for Redis, in percent, instead of the default of `rackferry protect`.
    #[arg(long)]
    budget: Option<u32>,
    /// Length of each measurement of Redis. Builds get three times as much.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    common: Common,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    crate::protect::prepare_lean_guest(arguments.common.as_is)?;
    let options = Options {
        has_libvirt: !arguments.no_libvirt,
        budget_percent: arguments.budget,
        time: Duration::from_secs(arguments.seconds),
    };
    let mut all = Vec::new();
    for &part in &arguments.only {
        all.extend(protect::run(part, &options)?);
    }
    show(&arguments.common, &all)
}
