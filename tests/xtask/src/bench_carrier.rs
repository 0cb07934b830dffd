//! `cargo xtask bench carrier`.

use anyhow::Result;
use clap::Args;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::trials::carrier;

#[derive(Args)]
pub struct Arguments {
    /// Rates of the link between the racks.
    #[arg(long, value_delimiter = ',', default_value = "10gbit")]
    core: Vec<Rate>,
    /// QEMU's downtime limits, milliseconds. Nova rises from 50 to 500, libvirt has 300.
    #[arg(long, value_delimiter = ',', default_value = "50,300,500")]
    limit: Vec<u32>,
    /// Memory of the guest.
    #[arg(long, default_value = "160M", value_parser = crate::bench::memory_mib)]
    memory: u32,
    /// Migrations of each kind at each rate and limit.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Do not set up and build first.
    #[arg(long)]
    as_is: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    crate::test::prepare(arguments.as_is)?;
    arguments.core.iter().try_for_each(|rate| {
        carrier::compare(*rate, arguments.memory, &arguments.limit, arguments.rounds)
    })
}
