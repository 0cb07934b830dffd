//! `cargo xtask trial`.

use std::time::Instant;

use anyhow::{Result, ensure};
use clap::Args;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::accel::Accel;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::runs_here;
use rackferry_tests::trials::memory::{self, Options};

use crate::run::target;
use crate::test::build_daemons;

#[derive(Args)]
pub struct Arguments {
    /// Number of migrations, all with `--verify`.
    #[arg(long, default_value_t = 500)]
    moves: usize,
    /// Hosts in each rack.
    #[arg(long, default_value_t = 3)]
    hosts: u8,
    /// VMs on each host.
    #[arg(long, default_value_t = 4)]
    vms_per_host: usize,
    /// Memory of each VM, MiB.
    #[arg(long, default_value_t = 160)]
    memory: u32,
    /// Memory that each VM rewrites continuously, MiB.
    #[arg(long, default_value_t = 4)]
    wss: u32,
    /// Rate of the link between the racks.
    #[arg(long, default_value = "200mbit")]
    core: Rate,
    /// QEMU version: 7.2 or 10.0.
    #[arg(long, default_value = "10.0")]
    qemu: Qemu,
    /// QEMU accelerator: tcg, kvm or kvm,dirty-ring-size=ENTRIES.
    #[arg(long, default_value_t)]
    accel: Accel,
    /// RDMA device for pages from rack neighbours: `rxe0` in Lab B with `--soft-roce`.
    #[arg(long, value_name = "DEVICE")]
    rdma: Option<String>,
    /// The VMs are domains of libvirt.
    #[arg(long)]
    libvirt: bool,
    /// Pipelines of VMs that leave the first and the second rack. Single connections are then stalled
    /// and cut at random.
    #[arg(long, num_args = 2)]
    pipelines: Vec<u8>,
    /// More options of `rackferry evacuate`.
    #[arg(last = true)]
    evacuate: Vec<String>,
}

/// Moves them all; an error if a memory differed.
pub fn run(arguments: Arguments) -> Result<()> {
    ensure!(runs_here("trial"), "this machine cannot run the lab");
    if std::env::var_os("RACKFERRY_BIN").is_none() {
        build_daemons()?;
    }
    let options = Options {
        moves: arguments.moves,
        hosts: arguments.hosts,
        vms_per_host: arguments.vms_per_host,
        memory_mib: arguments.memory,
        wss_mib: arguments.wss,
        core: arguments.core,
        qemu: arguments.qemu,
        accel: arguments.accel,
        rdma: arguments.rdma,
        libvirt: arguments.libvirt,
        pipelines: arguments.pipelines.first_chunk().copied(),
        random_rungs: false,
        evacuate: arguments.evacuate,
        logs: target().join("trial"),
    };
    let start = Instant::now();
    let report = memory::run(&options, &mut |line| {
        println!("[{:>5} s] {line}", start.elapsed().as_secs());
    })?;
    let [median, p99, longest] = [0.5, 0.99, 1.0].map(|part| report.pause_ms(part));
    println!(
        "{} moves verified in {} evacuations, {:.0} s; {} needed more than one attempt, {} VMs stayed; pause: \
         median {median} ms, p99 {p99} ms, longest {longest} ms; memories that differed: {}",
        report.moved,
        report.runs,
        report.whole.as_secs_f64(),
        report.again,
        report.stayed,
        report.differences.len()
    );
    if options.pipelines.is_some() {
        println!("{} connections stalled, {} cut", report.disturbed.stalls, report.disturbed.cuts);
    }
    report.fallbacks.iter().for_each(|line| println!("{line}"));
    let logs = options.logs.display();
    ensure!(report.differences.is_empty(), "guest memory was not whole; logs in {logs}");
    // This is the only trial under AppArmor, which may deny what a safeguard needs.
    ensure!(!options.libvirt || report.fallbacks.is_empty(), "an agent has taken a fallback");
    Ok(())
}
