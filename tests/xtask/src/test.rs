//! `cargo xtask test`.

use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use rackferry_tests::libvirt::untouched;

use crate::long::{self, Choice, Part};
use crate::run::{cargo, quiet, run as run_command, step, target, when_idle};
use crate::{setup, simulate};

/// The daemons that labs start.
const DAEMONS: [&str; 3] = ["rackferry-agent", "rackferry-coordinator", "rackferry"];

/// The tests that also run on untouched hosts: comparisons with `virsh`, kills and power cuts.
const UNTOUCHED: &str = "test(/^libvirt::/) & test(/every_kind_of_domain_moves|weights_are_raised|every_fault|whatever_is_killed|an_ordinary_domain|::survive::/) | test(/^post_copy::(killed_keepers|an_upgrade)/)";

#[derive(Args)]
pub struct Arguments {
    /// Also run the tests and trials of tests/long.toml. Takes hours, unless parts are named.
    #[arg(long, value_name = "PART", num_args = 0.., value_delimiter = ',', conflicts_with = "rest")]
    long: Option<Vec<Part>>,
    /// Run only rows of tests/long.toml, those first that passed longest ago, for so long.
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["rest", "untouched"])]
    due: Option<u64>,
    /// With --due: leave out the rows that have never passed, whose times are estimates.
    #[arg(long, requires = "due")]
    proven: bool,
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

/// Sets up, runs every test of the workspace and the simulation's many seeds; or the tests that
/// are asked for.
pub fn run(arguments: &Arguments) -> Result<()> {
    step("set-up", setup::for_tests)?;
    setup::tools::NEXTEST.install()?;
    // This builds the daemons, too, with assertions.
    let build = ["test", "--workspace", "--no-run", "--quiet"];
    step("building the tests", || run_command(&mut cargo(build)))?;
    if arguments.release {
        build_daemons()?;
    }
    match arguments.long.as_deref() {
        Some([]) => long(arguments, Part::value_variants()),
        None if arguments.due.is_some() => long(arguments, Part::value_variants()),
        Some(parts) => long(arguments, parts),
        None if arguments.untouched => on_untouched_hosts(arguments),
        None if arguments.rest.is_empty() => ordinary(arguments),
        None => chosen(arguments, &arguments.rest),
    }
}

/// Labs often wait. The simulation and the examples have no time limits, and fill those gaps.
fn ordinary(arguments: &Arguments) -> Result<()> {
    let examples = cargo(["test", "--workspace", "--doc", "--quiet"]);
    let others = simulate::proofs().into_iter().chain([examples]);
    let others = thread::spawn(|| -> Result<String> {
        others.map(|command| quiet(&mut when_idle(&command))).collect()
    });
    step("tests", || run_command(&mut nextest(arguments)?))?;
    step("the rest of simulation and examples", || {
        print!("{}", others.join().expect("running a command does not panic")?);
        Ok(())
    })
}

fn chosen(arguments: &Arguments, options: &[String]) -> Result<()> {
    step("tests", || run_command(nextest(arguments)?.env("NEXTEST_PROFILE", "long").args(options)))
}

/// Runs all these parts, even if one fails.
fn long(arguments: &Arguments, parts: &[Part]) -> Result<()> {
    let is_whole = parts.contains(&Part::Ordinary) && arguments.due.is_none();
    let ordinary = if is_whole { ordinary(arguments) } else { Ok(()) };
    let within = arguments.due.map(|minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let choice = Choice { parts, within, is_only_proven: arguments.proven };
    let rows = long::run(&choice, || nextest(arguments));
    ordinary.and(rows)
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
