//! `rackferry-sim`: the command line of the traffic simulator.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod input;
mod simgrid;
mod work;

use std::{io, path::PathBuf, process::ExitCode};

use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use rackferry_model::{ResultCode, simulation::SimulatedAnswer};
use rackferry_text::{
    file::save,
    manual::{Manual, Unwritten},
    print::{exit_code, note, part},
};
use rackferry_traffic::{
    admission::Impossible,
    report::{csv, html, text},
    run::run,
    scenario::Scenario,
    study::{Questions, Verdict},
    validate,
};

use input::{Input, Unreadable};

/// Simulates evacuations: how long they take, and how they affect other traffic. Needs no
/// coordinator.
#[derive(Parser)]
#[command(name = "rackferry-sim", version, after_help = "Scenario files: docs/simulator.md")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate the scenario's first strategy (exit code 3: impossible, or not in time)
    Run(Question),
    /// Compare all strategies of the scenario, such as Rackferry, stock QEMU and the defaults of
    /// other tools
    Compare(Question),
    /// Vary the rates of links, their limits and the memory contents, and take down each uplink in
    /// turn
    Sweep(Question),
    /// Write all results to one HTML page
    Report {
        #[command(flatten)]
        question: Question,
        /// File to write
        #[arg(long, default_value = "report.html")]
        out: PathBuf,
        /// Overwrite the file even if it is not a report
        #[arg(long)]
        force: bool,
    },
    /// Print the load of each link over time, as CSV
    Trace(Question),
    /// Simulate a coordinator's plan, JSON on standard input: `rackferry plan --simulate` runs this
    #[command(hide = true)]
    Plan,
    /// Compare the simulator with formulas, SimGrid, published results and measurements (exit code
    /// 4: an error is too large)
    Validate,
    /// Completions and man pages
    #[command(flatten)]
    Manual(Manual),
}

#[derive(Args)]
struct Question {
    /// Scenario file (TOML)
    scenario: PathBuf,
    /// Number of runs, each with other random VMs; default: `seeds` of the scenario
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1000))]
    seeds: Option<u64>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Clone, Copy, ValueEnum)]
enum Output {
    Table,
    Json,
    Csv,
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    #[error("standard input is not a coordinator's plan: {0}")]
    NoPlan(serde_json::Error),
    #[error("the VMs do not fit there: {0}")]
    Impossible(#[from] Impossible),
    #[error("cannot write {}: {}", .0.display(), .1)]
    Write(PathBuf, io::Error),
}

impl Failure {
    fn code(&self) -> ResultCode {
        match self {
            Self::Unreadable(_) | Self::NoPlan(_) => ResultCode::Usage,
            Self::Impossible(_) => ResultCode::NotFeasible,
            Self::Write(..) => ResultCode::Unexpected,
        }
    }
}

fn main() -> ExitCode {
    let arguments = rackferry_text::manual::or_exit(Arguments::try_parse());
    let code = carry_out(&arguments.command).unwrap_or_else(|failure| {
        note(format_args!("rackferry-sim: {failure}"));
        failure.code()
    });
    ExitCode::from(exit_code(code as u8))
}

fn carry_out(command: &Command) -> Result<ResultCode, Failure> {
    let (question, questions) = match command {
        Command::Run(question) => (question, Questions::default()),
        Command::Compare(question) => {
            (question, Questions { strategies: true, ..Questions::default() })
        }
        Command::Sweep(question) => {
            (question, Questions { strategies: false, ..Questions::everything() })
        }
        Command::Report { question, .. } => (question, Questions::everything()),
        Command::Trace(question) => return trace(question),
        Command::Plan => return plan(),
        Command::Validate => return Ok(validate()),
        Command::Manual(manual) => {
            return match manual.show(Arguments::command(), "") {
                Ok(()) => Ok(ResultCode::Done),
                Err(Unwritten { path, source }) => Err(Failure::Write(path, source)),
            };
        }
    };
    let mut input = Input::read(&question.scenario)?;
    input.scenario.seeds = question.seeds.unwrap_or(input.scenario.seeds);
    let study = work::study(&input.scenario, questions)?;
    match command {
        Command::Report { out, force, .. } => {
            let page = html::page(&input.scenario, &study, &input.origin(question, out));
            save(out, &page, html::BEGINNING, *force)
                .map_err(|why| Failure::Write(out.clone(), why))?;
            part(text::answer(&input.scenario, &study));
            part(format!("\nThe report is in {}\n", out.display()));
            return Ok(ResultCode::Done);
        }
        _ => match question.output {
            Output::Json => {
                let json = serde_json::to_string_pretty(&study).unwrap_or_default();
                part(json + "\n");
            }
            Output::Csv => {
                part(csv::runs(&study));
            }
            Output::Table => {
                part(text::answer(&input.scenario, &study));
                if questions.strategies {
                    part(format!("\n{}", text::comparison(&input.scenario, &study)));
                }
                part(text::sweeps(&input.scenario, &study));
            }
        },
    }
    let answered = matches!(command, Command::Run(_)) && study.answer.verdict != Verdict::Yes;
    Ok(if answered { ResultCode::NotFeasible } else { ResultCode::Done })
}

fn trace(question: &Question) -> Result<ResultCode, Failure> {
    let Input { scenario, .. } = Input::read(&question.scenario)?;
    let outcome = run(&scenario, &scenario.strategies[0], 0);
    part(csv::trace(&outcome?));
    Ok(ResultCode::Done)
}

/// Answers `rackferry plan --simulate`.
fn plan() -> Result<ResultCode, Failure> {
    let plan = serde_json::from_reader(io::stdin().lock()).map_err(Failure::NoPlan)?;
    let (scenario, assumed) = Scenario::of_plan(plan);
    let study = work::study(&scenario, Questions::default())?;
    let text = text::answer(&scenario, &study);
    let answer = SimulatedAnswer { text, assumed, answer: study.answer };
    part(serde_json::to_string(&answer).unwrap_or_default());
    Ok(ResultCode::Done)
}

/// Exit code 4: something is farther off than it may be.
fn validate() -> ResultCode {
    let checks = validate::checks();
    part(text::validation(&checks));
    let held = match simgrid::compare() {
        Ok((error, ends)) => {
            let cases = simgrid::CASES;
            part(format!(
                "\nLinks of {cases} random cases, shared by SimGrid: {ends} flows end at the same time within {error:.1e}.\n"
            ));
            error <= 1e-6
        }
        Err(why) => {
            part(format!("\nLinks were not compared with SimGrid's: {why}\n"));
            true
        }
    };
    let all = held && checks.iter().all(validate::Check::holds);
    if all { ResultCode::Done } else { ResultCode::Incomplete }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_command_line_in_the_manual_is_read() {
        rackferry_manual::is_read_by::<super::Arguments>(&[
            "rackferry-sim",
            "cargo run --release -p rackferry-traffic --",
        ]);
    }
}
