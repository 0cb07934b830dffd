//! `cargo xtask bench stream`.

use anyhow::Result;
use clap::Args;
use rackferry_tests::bench::stream::{self, Content, Options};
use rackferry_tests::image::Qemu;

use crate::bench::Common;
use crate::test;

#[derive(Args)]
pub struct Arguments {
    /// Guest memory; the machine needs three times what is used of it.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(256..))]
    memory_mib: u32,
    /// QEMU version: 7.2 or 10.0.
    #[arg(long, default_value = "10.0")]
    qemu: Qemu,
    /// Memory content of the guest: noise, which does not compress, or files of an operating
    /// system.
    #[arg(long, default_value = "noise")]
    content: Content,
    /// How much of the memory has content; default: all.
    #[arg(long)]
    used_mib: Option<u32>,
    /// Numbers of connections to compare.
    #[arg(long, value_delimiter = ',', default_value = "1,2,4,8,16", value_parser = clap::value_parser!(u8).range(1..=16))]
    connections: Vec<u8>,
    /// Migrations of each kind; the table has medians.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Without TLS.
    #[arg(long)]
    plain: bool,
    #[command(flatten)]
    common: Common,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    test::prepare(arguments.common.as_is)?;
    let Arguments { memory_mib, qemu, content, used_mib, rounds, plain, .. } = *arguments;
    let runs = stream::run(
        Options { memory_mib, qemu, content, used_mib, rounds, tls: !plain },
        &arguments.connections,
    )?;
    if arguments.common.json {
        println!("{}", serde_json::to_string_pretty(&runs)?);
    } else {
        print!("{}", stream::table(&runs));
    }
    Ok(())
}
