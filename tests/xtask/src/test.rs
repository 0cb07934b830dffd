//! `cargo xtask test`.

use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use rackferry_tests::libvirt::untouched;

use crate::long::{self, Choice, Part};
use crate::run::{cargo, quiet, run as run_command, step, target, when_idle};
use crate::{setup, simulate, verify};

/// The daemons that labs start.
const DAEMONS: [&str; 3] = ["rackferry-agent", "rackferry-coordinator", "rackferry"];

/// The tests that also run on untouched hosts: comparisons with `virsh`, kills and power cuts.
const UNTOUCHED: &str = "test(/^libvirt::/) & test(/every_kind_of_domain_moves|weights_are_raised|every_fault|whatever_is_killed|an_ordinary_domain|::survive::/) | test(/^post_copy::(killed_guards|an_upgrade)/)";

/// The simulation's tests only compute, in virtual time, so a whole run leaves them to the gaps.
/// Unlike its release build, they check overflows and debug assertions.
const SEEDS: &str = "seeds";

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
    /// Run `verify` first. The simulation then also uses the CPU time that `verify` leaves.
    #[arg(long)]
    verify: bool,
    /// Options of `cargo nextest run`; default: all tests that are not ignored.
    #[arg(last = true)]
    rest: Vec<String>,
}

impl Arguments {
    /// Whether all tests run that are not ignored, with the simulation and the examples.
    fn is_whole(&self) -> bool {
        let has_ordinary = match self.long.as_deref() {
            Some(parts) => parts.is_empty() || parts.contains(&Part::Ordinary),
            None => !self.untouched && self.rest.is_empty(),
        };
        has_ordinary && self.due.is_none()
    }
}

/// Commands without time limits, which run on the CPU time that downloads, the tails of builds and
/// waiting labs leave.
struct InGaps(JoinHandle<Result<String>>);

impl InGaps {
    fn start<const N: usize>(commands: [Command; N]) -> Self {
        let run = |command: &Command| quiet(&mut when_idle(command));
        Self(thread::spawn(move || commands.iter().map(run).collect()))
    }

    fn finish(self) -> Result<()> {
        print!("{}", self.0.join().expect("running a command does not panic")?);
        Ok(())
    }
}

/// Sets up, runs every test of the workspace and the simulation's many seeds; or the tests that
/// are asked for.
pub fn run(arguments: &Arguments) -> Result<()> {
    let simulation = arguments.is_whole().then(|| InGaps::start(simulate::proofs()));
    if arguments.verify {
        step("verify", || verify::run(&verify::Arguments::default()))?;
    }
    step("set-up", setup::for_tests)?;
    setup::tools::NEXTEST.install()?;
    // This builds the daemons, too, with assertions.
    let build = ["test", "--workspace", "--no-run", "--quiet"];
    step("building the tests", || run_command(&mut cargo(build)))?;
    if arguments.release {
        build_daemons()?;
    }
    let ordinary = simulation.map_or(Ok(()), |simulation| ordinary(arguments, simulation));
    // The long parts run even if an ordinary test has failed.
    let others = match arguments.long.as_deref() {
        Some([]) => long(arguments, Part::value_variants()),
        None if arguments.due.is_some() => long(arguments, Part::value_variants()),
        Some(parts) => long(arguments, parts),
        None if arguments.untouched => on_untouched_hosts(arguments),
        None if arguments.rest.is_empty() => Ok(()),
        None => chosen(arguments, &arguments.rest),
    };
    ordinary.and(others)
}

fn ordinary(arguments: &Arguments, simulation: InGaps) -> Result<()> {
    let examples = InGaps::start([cargo(["test", "--workspace", "--doc", "--quiet"])]);
    let seeds = InGaps::start([cargo(["test", "--workspace", "--test", SEEDS, "--quiet"])]);
    let others = format!("not binary(={SEEDS})");
    step("tests", || run_command(nextest(arguments)?.args(["-E", &others])))?;
    step("the rest of the simulation's tests", || seeds.finish())?;
    step("the rest of the simulation", || simulation.finish())?;
    step("the rest of the examples", || examples.finish())
}

fn chosen(arguments: &Arguments, options: &[String]) -> Result<()> {
    step("tests", || run_command(nextest(arguments)?.env("NEXTEST_PROFILE", "long").args(options)))
}

/// Runs the rows of all these parts, even if one fails.
fn long(arguments: &Arguments, parts: &[Part]) -> Result<()> {
    let within = arguments.due.map(|minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let choice = Choice { parts, within, is_only_proven: arguments.proven };
    long::run(&choice, || nextest(arguments))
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

#[cfg(test)]
mod tests {
    use clap::Parser;

    #[test]
    fn all_ordinary_tests_run_unless_others_are_chosen() {
        for (options, is_whole) in [
            ("", true),
            ("--verify", true),
            ("--long", true),
            ("--long ordinary,labs", true),
            ("--long labs", false),
            ("--due 5", false),
            ("--untouched", false),
            ("-- name", false),
        ] {
            let words = ["xtask", "test"].into_iter().chain(options.split_whitespace());
            let parsed = crate::Arguments::try_parse_from(words).unwrap();
            let crate::Command::Test(arguments) = parsed.command else { panic!("{options}") };
            assert_eq!(arguments.is_whole(), is_whole, "{options}");
        }
    }
}
