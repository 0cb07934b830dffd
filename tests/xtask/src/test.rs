//! `cargo xtask test`.

use std::process::Command;

use anyhow::Result;
use clap::Args;
use rackferry_tests::libvirt::untouched;

use crate::run::{cargo, run as run_command, step, target};
use crate::{lab_b, setup, simulate};

/// The daemons that labs start.
const DAEMONS: [&str; 3] = ["rackferry-agent", "rackferry-coordinator", "rackferry"];

/// The tests that also run on untouched hosts: comparisons with `virsh`, kills and power cuts.
const UNTOUCHED: &str = "binary(libvirt) & test(/every_kind_of_domain_moves|weights_are_raised|every_fault|targets_libvirtd|whatever_is_killed|an_ordinary_domain|^survive::/)";

#[derive(Args)]
pub struct Arguments {
    /// Also run the tests that are ignored, and the trials of Lab B. Takes hours.
    #[arg(long, conflicts_with = "rest")]
    long: bool,
    /// Run tests of libvirt on hosts that boot systemd, with libvirt's default settings and KSM.
    #[arg(long, conflicts_with = "long")]
    untouched: bool,
    /// Have labs start the daemons as they are shipped, for tests that measure.
    #[arg(long)]
    release: bool,
    /// Options of `cargo nextest run`; default: all tests that are not ignored.
    #[arg(last = true)]
    rest: Vec<String>,
}

/// Sets up, runs every test of the workspace, then the simulation's many seeds; or the tests that
/// are asked for.
pub fn run(arguments: &Arguments) -> Result<()> {
    step("set-up", if arguments.long { setup::for_long_tests } else { setup::for_tests })?;
    setup::tools::NEXTEST.install()?;
    // This builds the daemons, too, with assertions.
    let build = ["test", "--workspace", "--no-run", "--quiet"];
    step("building the tests", || run_command(&mut cargo(build)))?;
    if arguments.release {
        build_daemons()?;
    }
    if arguments.untouched {
        return on_untouched_hosts(arguments);
    }
    let mut tests = nextest(arguments)?;
    if arguments.long {
        tests.args(["--run-ignored", "all"]);
    }
    if arguments.long || !arguments.rest.is_empty() {
        tests.env("NEXTEST_PROFILE", "long");
    }
    step("tests", || run_command(tests.args(&arguments.rest)))?;
    if arguments.rest.is_empty() {
        step("examples", || run_command(&mut cargo(["test", "--workspace", "--doc", "--quiet"])))?;
        step("simulation", simulate::prove)?;
    }
    if arguments.long {
        on_untouched_hosts(arguments)?;
        step("Lab B", lab_b::run_all)?;
    }
    Ok(())
}

fn nextest(arguments: &Arguments) -> Result<Command> {
    let built = target().join(if arguments.release { "release" } else { "debug" });
    let mut tests = cargo(["nextest", "run", "--workspace"]);
    tests.env("RACKFERRY_BIN", std::env::var_os("RACKFERRY_BIN").unwrap_or_else(|| built.into()));
    tests.env(setup::promtool::VARIABLE, setup::promtool::ready()?);
    Ok(tests)
}

fn on_untouched_hosts(arguments: &Arguments) -> Result<()> {
    setup::hypervisor()?;
    let _ksm = untouched::Ksm::on()?;
    let mut tests = nextest(arguments)?;
    tests.env(untouched::VARIABLE, "1").env("NEXTEST_PROFILE", "long").args(&arguments.rest);
    if arguments.rest.is_empty() {
        tests.args(["--run-ignored", "all", "-E", UNTOUCHED]);
    }
    step("untouched hosts", || run_command(&mut tests))
}

/// What a bench needs: the machine set up, and the daemons built. Nothing is done if they are to be
/// taken as they are.
pub fn prepare(as_is: bool) -> Result<()> {
    if !as_is {
        setup::run()?;
        build_daemons()?;
    }
    Ok(())
}

/// Builds the daemons as they are shipped: benches and demos measure them.
pub fn build_daemons() -> Result<()> {
    run_command(cargo(["build", "--release", "--quiet"]).args(daemons()))
}

/// The daemons, as cargo wants them named.
pub fn daemons() -> impl Iterator<Item = &'static str> {
    DAEMONS.iter().flat_map(|name| ["--package", name])
}
