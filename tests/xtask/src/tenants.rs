//! `cargo xtask tenants`.

use anyhow::Result;
use clap::Args;
use rackferry_tests::trials::tenants::{self, Mode, Place};

#[derive(Args)]
pub struct Arguments {
    /// How the VM is sent.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "rack,host,off,similar,disk,protected,carried"
    )]
    mode: Vec<Mode>,
    /// Where the other VM is.
    #[arg(long, value_delimiter = ',', default_value = "rack,host,along,ahead,departed")]
    place: Vec<Place>,
    /// Do not set up and build first.
    #[arg(long)]
    as_is: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    crate::test::prepare(arguments.as_is)?;
    tenants::run(&arguments.mode, &arguments.place)
}
