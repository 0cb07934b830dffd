//! The tests and trials that take too long for every change. `tests/long.toml` lists them.

pub mod table;

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::Deserialize;

use crate::run::{quiet, root, run as run_command, step};
use crate::setup;
use table::{Row, Table};

/// Stands for a new number in each run of a trial.
const FRESH_SEED: &str = "SEED";

/// Rows that need the same set-up. The order is that of their cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// What `cargo xtask test` runs.
    Ordinary,
    /// Tests that are ignored only for their time.
    Labs,
    /// Slurm and fence agents.
    Rest,
    /// Ceph, iSCSI and Open vSwitch.
    Network,
    /// Real guests, untouched hosts, other releases of libvirt.
    Libvirt,
    /// As `--untouched`.
    Untouched,
    /// OpenStack.
    Managers,
    /// KVM, RDMA, virtual functions and NFS in Lab B.
    Emulated,
    /// Packages on machines that boot Debian, and under SELinux.
    Packages,
    /// Commands that inject faults, try fresh seeds, or run two versions together.
    Trials,
}

impl Part {
    /// Its rows are commands of `cargo xtask`; those of the other parts are tests.
    pub fn has_commands(self) -> bool {
        matches!(self, Self::Untouched | Self::Trials)
    }

    /// Provides what it needs beyond the ordinary tests.
    fn set_up(self) -> Result<()> {
        match self {
            Self::Ordinary | Self::Labs | Self::Untouched | Self::Trials => Ok(()),
            Self::Emulated => setup::run_lab_b().and_then(|()| setup::hypervisor()),
            Self::Packages => setup::for_selinux().and_then(|_| setup::for_machines()),
            Self::Libvirt => setup::for_real_guests().and_then(|()| setup::for_other_libvirts()),
            Self::Network => setup::for_network(),
            Self::Managers => setup::for_nova(),
            Self::Rest => setup::slurm().and_then(|()| setup::fencing()),
        }
    }
}

/// Which rows to run.
pub struct Choice<'a> {
    pub parts: &'a [Part],
    /// No row begins that would end later than this after the first one began.
    pub within: Option<Duration>,
    /// Leave out the rows that have never passed.
    pub is_only_proven: bool,
}

/// Runs rows, those first that passed longest ago, and records each that passes. `nextest` makes
/// the command that runs tests. A failure does not stop the other rows.
pub fn run(choice: &Choice<'_>, nextest: impl Fn() -> Result<Command>) -> Result<()> {
    let began = Instant::now();
    let mut rows = Table::read()?.oldest_first(date_of);
    rows.retain(|row| choice.parts.contains(&row.part));
    rows.retain(|row| row.passed.is_some() || !choice.is_only_proven);
    let mut failed = Vec::new();
    for row in rows {
        let end = began.elapsed() + Duration::from_secs(row.seconds);
        if choice.within.is_some_and(|limit| end > limit) {
            continue;
        }
        if let Err(error) = step(&row.name, || run_row(&row, &nextest)) {
            eprintln!("{error:#}");
            failed.push(row.name);
        }
    }
    ensure!(failed.is_empty(), "these rows of tests/long.toml failed:\n  {}", failed.join("\n  "));
    Ok(())
}

fn run_row(row: &Row, nextest: impl Fn() -> Result<Command>) -> Result<()> {
    row.part.set_up()?;
    let mut command;
    if row.part.has_commands() {
        let seed = SystemTime::UNIX_EPOCH.elapsed()?.as_secs().to_string();
        command = Command::new(std::env::current_exe()?);
        command.args(row.name.replace(FRESH_SEED, &seed).split(' '));
    } else {
        command = nextest()?;
        command.args(["--run-ignored=only", "-E", &format!("test(/(^|::){}$/)", row.name)]);
        // With `CI`, a test that skips itself fails, so it is not recorded as passed.
        command.env("NEXTEST_PROFILE", "long").env("CI", "true");
    }
    let commit = clean_commit()?;
    let began = Instant::now();
    run_command(&mut command)?;
    match commit {
        Some(commit) if clean_commit()?.as_ref() == Some(&commit) => {
            Table::record(&row.name, began.elapsed().as_secs().max(1), &commit)
        }
        _ => {
            eprintln!("{} passed, but is not recorded: commit your changes first", row.name);
            Ok(())
        }
    }
}

fn git(arguments: &[&str]) -> Result<String> {
    quiet(Command::new("git").current_dir(root()).args(arguments)).map(|out| out.trim().to_owned())
}

/// The commit that is checked out, unless a file other than the table differs from it.
fn clean_commit() -> Result<Option<String>> {
    if !root().join(".git").exists() {
        return Ok(None);
    }
    let changed = git(&["status", "--porcelain", "--", ".", &format!(":!{}", table::PATH)])?;
    changed.is_empty().then(|| git(&["rev-parse", "--short=8", "HEAD"])).transpose()
}

/// The time of a commit; none if this clone lacks it, so that its rows run first.
fn date_of(commit: &str) -> Option<u64> {
    git(&["show", "--no-patch", "--format=%ct", commit]).ok()?.parse().ok()
}

/// Refuses a release while a row has not passed since the release before it.
pub fn check_release(previous: &str) -> Result<()> {
    let since = date_of(previous).with_context(|| format!("this clone lacks {previous}"))?;
    let rows = Table::read()?.oldest_first(date_of).into_iter();
    let old = rows.filter(|row| row.passed.as_deref().and_then(date_of) < Some(since));
    let old: Vec<_> = old.map(|row| row.name).collect();
    ensure!(
        old.is_empty(),
        "these rows of {} have not passed since {previous}; run cargo xtask test --due MINUTES:\n  {}",
        table::PATH,
        old.join("\n  ")
    );
    Ok(())
}

/// The newest commit that `tests/released` has.
pub fn last_release() -> Result<String> {
    let folders = rackferry_tests::released::commits()?;
    let commits = folders.iter().filter_map(|folder| folder.file_name()?.to_str());
    commits.max_by_key(|commit| date_of(commit)).map(str::to_owned).context("nothing is released")
}
