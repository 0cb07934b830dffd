//! `cargo xtask fabric`.

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use rackferry_tests::lab::accel::Accel;
use rackferry_tests::runs_here;
use rackferry_tests::trials::fabric::{self, Options};
use rackferry_tests::trials::lanes::{self, Figures};
use rackferry_tests::trials::protect;

use crate::test::build_daemons;

#[derive(Args)]
pub struct Arguments {
    /// RDMA device that all hosts share: `rxe0` in Lab B with `--soft-roce`.
    #[arg(long, default_value = "rxe0")]
    device: String,
    /// Hosts in each rack.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..))]
    hosts: u8,
    /// VMs on each host.
    #[arg(long, default_value_t = 1)]
    vms_per_host: usize,
    /// QEMU accelerator: tcg or kvm.
    #[arg(long, default_value = "kvm")]
    accel: Accel,
    /// Use RDMA over the core link instead, between two hosts.
    #[arg(long, value_name = "WHAT")]
    core: Option<Core>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Core {
    /// Compare CPU time with that of TLS and plain TCP.
    Cost,
    /// Cut the link, remove the device and kill each agent in the middle of a copy.
    Faults,
    /// Protect a VM for 100 checkpoints, and check its memory after a failover.
    Protect,
}

/// Evacuates a rack to hosts with RDMA; an error if a VM's memory is not whole there, or little was
/// read by RDMA.
pub fn run(arguments: Arguments) -> Result<()> {
    ensure!(runs_here("fabric"), "this machine cannot run the lab");
    if std::env::var_os("RACKFERRY_BIN").is_none() {
        build_daemons()?;
    }
    let Arguments { device, hosts, vms_per_host, accel, core } = arguments;
    let options = Options { hosts, vms_per_host, accel, device };
    if let Some(core) = core {
        if !matches!(core, Core::Protect) {
            println!("{}", Figures::HEADING);
        }
        let say = &mut |figures| println!("{figures}");
        return match core {
            Core::Cost => lanes::compare(&options, say),
            Core::Protect => protect::rdma::run(&options),
            Core::Faults => lanes::faults(&options, say),
        };
    }
    let report = fabric::run(&options)?;
    println!(
        "{} VMs moved and compared in {:.1} s; {:.1} MB crossed the core; the RDMA device received {} packets and was \
         given {} sends",
        report.moved,
        report.time.as_secs_f64(),
        report.core_bytes as f64 / 1e6,
        report.packets,
        report.sends
    );
    Ok(())
}
