//! `cargo xtask quick`: the checks that need no root, no lab and no release build.

use std::fs;

use anyhow::Result;

use crate::run::{cargo, root, run as run_command, step};
use crate::{setup, verify};

/// Tests of pure crates that start QEMU, a browser or a C++ compiler.
const IMPURE: &str = "test(/^stream_replay::|browser::|simgrid/)";

/// Docs against code, format, lints, and the tests of pure crates: those of the simulation play a
/// few hundred seeds.
pub fn run() -> Result<()> {
    verify::consistency()?;
    verify::lints()?;
    setup::tools::NEXTEST.install()?;
    let mut tests = cargo(["nextest", "run", "--cargo-quiet", "-E", &format!("not ({IMPURE})")]);
    for package in pure_crates()? {
        tests.args(["--package", &package]);
    }
    step("tests", || run_command(&mut tests))
}

/// By the diagram of the architecture, which is checked against the crates.
fn pure_crates() -> Result<Vec<String>> {
    let page = fs::read_to_string(root().join("docs/ARCHITECTURE.md"))?;
    let name = |line: &str| Some(line.strip_suffix(" · pure]")?.split_once('[')?.1.to_owned());
    Ok(page.lines().filter_map(name).collect())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_simulation_is_pure_and_the_agent_is_not() {
        let pure = super::pure_crates().unwrap();
        assert!(pure.iter().any(|name| name == "rackferry-simulation"), "{pure:?}");
        assert!(!pure.iter().any(|name| name == "rackferry-agent"), "{pure:?}");
    }
}
