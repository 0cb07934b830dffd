//! `cargo xtask carrier`.

use anyhow::Result;
use clap::Args;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::trials::carrier;

#[derive(Args)]
pub struct Arguments {
    /// Rates of the link between the racks.
    #[arg(long, value_delimiter = ',', default_value = "20mbit,100mbit,1gbit,10gbit")]
    core: Vec<Rate>,
    /// QEMU's downtime limit, milliseconds. Nova begins with 50, libvirt has 300.
    #[arg(long, default_value_t = 50)]
    limit: u32,
    /// Migrations of each kind at each rate.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Do not set up and build first.
    #[arg(long)]
    as_is: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    crate::test::prepare(arguments.as_is)?;
    arguments
        .core
        .iter()
        .try_for_each(|rate| carrier::compare(*rate, arguments.limit, arguments.rounds))
}
