//! The test runner.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::run::{cargo, quiet};

const VERSION: &str = "0.9.132";

/// Installs cargo-nextest beside cargo's other programs, unless it is installed.
pub fn nextest() -> Result<()> {
    if check().is_ok() {
        return Ok(());
    }
    if quiet(Command::new("micromamba").arg("--version")).is_ok() {
        match download() {
            Ok(()) => return Ok(()),
            Err(error) => eprintln!("set-up: no cargo-nextest from conda-forge: {error:#}"),
        }
    }
    println!("set-up: building cargo-nextest {VERSION}");
    let mut install = cargo(["install", "--locked", "--debug", "--force", "cargo-nextest"]);
    quiet(install.args(["--version", VERSION]).env("CARGO_PROFILE_DEV_DEBUG", "false")).map(drop)
}

fn check() -> Result<()> {
    quiet(&mut cargo(["nextest", "show-config", "version"])).map(drop)
}

/// conda-forge's build saves minutes of compiling.
fn download() -> Result<()> {
    println!("set-up: downloading cargo-nextest {VERSION}");
    let folder = tempfile::tempdir()?;
    let prefix = folder.path().join("nextest");
    let mut create = Command::new("micromamba");
    create.args(["create", "--yes", "--channel", "conda-forge", "--prefix"]).arg(&prefix);
    quiet(create.arg(format!("cargo-nextest={VERSION}")))?;
    let home = PathBuf::from(std::env::var_os("CARGO_HOME").context("CARGO_HOME is not set")?);
    std::fs::copy(prefix.join("bin/cargo-nextest"), home.join("bin/cargo-nextest"))?;
    check()
}
