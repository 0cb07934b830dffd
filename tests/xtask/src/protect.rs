//! `cargo xtask protect`.

use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::{Args, ValueEnum};
use rackferry_tests::lab::{accel::Accel, site::Settings};
use rackferry_tests::trials::protect::{self, Fault, Options, postgres};

#[derive(Args)]
pub struct Arguments {
    /// Strike a domain with PostgreSQL under pgbench, also by power cuts.
    #[arg(long, conflicts_with_all = ["standby", "libvirt", "accel", "budget", "vms"])]
    postgres: bool,
    /// Where its disk is.
    #[arg(long, default_value = "local", requires = "postgres")]
    disks: postgres::Disks,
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
    /// By default all: planned, kill-qemu, kill-agent, kill-host, kill-backup, freeze-agent, and
    /// cut-1 to cut-7. The number of a cut adds up its links: between the hosts (1), and from the
    /// coordinator to the primary (2) and to the backup (4).
    ///
    /// With --postgres: {qemu,agent,cut,power}-{primary,backup,both}, cut-link, and
    /// lose-{primary,backup}, in which both hosts lose power and that one stays off.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<String>,
    /// How often each fault strikes; with --postgres, how many strike in all. By default each once.
    #[arg(long)]
    rounds: Option<usize>,
    /// Do not set up and build first.
    #[arg(long)]
    as_is: bool,
}

impl Arguments {
    fn faults<T>(&self, all: Vec<T>, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
        if self.faults.is_empty() {
            return Ok(all);
        }
        self.faults.iter().map(String::as_str).map(parse).collect()
    }
}

pub fn prepare_lean_guest(as_is: bool) -> Result<()> {
    crate::test::prepare(as_is)?;
    if as_is { Ok(()) } else { crate::setup::for_lean_guests() }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if arguments.postgres {
        let parse = |name: &str| postgres::Fault::from_str(name, false).map_err(|why| anyhow!(why));
        let faults = arguments.faults(postgres::Fault::value_variants().to_vec(), parse)?;
        let rounds = arguments.rounds.unwrap_or(faults.len());
        let faults: Vec<_> = faults.into_iter().cycle().take(rounds).collect();
        prepare_lean_guest(arguments.as_is)?;
        return postgres::run(arguments.disks, &faults);
    }
    let faults = arguments.faults(Fault::all(), str::parse)?.repeat(arguments.rounds.unwrap_or(1));
    crate::test::prepare(arguments.as_is)?;
    protect::run(&Options {
        budget_percent: arguments.budget,
        vms: arguments.vms,
        accel: arguments.accel,
        settings: Settings { libvirt: arguments.libvirt, ..Settings::default() },
        steady: Duration::from_secs(15),
        ..Options::of(!arguments.standby, &faults)
    })
}
