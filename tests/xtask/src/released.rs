//! `cargo xtask released`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use rackferry_tests::{released, runs_here};

use crate::{long, upgrade};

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
    if !untested {
        long::check_release(&long::last_release()?)?;
    }
    ensure!(runs_here("released"), "this machine cannot run QEMUs as other users");
    let programs = programs.map_or_else(|| upgrade::build(&from), Ok)?;
    released::record(&from, &programs)
}
