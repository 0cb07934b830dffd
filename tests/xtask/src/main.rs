//! `cargo xtask`: the tasks of developers and build machines.

mod bench;
mod bench_busy;
mod bench_carrier;
mod bench_disk;
mod bench_forecast;
mod bench_libvirt;
mod bench_limit;
mod bench_placement;
mod bench_present;
mod bench_protect;
mod bench_real;
mod bench_stream;
mod bench_trace;
mod demo;
mod fabric;
mod faults;
mod functions;
mod group;
mod lab_b;
mod long;
mod package;
mod pauses;
mod post_copy;
mod protect;
mod quick;
mod released;
mod run;
mod semver;
mod setup;
mod silence;
mod simulate;
mod soak;
mod tenants;
mod test;
mod tracking;
mod trial;
mod upgrade;
mod verify;

use anyhow::Result;
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about, bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Install packages, fetch QEMU 10.0 and a kernel, build the lab's images. Needs root and
    /// Debian 12.
    Setup(setup::Arguments),
    /// Check format and lints, and test the crates without I/O. Needs libclang-dev and cmake, but
    /// no root.
    Quick,
    /// Set the machine up, build the daemons and run all tests, end-to-end tests included.
    Test(test::Arguments),
    /// Evacuate a rack of synthetic guests on this machine, and compare the traffic with stock QEMU's.
    Demo(demo::Arguments),
    /// Run a benchmark.
    #[command(subcommand)]
    Bench(bench::Bench),
    /// The same as `bench carrier`.
    Carrier(bench_carrier::Arguments),
    /// Measure what a VM sends with and without another tenant's VM of the same content.
    Tenants(tenants::Arguments),
    /// Inject faults while guests move, and check that no VM is lost or runs twice. Needs
    /// root.
    Faults(faults::Arguments),
    /// Inject faults at each step of post-copy. Needs root.
    PostCopy(post_copy::Arguments),
    /// Mix commands, faults and an operator's `virsh` by a seed, and check that no confirmed write
    /// is lost. Needs root.
    Soak(soak::Arguments),
    /// Evacuate a rack to hosts with RDMA, and check how much they read by it; in Lab B. Needs
    /// root.
    Fabric(fabric::Arguments),
    /// Move a VM with a virtual function of a network card while it is pinged; in Lab B with
    /// `--vfs`. Needs root.
    Functions(functions::Arguments),
    /// Move a group of guests whose applications talk by RDMA, and count their messages. Needs
    /// root.
    Group(group::Arguments),
    /// Run a command in Lab B, an emulated machine with KVM: `lab-b -- COMMAND ARGS...`. Needs
    /// root.
    LabB(lab_b::Arguments),
    /// Build Debian packages of the agent, the coordinator, the command line and the daemon for
    /// guests.
    Package(package::Arguments),
    /// Freeze an agent of each rack repeatedly while VMs of other hosts move, and print their
    /// longest pause. Needs root.
    Pauses(pauses::Arguments),
    /// Kill hosts and cut links under protected guests, and count what their clients lose. Needs
    /// root.
    Protect(protect::Arguments),
    /// Move guests back and forth with `--verify`, and count differences in memory. Needs root.
    Trial(trial::Arguments),
    /// Count the guest writes that stock QEMU loses when its migrations are slowed down.
    Tracking(tracking::Arguments),
    /// Upgrade every daemon while guests move. Needs root.
    Upgrade(upgrade::Arguments),
    /// Record the files and commands of a released commit, for the compatibility test.
    #[command(subcommand)]
    Released(released::Released),
    /// Check that programs written against a released commit's crates still compile.
    Semver(semver::Arguments),
    /// Compare a client's silence with that under `virsh migrate`, on busy hosts with systemd. Needs root.
    Silence(silence::Arguments),
    /// Simulate the control plane with faults; options: `simulate -- --help`.
    Simulate(simulate::Arguments),
    /// Check documentation against code, unused dependencies, format and lints; changes nothing.
    Verify(verify::Arguments),
}

fn main() -> Result<()> {
    match Arguments::parse().command {
        Command::Setup(arguments) => setup::set_up(&arguments),
        Command::Quick => quick::run(),
        Command::Test(arguments) => test::run(&arguments),
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Bench(bench) => bench::run(&bench),
        Command::Carrier(arguments) => bench_carrier::run(&arguments),
        Command::Tenants(arguments) => tenants::run(&arguments),
        Command::PostCopy(arguments) => post_copy::run(arguments),
        Command::Soak(arguments) => soak::run(arguments),
        Command::Faults(arguments) => faults::run(arguments),
        Command::Fabric(arguments) => fabric::run(arguments),
        Command::Functions(arguments) => functions::run(&arguments),
        Command::Group(arguments) => group::run(arguments),
        Command::LabB(arguments) => lab_b::run(&arguments),
        Command::Package(arguments) => package::run(&arguments),
        Command::Pauses(arguments) => pauses::run(&arguments),
        Command::Protect(arguments) => protect::run(&arguments),
        Command::Trial(arguments) => trial::run(arguments),
        Command::Tracking(arguments) => tracking::run(&arguments),
        Command::Upgrade(arguments) => upgrade::run(&arguments),
        Command::Released(command) => released::run(command),
        Command::Semver(arguments) => semver::run(&arguments),
        Command::Silence(arguments) => silence::run(&arguments),
        Command::Simulate(arguments) => simulate::run(&arguments),
        Command::Verify(arguments) => verify::run(&arguments),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    #[test]
    fn the_trials_of_lab_b_are_commands_outside_and_inside() {
        for trial in super::lab_b::trials() {
            let inside = trial.iter().skip_while(|word| **word != "xtask");
            super::Arguments::try_parse_from(inside).unwrap();
            super::Arguments::try_parse_from(["xtask", "lab-b"].iter().chain(&trial)).unwrap();
        }
    }

    #[test]
    fn the_long_trials_are_commands() {
        let table = super::long::table::Table::read().unwrap();
        for row in table.rows().filter(|row| row.part.has_commands()) {
            let line = format!("xtask {}", row.name.replace("SEED", "1"));
            assert!(super::Arguments::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn every_command_line_in_the_manual_is_read() {
        rackferry_manual::is_read_by::<super::Arguments>(&["cargo xtask", "xtask"]);
    }
}
