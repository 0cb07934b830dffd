//! The RPM of a staging folder, for RHEL 9 and its kin.

use std::fs;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, Result};

use super::contents::Package;
use crate::run::{quiet, root};

/// Makes it beside the folder. `architecture` is Debian's name.
pub fn pack(package: &Package, stage: &Path, version: &str, architecture: &str) -> Result<PathBuf> {
    let architecture = match architecture {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    };
    let control = fs::read_to_string(stage.join("DEBIAN/control"))?;
    let about = control.split_once("\nDescription: ").and_then(|(_, it)| it.split_once("\n "));
    let (summary, description) = about.context("a control file without a description")?;
    let name = format!("{}-{version}-1.{architecture}.rpm", package.name);
    let (work, sources) = (tempfile::tempdir()?, root().join("tests/xtask"));
    let macros = [
        format!("_topdir {}", work.path().display()),
        format!("_dbpath {}/db", work.path().display()),
        format!("_rpmdir {}/..", absolute(stage)?.display()),
        format!("_rpmfilename {name}"),
        "_buildhost localhost".to_owned(),
        format!("rf_name {}", package.name),
        format!("rf_version {version}"),
        format!("rf_summary {summary}"),
        format!("rf_description {}", description.replace('\n', "")),
        format!("rf_service {}", u8::from(package.service)),
        format!("rf_stage {}", absolute(stage)?.display()),
        format!("rf_scripts {}/debian", sources.display()),
    ];
    let mut build = Command::new("rpmbuild");
    build.args(["-bb", "--target", &format!("{architecture}-linux")]);
    build.args(macros.iter().flat_map(|one| ["--define", one]));
    quiet(build.arg(sources.join("rpm/package.spec")))?;
    Ok(stage.with_file_name(name))
}
