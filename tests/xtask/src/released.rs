//! `cargo xtask released`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use rackferry_tests::{released, runs_here};

use crate::run::{quiet, root};
use crate::{long, upgrade};

type Version = [u32; 3];

/// The programs of the releases up to this one all say 0.1.0.
const LAST_UNNUMBERED: Version = [0, 5, 0];

#[derive(Subcommand)]
pub enum Released {
    /// Record a commit's files and commands in tests/released/COMMIT; the test `released` then
    /// checks that they keep working.
    Record(Record),
}

#[derive(Args)]
pub struct Record {
    /// Commit to record.
    #[arg(long, value_name = "COMMIT")]
    from: String,
    /// Folder with the commit's daemons, if they are built already.
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
    /// Record a commit that is released already, although long tests have not passed on it.
    #[arg(long)]
    untested: bool,
}

pub fn run(Released::Record(Record { from, programs, untested }): Released) -> Result<()> {
    if !released::folder().join(&from).exists() {
        has_risen(version_at(&long::last_release()?)?, version_at(&from)?)?;
    }
    if !untested {
        long::check_release(&long::last_release()?)?;
    }
    ensure!(runs_here("released"), "this machine cannot run QEMUs as other users");
    let programs = programs.map_or_else(|| upgrade::build(&from), Ok)?;
    released::record(&from, &programs)
}

fn version_at(commit: &str) -> Result<Version> {
    let manifest = format!("{commit}:Cargo.toml");
    let text = quiet(Command::new("git").args(["show", &manifest]).current_dir(root()))?;
    version_in(&text).with_context(|| format!("{manifest} has no version such as 0.6.0"))
}

fn version_in(manifest: &str) -> Option<Version> {
    let package = manifest.split_once("[workspace.package]")?.1;
    let version = package.lines().find_map(|line| line.strip_prefix("version = "))?;
    let numbers = version.trim_matches('"').split('.').map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()
}

/// Operators, `doctor` and package managers tell releases apart by their versions.
fn has_risen(last: Version, next: Version) -> Result<()> {
    let last = last.max(LAST_UNNUMBERED);
    let [before, now] = [last, next].map(|it| it.map(|number| number.to_string()).join("."));
    ensure!(next > last, "version {now} is not above {before}: raise it in Cargo.toml first");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_needs_a_higher_version() {
        let own = version_in(include_str!("../../../Cargo.toml")).unwrap();
        assert_eq!(own.map(|number| number.to_string()).join("."), env!("CARGO_PKG_VERSION"));
        assert!(
            has_risen([0, 1, 0], [0, 6, 0]).is_ok() && has_risen([0, 9, 0], [0, 10, 0]).is_ok()
        );
        assert!(
            has_risen([0, 6, 0], [0, 6, 0]).is_err() && has_risen([0, 1, 0], [0, 2, 0]).is_err()
        );
    }
}
