//! `cargo xtask silence`.

use anyhow::{Result, ensure};
use clap::Args;
use rackferry_tests::bench::evacuate::{BUSY_KIB, Figures, Plan, SWITCHOVERS};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::vm::Profile;
use rackferry_tests::libvirt;
use rackferry_tests::trials::silence;

use crate::bench::{Common, show};
use crate::{setup, test};

#[derive(Args)]
pub struct Arguments {
    /// Domains that move, two at a time.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    vms: u8,
    /// Busy neighbours on each host.
    #[arg(long, default_value_t = 3)]
    busy: u8,
    /// How often each method moves all domains there and back.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    #[command(flatten)]
    common: Common,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    test::prepare(arguments.common.as_is)?;
    setup::hypervisor()?;
    let plan = Plan {
        hosts: 1,
        vms_per_host: arguments.vms.into(),
        memory_mib: 96,
        core: Rate::gbit(1),
        round_trip: None,
        profile: Profile::Template,
        busy_kib: BUSY_KIB,
        moves: 2,
        switchovers: SWITCHOVERS,
        qemu: libvirt::QEMU,
        methods: Vec::new(),
    };
    let report =
        silence::run(&plan, arguments.rounds, arguments.busy, |what| eprintln!("silence: {what}"))?;
    show(&arguments.common, &[&report])?;
    let failures: usize = report.rackferry.iter().chain(&report.virsh).map(Figures::failures).sum();
    ensure!(failures == 0, "{failures} migrations failed");
    Ok(())
}
