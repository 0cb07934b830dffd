//! `cargo xtask bench`.

use std::fmt::Display;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use rackferry_tests::bench::evacuate::{self, BUSY_KIB, MOVES, Method, Plan, Report, SWITCHOVERS};
use rackferry_tests::image::{DISKS, Qemu, disk};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::vm::Profile;
use serde::Serialize;

use crate::long::table::{self, Table};
use crate::run::{cargo, run as run_command};
use crate::test;

#[derive(Subcommand)]
pub enum Bench {
    /// Evacuate Debian guests with services and data, beside `virsh migrate` and beside forecasts.
    Real(crate::bench_real::Arguments),
    /// Move one such guest under heavy load: the highest rate that converges, and post-copy's waits.
    Busy(crate::bench_busy::Arguments),
    /// Compare time and downtime of a manager's migration: carried, stock, and stock with TLS.
    Carrier(crate::bench_carrier::Arguments),
    /// Copy a local disk of noise, beside `virsh migrate` with TLS.
    Disk(crate::bench_disk::Arguments),
    /// Compare evacuations by Rackferry and by stock QEMU, with the same synthetic VMs and links.
    Evacuate(Evacuate),
    /// Measure what pages cost agents, beside a copy over TLS: whole sessions without QEMU.
    Pages(Pages),
    /// Measure throughput and CPU time by stage: one VM of unique content, a link without limit.
    Stream(crate::bench_stream::Arguments),
    /// Compare forecasts with measured evacuations.
    Forecast(crate::bench_forecast::Arguments),
    /// Compare evacuations of domains by Rackferry and by `virsh migrate --live`.
    Libvirt(crate::bench_libvirt::Arguments),
    /// Change the limit of the core link during an evacuation, and measure how closely traffic
    /// follows.
    Limit(crate::bench_limit::Arguments),
    /// Compare placement by memory content with placement by free memory.
    Placement(crate::bench_placement::Arguments),
    /// Compare moves to an empty rack with moves to a rack that runs VMs of the same image.
    Present(crate::bench_present::Arguments),
    /// Measure what full protection costs a build and Redis.
    Protect(crate::bench_protect::Arguments),
    /// Record a trace for the traffic simulator, and compare the simulation with the real
    /// evacuation.
    Trace(crate::bench_trace::Arguments),
    /// Measure the coordinator's decisions and memory at 1,000, 10,000 and 50,000 VMs.
    Fleet(Fleet),
    /// Run a measurement that is written as a test, because it needs the fixtures of tests.
    Figures(Figures),
}

/// What benches of the lab that print figures have in common.
#[derive(Args)]
pub struct Common {
    /// Print the figures as JSON.
    #[arg(long)]
    pub json: bool,
    /// Neither set the machine up nor build the daemons.
    #[arg(long)]
    pub as_is: bool,
}

/// What benches that choose their VMs by themselves have in common.
#[derive(Args)]
pub struct Size {
    /// Guest memory of each VM.
    #[arg(long, default_value = "256M", value_parser = memory_mib)]
    pub memory: u32,
    /// Rate of the core link in each direction.
    #[arg(long, default_value = "1gbit")]
    pub core: Rate,
    #[command(flatten)]
    pub common: Common,
}

/// Prints figures, each on a line of its own, or all as JSON.
pub fn show<T: Serialize + Display>(common: &Common, figures: &[T]) -> Result<()> {
    if common.json {
        println!("{}", serde_json::to_string_pretty(figures)?);
    } else {
        figures.iter().for_each(|one| println!("{one}"));
    }
    Ok(())
}

#[derive(Args)]
pub struct Fleet {
    /// Seconds to measure at each size.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
}

#[derive(Args)]
pub struct Figures {
    /// A row of `[figures]` in tests/long.toml; without it, list those.
    name: Option<String>,
}

#[derive(Args)]
pub struct Pages {
    /// Fill the guest with files of an operating system instead of noise.
    #[arg(long)]
    files: bool,
    /// Options of the benchmark: --mib, --rounds, --limit, --before PROGRAM, --json.
    #[arg(last = true)]
    rest: Vec<String>,
}

#[derive(Args)]
pub struct Evacuate {
    /// Number of racks; the lab has two.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=2))]
    racks: u8,
    /// Hosts in each rack.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u8).range(1..=200))]
    hosts: u8,
    /// VMs on each host of the rack that is emptied.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    vms_per_host: u8,
    /// Guest memory of each VM.
    #[arg(long, default_value = "256M", value_parser = memory_mib)]
    memory: u32,
    /// Rate of the core link in each direction.
    #[arg(long, default_value = "1gbit")]
    core: Rate,
    /// Workload of the guests: idle, template, busy, mixed, unique or zero.
    #[arg(long, default_value = "idle")]
    profile: Profile,
    /// Write rate of a busy guest, KiB/s.
    #[arg(long, default_value_t = BUSY_KIB)]
    busy_kib: u32,
    /// Concurrent migrations, for every method.
    #[arg(long, default_value_t = MOVES, value_parser = clap::value_parser!(u32).range(1..))]
    moves: u32,
    /// Concurrent switchovers, for Rackferry.
    #[arg(long, default_value_t = SWITCHOVERS, value_parser = clap::value_parser!(u32).range(1..))]
    switchovers: u32,
    /// QEMU version: 7.2 or 10.0.
    #[arg(long, default_value = "10.0")]
    qemu: Qemu,
    /// Run only these methods: rack, host, off (Rackferry by dedup mode), bytes (--prefer bytes), oc,
    /// multifd (stock QEMU), oc-tls, multifd-tls (the same over TLS), postcopy (Rackferry),
    /// postcopy-tls (stock QEMU). A method may be repeated.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Method>,
    /// Run the methods so many times; ratios are of medians.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Write the figures as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write a chart as SVG.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Neither set the machine up nor build the daemons.
    #[arg(long)]
    as_is: bool,
}

