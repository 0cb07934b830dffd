//! The rackferry command line.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod args;
mod assessment;
mod command;
mod dashboard;
mod exit;
mod limit;
mod loads;
mod plan_file;
mod progress;
mod render;
mod units;
mod waits;

use std::process::ExitCode;

use args::{Args, Output};
use exit::{Code, Failure};
use rackferry_text::{manual, print};

fn main() -> ExitCode {
    let args = manual::or_exit(Args::read(std::env::args_os()));
    let output = args.output;
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return exit(report(&Failure::Io(error), output)),
    };
    match runtime.block_on(command::run(args)) {
        Ok(code) => exit(code),
        Err(failure) => exit(report(&failure, output)),
    }
}

fn exit(code: Code) -> ExitCode {
    ExitCode::from(print::exit_code(code as u8))
}

/// Says what went wrong, the way the output is read.
fn report(failure: &Failure, output: Output) -> Code {
    let is_told = match output {
        Output::Json => print::line(render::json::failure(failure)),
        Output::Ndjson => print::line(render::json::line(&render::json::failure(failure))),
        Output::Table => false,
    };
    if !is_told {
        print::note(format_args!("rackferry: {}", failure.text()));
    }
    failure.code()
}
