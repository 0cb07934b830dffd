//! Subcommands of cargo that rustup does not bring.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::run::{cargo, quiet};

pub const NEXTEST: Tool = Tool {
    name: "cargo-nextest",
    version: "0.9.132",
    check: &["nextest", "show-config", "version"],
};
pub const DENY: Tool =
    Tool { name: "cargo-deny", version: "0.19.0", check: &["deny", "--version"] };
/// It reads the output of rustdoc, so a newer Rust may need a newer version.
pub const SEMVER_CHECKS: Tool =
    Tool { name: "cargo-semver-checks", version: "0.52.0", check: &["semver-checks", "--version"] };

pub struct Tool {
    name: &'static str,
    version: &'static str,
    /// Arguments of cargo that succeed if the tool is usable.
    check: &'static [&'static str],
}

impl Tool {
    /// Installs the tool beside cargo's other programs, unless it is installed.
    pub fn install(&self) -> Result<()> {
        let Self { name, version, .. } = *self;
        if self.check().is_ok() {
            return Ok(());
        }
        if quiet(Command::new("micromamba").arg("--version")).is_ok() {
            match self.download() {
                Ok(()) => return Ok(()),
                Err(error) => eprintln!("set-up: no {name} from conda-forge: {error:#}"),
            }
        }
        println!("set-up: building {name} {version}");
        let mut install = cargo(["install", "--locked", "--debug", "--force", name]);
        quiet(install.args(["--version", version]).env("CARGO_PROFILE_DEV_DEBUG", "false"))
            .map(drop)
    }

    fn check(&self) -> Result<()> {
        quiet(&mut cargo(self.check)).map(drop)
    }

    /// conda-forge's build saves minutes of compiling.
    fn download(&self) -> Result<()> {
        let Self { name, version, .. } = *self;
        println!("set-up: downloading {name} {version}");
        let folder = tempfile::tempdir()?;
        let prefix = folder.path().join(name);
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--channel", "conda-forge", "--prefix"]).arg(&prefix);
        quiet(create.arg(format!("{name}={version}")))?;
        let home = PathBuf::from(std::env::var_os("CARGO_HOME").context("CARGO_HOME is not set")?);
        std::fs::copy(prefix.join("bin").join(name), home.join("bin").join(name))?;
        self.check()
    }
}
