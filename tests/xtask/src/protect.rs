//! `cargo xtask protect`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use rackferry_tests::lab::{accel::Accel, site::Settings};
use rackferry_tests::trials::protect::{self, Fault, Options};

#[derive(Args)]
pub struct Arguments {
    /// Use standby mode instead of full mode.
    #[arg(long)]
    standby: bool,
    /// Run the guests as domains of libvirt.
    #[arg(long)]
    libvirt: bool,
    /// QEMU accelerator: tcg or kvm.
    #[arg(long, default_value = "tcg")]
    accel: Accel,
    /// The VMs' budget, in percent.
    #[arg(long, default_value_t = 5)]
    budget: u32,
    /// VMs of one image, all on one host.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    vms: u8,
    /// The number of a cut adds up its links: between the hosts (1), and from the coordinator to
    /// the primary (2) and to the backup (4).
    #[arg(long, value_delimiter = ',', default_values_t = Fault::all())]
    faults: Vec<Fault>,
    /// How often each fault strikes.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Do not set up and build first.
    #[arg(long)]
    as_is: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    crate::test::prepare(arguments.as_is)?;
    protect::run(&Options {
        budget_percent: arguments.budget,
        vms: arguments.vms,
        accel: arguments.accel,
        settings: Settings { libvirt: arguments.libvirt, ..Settings::default() },
        steady: Duration::from_secs(15),
        ..Options::of(!arguments.standby, &arguments.faults.repeat(arguments.rounds))
    })
}
