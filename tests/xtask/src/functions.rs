//! `cargo xtask functions`.

use anyhow::{Result, ensure};
use clap::Args;
use rackferry_tests::runs_here;
use rackferry_tests::trials::functions::{self, Options, Report};

#[derive(Args)]
pub struct Arguments {
    /// How often the VM moves.
    #[arg(long, default_value_t = 20)]
    moves: u32,
    /// The VM has no other network card: it has no network while it moves.
    #[arg(long)]
    no_standby: bool,
    /// The VM is a domain of libvirt.
    #[arg(long)]
    libvirt: bool,
}

/// Moves a VM with a virtual function while it is pinged.
pub fn run(arguments: &Arguments) -> Result<()> {
    ensure!(runs_here("functions"), "this machine cannot run the lab");
    let &Arguments { moves, no_standby, libvirt } = arguments;
    let options = Options { moves, standby: !no_standby, libvirt };
    functions::run(options, &mut |moved, Report { pings, lost, gap }| {
        let gap = gap.as_millis();
        println!("{moved} moves, {lost} of {pings} pings lost, longest gap {gap} ms");
    })
}
