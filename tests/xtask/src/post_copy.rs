//! `cargo xtask post-copy`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use rackferry_tests::image::Qemu;
use rackferry_tests::libvirt::Release;
use rackferry_tests::runs_here;
use rackferry_tests::trials::post_copy::{self, Fault, Options, Step};

use crate::run::target;
use crate::test::build_daemons;

#[derive(Args)]
pub struct Arguments {
    /// Least number of migrations by post-copy. Each fault meets each step at least once.
    #[arg(long, default_value_t = 200)]
    moves: usize,
    /// VMs that move during each fault.
    #[arg(long, default_value_t = 6)]
    vms: usize,
    /// Only these faults.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Fault>,
    /// Only at these steps.
    #[arg(long, value_delimiter = ',')]
    at: Vec<Step>,
    /// Seconds of each cut.
    #[arg(long, default_value_t = 4)]
    cut: u64,
    /// QEMU version: 7.2 or 10.0.
    #[arg(long, default_value = "10.0", conflicts_with = "libvirt")]
    qemu: Qemu,
    /// The VMs are domains of libvirt; `RACKFERRY_LIBVIRT=11.3` chooses that release.
    #[arg(long)]
    libvirt: bool,
}

/// An error if a VM ran twice, was lost, or found its memory wrong.
pub fn run(Arguments { moves, vms, only, at, cut, qemu, libvirt }: Arguments) -> Result<()> {
    ensure!(runs_here("post-copy"), "this machine cannot run the lab");
    if std::env::var_os("RACKFERRY_BIN").is_none() {
        build_daemons()?;
    }
    let mut faults = if only.is_empty() { Fault::value_variants().to_vec() } else { only };
    faults.retain(|fault| {
        libvirt || !matches!(fault, Fault::Libvirtd | Fault::TargetDaemons | Fault::Upgrade)
    });
    ensure!(!faults.is_empty(), "that fault needs --libvirt");
    let steps = if at.is_empty() { Step::value_variants() } else { &at };
    let rounds = steps.iter().flat_map(|step| faults.iter().map(|fault| (*fault, *step))).collect();
    let libvirt = libvirt.then(Release::default);
    let options = Options {
        rounds,
        moves,
        vms,
        cut: Duration::from_secs(cut),
        qemu,
        local_disk: libvirt.is_some(),
        libvirt,
        logs: target().join("post-copy"),
    };
    let start = Instant::now();
    let mut say = |line| println!("[{:>4} s] {line}", start.elapsed().as_secs());
    let moves = post_copy::run(&options, &mut say)?;
    say(format!("{moves} migrations by post-copy: no VM ran twice, was lost or had a wrong page"));
    Ok(())
}
