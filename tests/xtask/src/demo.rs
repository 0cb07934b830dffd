//! `cargo xtask demo`.

use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use clap::Args;
use rackferry_tests::bench::evacuate::demo;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::trials::{cloud, dashboard, nova, protect};
use rustix::time::{ClockId, clock_gettime};

use crate::run::{cargo, step, target};
use crate::setup;

/// What the demo starts.
const DAEMONS: [&str; 3] = ["rackferry-agent", "rackferry-coordinator", "rackferry"];
/// The first build is most of the demo's time. None of these rebuilds a dependency of this program.
const PROFILE: [&str; 8] = [
    "debug=false",
    "incremental=false",
    "debug-assertions=false",
    "overflow-checks=false",
    "package.'*'.debug-assertions=true",
    "package.'*'.overflow-checks=true",
    "package.redb.opt-level=0",
    "package.rustls.opt-level=0",
];

#[derive(Args)]
pub struct Arguments {
    /// Evacuate domains of libvirt, and compare with libvirt's own migration.
    #[arg(long)]
    libvirt: bool,
    /// Protect a VM instead, and kill its host while a client talks to it.
    #[arg(long, conflicts_with = "libvirt")]
    protect: bool,
    /// Evacuate servers of OpenStack instead, and compare with Nova alone.
    #[arg(long, conflicts_with_all = ["libvirt", "protect"])]
    nova: bool,
    /// Keep a site up instead, with its dashboard, until Ctrl-C.
    #[arg(long, conflicts_with_all = ["libvirt", "protect", "nova"])]
    dashboard: bool,
    /// With --nova: the rates of the link between the racks.
    #[arg(long, value_delimiter = ',', default_value = "100mbit", requires = "nova")]
    core: Vec<Rate>,
    /// With --nova: try zones, projects and faults of the cloud instead.
    #[arg(long, requires = "nova", conflicts_with = "core")]
    trials: bool,
}

/// Shows one evacuation beside what stock QEMU does. Daemons are built while packages are
/// downloaded.
pub fn run(arguments: &Arguments) -> Result<()> {
    let given = std::env::var_os("RACKFERRY_BIN").map(PathBuf::from);
    let building = if given.is_none() { Some(begin_build()?) } else { None };
    step("set-up", setup::for_guests)?;
    if arguments.libvirt {
        step("libvirt", setup::for_domains)?;
    }
    if arguments.nova {
        step("OpenStack", setup::for_nova)?;
    }
    step("building the daemons", || building.map_or(Ok(()), finish))?;
    let programs = given.unwrap_or_else(|| target().join("debug"));
    if arguments.trials {
        return step("the trials", || cloud::run(programs));
    }
    if arguments.nova {
        return step("the demo", || nova::compare(programs, &arguments.core));
    }
    if arguments.dashboard {
        return dashboard::demo(programs);
    }
    if arguments.protect {
        println!(
            "A client counts a VM's answers over one TCP connection. Then the VM's host dies."
        );
        let mut options = protect::Options::of(true, &[protect::Fault::Host]);
        options.settings.programs = programs;
        return step("the demo", || protect::run(&options));
    }
    let say = |what: &str| println!("\n== {what}");
    let shown = step("the demo", || demo::run(programs, arguments.libvirt, say))?;
    println!("{shown}\n{} s in all.", seconds_since_start()?);
    Ok(())
}

/// cargo replaces itself by this program, so the age of the process includes the build.
fn seconds_since_start() -> Result<u64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let start = stat.rsplit(')').next().and_then(|fields| fields.split_whitespace().nth(19));
    let ticks: u64 = start.context("no start time in /proc/self/stat")?.parse()?;
    let now = clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs();
    Ok(now.saturating_sub(ticks / rustix::param::clock_ticks_per_second()))
}

/// Begins to build the daemons in the profile of the tests, which has most of their dependencies
/// already. RDMA and what it is built with are left out.
fn begin_build() -> Result<Child> {
    let mut build: Command = cargo(["build", "--quiet", "--no-default-features"]);
    build.args(PROFILE.map(|setting| format!("--config=profile.dev.{setting}")));
    build.args(DAEMONS.iter().flat_map(|name| ["--bin", name]));
    build.spawn().context("cannot start cargo")
}

fn finish(mut build: Child) -> Result<()> {
    let status = build.wait()?;
    ensure!(status.success(), "cargo build ended with {status}");
    Ok(())
}
