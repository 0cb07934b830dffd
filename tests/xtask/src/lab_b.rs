//! `cargo xtask lab-b`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use rackferry_tests::lab_b::{self, Job, Options};

use crate::run::{run as run_command, step, target};
use crate::test::build_daemons;
use crate::{setup, tracking};

/// Domains of libvirt with KVM.
const DOMAINS: &str = "--memory 6144 --module tun -- xtask trial --libvirt --accel kvm --hosts 1 --vms-per-host 1 --memory 96 --moves 2";
/// The arguments of `--all`, in two parts each.
const ALL: [[&str; 2]; 6] = [
    ["", DOMAINS],
    ["--apparmor", DOMAINS],
    ["--soft-roce", "-- xtask fabric"],
    ["--soft-roce", "-- xtask fabric --core faults"],
    ["--vfs", "-- xtask functions --moves 4"],
    ["--vfs --memory 6144", "-- xtask functions --libvirt --moves 4"],
];

#[derive(Args)]
pub struct Arguments {
    /// Memory of the emulated machine, MiB; files written there take memory, too.
    #[arg(long, default_value_t = 4096)]
    memory: u32,
    /// CPUs of the emulated machine.
    #[arg(long, default_value_t = 2)]
    cpus: u32,
    /// Time limit, seconds.
    #[arg(long, default_value_t = 1800, value_name = "SECONDS")]
    limit: u64,
    /// Folder shared with the machine, for results and its logs if it fails; default:
    /// `target/lab-b`.
    #[arg(long, value_name = "DIR")]
    results: Option<PathBuf>,
    /// Kernel module to load, in addition to KVM's; repeatable.
    #[arg(long = "module", value_name = "NAME")]
    modules: Vec<String>,
    /// Add an RDMA device, `rxe0` (Soft-RoCE), reachable only inside the machine.
    #[arg(long)]
    soft_roce: bool,
    /// Have AppArmor confine domains of libvirt.
    #[arg(long)]
    apparmor: bool,
    /// Add two network cards with a virtual function for VMs each, `pf0` and `pf1`, and the end of
    /// their wires, `wire0`.
    #[arg(long)]
    vfs: bool,
    /// Run every trial that needs this machine, one after the other.
    #[arg(long, exclusive = true)]
    all: bool,
    /// Command to run; `xtask` is this program.
    #[arg(last = true, required_unless_present = "all")]
    command: Vec<OsString>,
}

/// Sets up, builds, runs the command inside and ends with its exit code.
pub fn run(arguments: &Arguments) -> Result<()> {
    if arguments.all {
        return run_all();
    }
    setup::run_lab_b()?;
    if std::env::var_os("RACKFERRY_BIN").is_none() {
        build_daemons()?;
        if arguments.command.iter().any(|word| word.to_string_lossy().contains("tracking")) {
            tracking::build()?;
        }
    }
    let results = arguments.results.clone().unwrap_or_else(|| target().join("lab-b"));
    let options = Options {
        memory_mib: arguments.memory,
        cpus: arguments.cpus,
        modules: arguments.modules.clone(),
        soft_roce: arguments.soft_roce,
        apparmor: arguments.apparmor,
        vfs: arguments.vfs,
        ..Options::of(results, Duration::from_secs(arguments.limit))
    };
    let code = lab_b::run(&options, &job(&arguments.command)?)?;
    if code != 0 {
        std::process::exit(code);
    }
    Ok(())
}

/// The arguments of each trial.
pub fn trials() -> impl Iterator<Item = Vec<&'static str>> {
    ALL.iter().map(|parts| parts.iter().flat_map(|part| part.split_whitespace()).collect())
}

/// Runs every trial that needs Lab B.
pub fn run_all() -> Result<()> {
    for trial in trials() {
        let mut command = Command::new(std::env::current_exe()?);
        step(&trial.join(" "), || run_command(command.arg("lab-b").args(&trial)))?;
    }
    Ok(())
}

/// The command with our own programs in its path, and nothing to build: the compiler would be
/// emulated.
fn job(command: &[OsString]) -> Result<Job> {
    let own = std::env::current_exe()?;
    let mut path = own.parent().context("xtask lies in no folder")?.as_os_str().to_owned();
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap_or_default());
    let programs =
        std::env::var_os("RACKFERRY_BIN").unwrap_or_else(|| target().join("release").into());
    Ok(Job::here(command)?.variable("PATH", path).variable("RACKFERRY_BIN", programs))
}
