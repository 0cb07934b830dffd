//! `cargo xtask semver`.

use anyhow::Result;
use clap::Args;

use crate::run::{cargo, run as run_command};
use crate::setup::tools::SEMVER_CHECKS;

/// The crates that others build on, and those whose types they export (docs/api/rust.md).
const PROMISED: [&str; 4] =
    ["rackferry-client", "rackferry-group", "rackferry-model", "rackferry-proto"];

#[derive(Args)]
pub struct Arguments {
    /// The released commit to compare with.
    #[arg(long, value_name = "COMMIT")]
    from: String,
}

/// The workspace's `Cargo.toml` names the changes that are allowed.
pub fn run(Arguments { from }: &Arguments) -> Result<()> {
    SEMVER_CHECKS.install()?;
    // By its version alone, every release before 1.0 could break anything.
    let mut check = cargo(["semver-checks", "--release-type", "minor", "--default-features"]);
    check.args(["--baseline-rev", from]);
    run_command(check.args(PROMISED.iter().flat_map(|name| ["--package", name])))
}
