//! `cargo xtask test`.

use anyhow::Result;
use clap::Args;

use crate::run::{cargo, run as run_command, step, target};
use crate::{lab_b, setup, simulate};

/// The daemons that labs start.
const DAEMONS: [&str; 3] = ["rackferry-agent", "rackferry-coordinator", "rackferry"];

#[derive(Args)]
pub struct Arguments {
    /// Also run the tests that are ignored, and the trials of Lab B. Takes hours.
    #[arg(long, conflicts_with = "rest")]
    long: bool,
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
    setup::nextest()?;
    // This builds the daemons, too, with assertions.
    let build = ["test", "--workspace", "--no-run", "--quiet"];
    step("building the tests", || run_command(&mut cargo(build)))?;
    if arguments.release {
        build_daemons()?;
    }
    let built = target().join(if arguments.release { "release" } else { "debug" });
    let mut tests = cargo(["nextest", "run", "--workspace"]);
    tests.env("RACKFERRY_BIN", std::env::var_os("RACKFERRY_BIN").unwrap_or_else(|| built.into()));
    tests.env(setup::promtool::VARIABLE, setup::promtool::ready()?);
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
        step("Lab B", lab_b::run_all)?;
    }
    Ok(())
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
