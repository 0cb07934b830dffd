//! `cargo xtask simulate`.

use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::run::{cargo, run as run_command};

#[derive(Args)]
pub struct Arguments {
    /// Options of the simulation: `--seeds N`, `--seed S`, `--trace` and others.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<String>,
}

/// Builds the simulation for speed and runs it; an error if an invariant does not hold.
pub fn run(arguments: &Arguments) -> Result<()> {
    run_command(simulation().args(&arguments.rest))
}

/// What a build must show: 10,000 seeds hold, and planted bugs are found.
pub fn proofs() -> [Command; 2] {
    let mut planted = simulation();
    planted.arg("--planted");
    [simulation(), planted]
}

fn simulation() -> Command {
    let package = ["--package", "rackferry-simulation", "--features", "planted-bugs"];
    let mut command = cargo(["run", "--release", "--quiet"]);
    command.args(package).arg("--");
    command
}