pub fn run(bench: &Bench) -> Result<()> {
    match bench {
        Bench::Real(arguments) => crate::bench_real::run(arguments),
        Bench::Busy(arguments) => crate::bench_busy::run(arguments),
        Bench::Carrier(arguments) => crate::bench_carrier::run(arguments),
        Bench::Disk(arguments) => crate::bench_disk::run(arguments),
        Bench::Evacuate(arguments) => evacuate(arguments),
        Bench::Pages(arguments) => pages(arguments),
        Bench::Stream(arguments) => crate::bench_stream::run(arguments),
        Bench::Forecast(arguments) => crate::bench_forecast::run(arguments),
        Bench::Libvirt(arguments) => crate::bench_libvirt::run(arguments),
        Bench::Limit(arguments) => crate::bench_limit::run(arguments),
        Bench::Placement(arguments) => crate::bench_placement::run(arguments),
        Bench::Present(arguments) => crate::bench_present::run(arguments),
        Bench::Protect(arguments) => crate::bench_protect::run(arguments),
        Bench::Trace(arguments) => crate::bench_trace::run(arguments),
        Bench::Fleet(arguments) => fleet(arguments),
        Bench::Figures(arguments) => figures(arguments),
    }
}

/// The fleet has no task, clock or socket, so its bench needs neither lab nor root.
fn fleet(arguments: &Fleet) -> Result<()> {
    let seconds = arguments.seconds.to_string();
    let bench = ["bench", "--quiet", "--package", "rackferry-fleet", "--bench", "scale", "--"];
    run_command(cargo(bench).args(["--seconds", &seconds]))
}

fn figures(Figures { name }: &Figures) -> Result<()> {
    let all = Table::read()?.figures;
    let Some(name) = name else {
        all.keys().for_each(|name| println!("{name}"));
        return Ok(());
    };
    let unknown = || format!("there is no {name}; cargo xtask bench figures lists all names");
    let table::Figures { package, target } = all.get(name).with_context(unknown)?;
    // The other packages start no QEMU, and so need no root.
    if ["rackferry-tests", "rackferry-migrator"].contains(&package.as_str()) {
        test::prepare(false)?;
    }
    let mut command = cargo(["test", "--release", "--package", package, "--test", target, "--"]);
    // With `CI`, a test that skips itself fails.
    run_command(
        command.args(["--ignored", "--nocapture", "--test-threads=1", name]).env("CI", "true"),
    )
}

/// Needs neither lab nor root, but for the files of an operating system.
fn pages(arguments: &Pages) -> Result<()> {
    let bench = ["bench", "--quiet", "--package", "rackferry-migrator", "--bench", "pages", "--"];
    let mut command = cargo(bench);
    if arguments.files {
        crate::setup::run()?;
        (0..DISKS).for_each(|number| {
            command.arg("--files").arg(disk(number));
        });
    }
    run_command(command.args(&arguments.rest))
}

fn evacuate(arguments: &Evacuate) -> Result<()> {
    test::prepare(arguments.as_is)?;
    let plan = Plan {
        hosts: arguments.hosts,
        vms_per_host: arguments.vms_per_host.into(),
        memory_mib: arguments.memory,
        core: arguments.core,
        round_trip: None,
        profile: arguments.profile,
        busy_kib: arguments.busy_kib,
        moves: arguments.moves,
        switchovers: arguments.switchovers,
        qemu: arguments.qemu,
        methods: if arguments.only.is_empty() {
            Method::ALL.repeat(arguments.rounds)
        } else {
            arguments.only.repeat(arguments.rounds)
        },
    };
    let write = |report: &Report| write(arguments, report);
    let report = evacuate::run(&plan, |what| eprintln!("bench: {what}"), write)?;
    print!("{report}{}", report.ratios());
    let failures: usize = report.methods.iter().map(evacuate::Figures::failures).sum();
    ensure!(failures == 0, "{failures} moves failed");
    Ok(())
}

fn write(arguments: &Evacuate, report: &Report) -> Result<()> {
    if let Some(path) = &arguments.json {
        let text = serde_json::to_string_pretty(report)?;
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    arguments.svg.as_ref().map_or(Ok(()), |path| report.chart(path))
}

/// `256M`, `1G`.
pub fn memory_mib(text: &str) -> Result<u32> {
    let (number, factor) =
        match text.split_at_checked(text.len().saturating_sub(1)).unwrap_or_default() {
            (number, "M") => (number, 1),
            (number, "G") => (number, 1024),
            _ => bail!("write memory as 256M or 1G"),
        };
    let number: u32 = number.parse()?;
    let mib = number.checked_mul(factor).filter(|&mib| mib >= 64);
    mib.context("a guest needs at least 64M")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_told_in_mib_or_gib() {
        assert_eq!(memory_mib("256M").unwrap(), 256);
        assert_eq!(memory_mib("2G").unwrap(), 2048);
        for wrong in ["", "M", "256", "1T", "4M", "9999999G"] {
            assert!(memory_mib(wrong).is_err(), "{wrong}");
        }
    }
}
