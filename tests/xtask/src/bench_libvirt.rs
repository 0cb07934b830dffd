//! `cargo xtask bench libvirt`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use rackferry_tests::bench::evacuate::{self, BUSY_KIB, MOVES, Method, Plan, SWITCHOVERS};
use rackferry_tests::lab::vm::Profile;
use rackferry_tests::libvirt;

use crate::bench::Size;
use crate::test;

#[derive(Args)]
pub struct Arguments {
    /// Hosts in each rack.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    hosts: u8,
    /// Domains on each host of the rack that is emptied.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    vms_per_host: u8,
    /// Concurrent migrations, for both.
    #[arg(long, default_value_t = MOVES, value_parser = clap::value_parser!(u32).range(1..))]
    moves: u32,
    /// Workload of the guests: idle, template, busy, mixed, unique or zero.
    #[arg(long, default_value = "idle")]
    profile: Profile,
    /// Lengthen the round trip between the racks by so many milliseconds; needs --hosts 1.
    #[arg(long, value_name = "MS")]
    round_trip: Option<u64>,
    /// Run both methods so many times; ratios are of medians.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    #[command(flatten)]
    size: Size,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let Size { memory, core, common } = &arguments.size;
    let round_trip = arguments.round_trip.map(Duration::from_millis);
    ensure!(
        round_trip.is_none() || arguments.hosts == 1,
        "--round-trip delays the link of one host, so it needs --hosts 1"
    );
    test::prepare(common.as_is)?;
    let plan = Plan {
        hosts: arguments.hosts,
        vms_per_host: arguments.vms_per_host.into(),
        memory_mib: *memory,
        core: *core,
        round_trip,
        profile: arguments.profile,
        busy_kib: BUSY_KIB,
        moves: arguments.moves,
        switchovers: SWITCHOVERS,
        qemu: libvirt::QEMU,
        methods: [Method::Rack, Method::Virsh].repeat(arguments.rounds.into()),
    };
    let report = evacuate::run(&plan, |what| eprintln!("bench: {what}"), |_| Ok(()))?;
    if common.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("{report}{}", report.ratios());
    }
    let failures: usize = report.methods.iter().map(evacuate::Figures::failures).sum();
    ensure!(failures == 0, "{failures} moves failed");
    Ok(())
}
