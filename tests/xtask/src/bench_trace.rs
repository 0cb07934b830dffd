//! `cargo xtask bench trace`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use rackferry_tests::bench::evacuate::{BUSY_KIB, MOVES, Method, Plan, SWITCHOVERS};
use rackferry_tests::bench::trace;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::vm::Profile;

use crate::bench::memory_mib;
use crate::test;

#[derive(Args)]
pub struct Arguments {
    /// Hosts in each rack.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=200))]
    hosts: u8,
    /// VMs on each host of the rack that is recorded.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    vms_per_host: u8,
    /// Guest memory of each VM.
    #[arg(long, default_value = "256M", value_parser = memory_mib)]
    memory: u32,
    /// Rate of the core link in each direction.
    #[arg(long, default_value = "1gbit")]
    core: Rate,
    /// Workload of the guests: idle, template, busy, mixed or unique.
    #[arg(long, default_value = "idle")]
    profile: Profile,
    /// Trace file to write.
    #[arg(long, default_value = "lab-idle.json")]
    out: PathBuf,
    /// Neither set the machine up nor build the daemons.
    #[arg(long)]
    as_is: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    test::prepare(arguments.as_is)?;
    let plan = Plan {
        hosts: arguments.hosts,
        vms_per_host: arguments.vms_per_host.into(),
        memory_mib: arguments.memory,
        core: arguments.core,
        round_trip: None,
        profile: arguments.profile,
        busy_kib: BUSY_KIB,
        moves: MOVES,
        switchovers: SWITCHOVERS,
        qemu: Qemu::V10_0,
        methods: vec![Method::Rack],
    };
    let figures = trace::run(&plan, &arguments.out, |what| eprintln!("bench: {what}"))?;
    println!("{}", serde_json::to_string_pretty(&figures)?);
    Ok(())
}
