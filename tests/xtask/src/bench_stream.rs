//! `cargo xtask bench stream`.

use anyhow::Result;
use clap::Args;
use rackferry_tests::bench::stream::{self, Content, Options};
use rackferry_tests::image::Qemu;

use crate::bench::Common;
use crate::test;

#[derive(Args)]
pub struct Arguments {
    /// Guest memory; the machine needs twice as much.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(256..))]
    memory_mib: u32,
    /// QEMU version: 7.2 or 10.0.
    #[arg(long, default_value = "10.0")]
    qemu: Qemu,
    /// Memory content of the guest: noise, which does not compress, or files of an operating
    /// system.
    #[arg(long, default_value = "noise")]
    content: Content,
    #[command(flatten)]
    common: Common,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    test::prepare(arguments.common.as_is)?;
    let Arguments { memory_mib, qemu, content, .. } = *arguments;
    let runs = stream::run(Options { memory_mib, qemu, content })?;
    if arguments.common.json {
        println!("{}", serde_json::to_string_pretty(&runs)?);
    } else {
        print!("{}", stream::table(&runs));
    }
    Ok(())
}
