//! `cargo xtask simulate`: many seeds, or one with a full trace.
#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::num::NonZero;
use std::process::ExitCode;
use std::thread;

use clap::Parser;
use rackferry_simulation::planted;
use rackferry_simulation::sweep::sweep;
use rackferry_simulation::{Bug, Report, replay};
use rackferry_text::print::{line, part};

/// Simulates the control plane in worlds with faults, and checks that its invariants hold.
#[derive(Parser)]
#[command(bin_name = "cargo xtask simulate")]
struct Arguments {
    /// How many seeds.
    #[arg(long, default_value_t = 10_000)]
    seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Run only the first seed, and print everything that happens.
    #[arg(long)]
    trace: bool,
    /// Threads; as many as there are cores unless it is given.
    #[arg(long)]
    threads: Option<usize>,
    /// Lines of the trace that are shown of a world that failed.
    #[arg(long, default_value_t = 60)]
    lines: usize,
    /// Plant this bug.
    #[arg(long, value_parser = planted::bug)]
    bug: Option<Bug>,
    /// Plant every bug in turn, and look for a seed that finds it; the one that found it last is
    /// tried first.
    #[arg(long)]
    planted: bool,
    /// With --planted: look for the first seed that finds each.
    #[arg(long, requires = "planted")]
    anew: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let bug = arguments.bug;
    if arguments.trace {
        let report = replay(arguments.seed, bug);
        line(report.trace.join("\n"));
        return verdict(&report);
    }
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = arguments.threads.unwrap_or(cores);
    if arguments.planted {
        return find_planted(threads, arguments.anew);
    }
    let sum = sweep(arguments.seed, arguments.seeds, threads, 5, bug);
    part(sum.coverage.to_string());
    line(format_args!(
        "{} seeds in {:.1} s on {threads} threads: {:.0} seeds a minute",
        sum.coverage.worlds,
        sum.took.as_secs_f64(),
        sum.per_minute()
    ));
    let mut code = ExitCode::SUCCESS;
    for failed in &sum.failed {
        let again = replay(failed.seed, bug);
        let from = again.trace.len().saturating_sub(arguments.lines);
        line(format_args!("\n{}", again.trace[from..].join("\n")));
        code = verdict(failed);
    }
    code
}

fn find_planted(threads: usize, anew: bool) -> ExitCode {
    let mut all = true;
    for (text, found) in planted::find_all(threads, anew) {
        line(text);
        all &= found;
    }
    if all { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn verdict(report: &Report) -> ExitCode {
    let Some(violation) = &report.violation else { return ExitCode::SUCCESS };
    line(format_args!(
        "seed {}: {} does not hold: {}",
        report.seed, violation.invariant, violation.what
    ));
    line(format_args!("again: cargo xtask simulate --seed {} --trace", report.seed));
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_command_line_in_the_manual_is_read() {
        rackferry_manual::is_read_by::<super::Arguments>(&["cargo xtask simulate"]);
    }
}
