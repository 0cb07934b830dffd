//! `cargo xtask verify`: all checks that change nothing.

mod diagram;
mod domains;
mod layers;
mod limits;
mod metadata;
mod one_place;
mod rustdoc;
mod unlisted;
mod unused;
mod watching;

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::run::{cargo, quiet, root, run as run_command, step};
use crate::setup::{libraries, linter, promtool, tools};

const SCRIPTS: &[&str] = &[
    ".ci/run",
    "docs/examples/fence/fence-ipmi",
    "docs/examples/jobs/slurm",
    "docs/examples/manager/virsh-driver",
    "rack-agent/src/host/storage/shared/keep_mount.sh",
    "rack-agent/src/libvirt/boot_bar/hook.sh",
    "rack-agent/src/protection/keep_tap.sh",
    "tests/nova/control.sh",
    "tests/nova/install.sh",
    "tests/nova/qemu.sh",
    "tests/real/data.sh",
    "tests/real/files/usr/local/bin/build-jobs",
    "tests/real/lean.sh",
    "tests/real/system.sh",
    "tests/src/trials/protect/install.sh",
    "tests/selinux/disk.sh",
    "tests/selinux/trial.sh",
    "tests/src/libvirt/certify.sh",
    "tests/support/isolated.sh",
    "tests/tests/libvirt/spoilt/tools.sh",
    "tests/tests/recover/nfs3.sh",
    "tests/xtask/check-docs.sh",
    "tests/xtask/debian/no-vms",
    "tests/xtask/debian/postinst",
    "tests/xtask/debian/postrm",
    "tests/xtask/debian/prerm",
];

/// Users copy these, so they are also checked for their types.
const PYTHON_EXAMPLES: &[&str] = &["docs/examples/balancer/balancer.py"];
const PYTHON: &[&str] = &["migrator/tests/replication/reader.py"];

#[derive(Args, Default)]
pub struct Arguments {
    /// Check security advisories too; needs the network.
    #[arg(long)]
    deny: bool,
    /// Only what needs no compiler: docs against code, and unused dependencies.
    #[arg(long)]
    docs: bool,
}

/// Docs against code, format, lints, documentation and dependencies.
pub fn run(arguments: &Arguments) -> Result<()> {
    step("docs against code", consistency)?;
    step("the rules of alerts", alerts)?;
    if arguments.docs {
        return Ok(());
    }
    step("scripts", scripts)?;
    step("the dashboard's scripts", page)?;
    lints()?;
    step("rustdoc", rustdoc::check)?;
    step("dependencies", || dependencies(arguments.deny))
}

fn alerts() -> Result<()> {
    let promtool = promtool::ready()?;
    for (verb, file) in [("check", watching::RULES), ("test", watching::TESTS)] {
        quiet(Command::new(&promtool).args([verb, "rules"]).arg(root().join(file)))?;
    }
    Ok(())
}

fn scripts() -> Result<()> {
    linter("shellcheck")?;
    run_command(Command::new("shellcheck").args(SCRIPTS).current_dir(root()))?;
    linter("flake8")?;
    let mut flake8 = Command::new("flake8");
    flake8.arg("--max-line-length=100").args(PYTHON).args(PYTHON_EXAMPLES);
    run_command(flake8.current_dir(root()))?;
    linter("mypy")?;
    // gRPC and the generated messages come without types.
    let strict = ["--strict", "--ignore-missing-imports", "--cache-dir=/dev/null"];
    run_command(Command::new("mypy").args(strict).args(PYTHON_EXAMPLES).current_dir(root()))
}

fn dependencies(with_advisories: bool) -> Result<()> {
    tools::DENY.install()?;
    let mut deny = cargo(["deny", "--workspace", "check", "licenses", "bans", "sources"]);
    quiet(deny.args(with_advisories.then_some("advisories"))).map(drop)
}

/// tsc, with the types of docs/openapi.json, and eslint.
fn page() -> Result<()> {
    quiet(Command::new("npm").arg("--version")).context("install Node.js 26 or later")?;
    let install = ["ci", "--engine-strict", "--ignore-scripts", "--no-audit"];
    for arguments in [&install[..], &["run", "check"]] {
        quiet(
            Command::new("npm").args(arguments).current_dir(root().join("coordinator/cli/page")),
        )?;
    }
    Ok(())
}

/// rustfmt and clippy.
pub fn lints() -> Result<()> {
    step("format", || run_command(&mut cargo(["fmt", "--all", "--check"])))?;
    step("set-up of the build", libraries)?;
    let clippy = ["clippy", "--workspace", "--all-targets", "--all-features", "--quiet"];
    step("lints", || run_command(cargo(clippy).args(["--", "-D", "warnings"])))
}

/// What the docs say of crates, limits and metrics, and what crates depend on.
pub fn consistency() -> Result<()> {
    let packages = metadata::packages()?;
    let page = |name: &str| fs::read_to_string(root().join("docs").join(name));
    let mut found = diagram::differences(&page("ARCHITECTURE.md")?, &packages);
    found.extend(layers::breaches(root())?);
    found.extend(domains::breach(root())?);
    found.extend(one_place::breaches(root())?);
    found.extend(unused::found(&packages)?);
    for package in packages.values() {
        found.extend(unlisted::found(package)?);
    }
    found.extend(unlisted::long_tests()?);
    found.extend(limits::differences(&page("internals/limits.md")?, root()));
    let read = |path: &str| fs::read_to_string(root().join(path));
    let (dashboard, rules) = (read(watching::DASHBOARD)?, read(watching::RULES)?);
    found.extend(watching::differences(&page("monitor.md")?, &dashboard, &rules));
    ensure!(found.is_empty(), "docs and code differ:\n  {}", found.join("\n  "));
    Ok(())
}
