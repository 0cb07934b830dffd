//! `cargo xtask package`: each package is staged once, and packed by `dpkg-deb` and `rpmbuild`.

mod contents;
mod notices;
mod rpm;
mod stage;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;
use rackferry_tests::image;
use rackferry_tests::lab::accel::Accel;
use rackferry_tests::trials::packages::{self, Options};

use crate::run::{cargo, quiet, root, run as run_command, target};
use crate::setup;
use crate::test::daemons;
use contents::{GUEST, PACKAGES, Package};

/// The architectures of guests, as Debian and Rust name them.
const GUESTS: [(&str, &str); 2] = [("amd64", setup::HOST), ("arm64", "aarch64-unknown-linux-gnu")];

/// The .deb and the .rpm of a package.
type Files = [PathBuf; 2];

#[derive(Args)]
pub struct Arguments {
    /// Folder of programs that are built already; without it they are built as they are shipped.
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
    /// Folder that the packages are written to; `target/package` by default.
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
    /// Build only the packages for guests, amd64 and arm64. `--programs`, `--test` and `--machines`
    /// leave them out.
    #[arg(long, conflicts_with_all = ["programs", "test", "machines"])]
    guest: bool,
    /// Then try them on three machines that boot Debian: a site is made, evacuates, upgrades and is
    /// removed. Needs root.
    #[arg(long)]
    test: bool,
    /// Folder with the packages of an earlier release, from which `--test` upgrades.
    #[arg(long, value_name = "FOLDER", requires = "test")]
    from: Option<PathBuf>,
    /// Then boot the same machines with the packages in `/srv`, to be tried by hand until Ctrl-C.
    /// Needs root.
    #[arg(long, conflicts_with = "test")]
    machines: bool,
    /// Then migrate a domain between two emulated machines that enforce Debian's SELinux policy.
    /// Needs root.
    #[arg(long, conflicts_with_all = ["guest", "machines"])]
    selinux: bool,
    /// QEMU accelerator of the machines' guests: tcg or kvm.
    #[arg(long, default_value_t, requires = "test")]
    accel: Accel,
}

/// Builds the programs if there are none, and the packages.
pub fn run(arguments: &Arguments) -> Result<()> {
    let out = arguments.out.clone().unwrap_or_else(|| target().join("package"));
    setup::linter("rpm")?;
    if arguments.guest {
        return for_guests(&out);
    }
    let programs = arguments.programs.clone().map_or_else(build_programs, Ok)?;
    let made = make(&programs, &out, &version()?)?;
    for package in made.as_flattened() {
        println!("{}", package.display());
    }
    if arguments.programs.is_none() && !arguments.test && !arguments.machines && !arguments.selinux
    {
        for_guests(&out)?;
    }
    if arguments.test {
        setup::for_machines()?;
        try_out(&programs, arguments.from.clone(), &out, arguments.accel)?;
    }
    if arguments.selinux {
        under_selinux(&made)?;
    }
    if arguments.machines {
        setup::for_machines()?;
        packages::by_hand(&out, &mut |line| println!("{line}"))?;
    }
    Ok(())
}

/// Without packages of an earlier release, the same programs with an earlier version are upgraded.
fn try_out(programs: &Path, old: Option<PathBuf>, new: &Path, accel: Accel) -> Result<()> {
    let same = tempfile::tempdir()?;
    if old.is_none() {
        make(programs, same.path(), "0.0.1")?;
    }
    let options =
        Options { old: old.unwrap_or_else(|| same.path().into()), new: new.into(), accel };
    packages::run(&options, &mut |line| println!("{line}"))
}

fn under_selinux(packages: &[Files]) -> Result<()> {
    let (machine, qemu) = (setup::for_selinux()?, image::Qemu::V10_0);
    // All that it starts, mounts and connects ends with these namespaces.
    let mut trial = Command::new("unshare");
    trial.args(["--net", "--pid", "--kill-child", "--mount-proc"]);
    trial.arg(root().join("tests/selinux/trial.sh")).args([machine, image::lab_b_kernel()]);
    let firmware = qemu.firmware().into_iter().map(|folder| format!(" -L {}", folder.display()));
    trial.env("QEMU", format!("{}{}", qemu.binary().display(), firmware.collect::<String>()));
    run_command(trial.args(packages.iter().map(|[deb, _]| deb)))
}

/// Builds everything that packages have; the folder.
fn build_programs() -> Result<PathBuf> {
    setup::libraries()?;
    let programs = daemons().chain(["--package", "rackferry-traffic"]);
    let mut build = cargo(["build", "--release", "--quiet"]);
    run_command(build.args(programs).env("RACKFERRY_VERSION", version()?))?;
    Ok(target().join("release"))
}

/// Builds the daemon for guests of each architecture, and its packages.
fn for_guests(out: &Path) -> Result<()> {
    let version = version()?;
    for (architecture, triple) in GUESTS {
        if triple != setup::HOST {
            setup::for_arm64(triple).context("the package for arm64 guests cannot be built")?;
        }
        let program = setup::static_program(GUEST.name, triple, Some(&version))?;
        for package in make_guest(&program, out, &version, architecture)? {
            println!("{}", package.display());
        }
    }
    Ok(())
}

/// Makes the packages for hosts; their files.
fn make(programs: &Path, out: &Path, version: &str) -> Result<Vec<Files>> {
    let architecture = quiet(Command::new("dpkg").arg("--print-architecture"))?;
    let one = |package| pack(package, programs, &empty_stage(out)?, version, architecture.trim());
    PACKAGES.iter().map(one).collect()
}

/// Makes the package for guests of an architecture; its files.
fn make_guest(program: &Path, out: &Path, version: &str, architecture: &str) -> Result<Files> {
    let stage = empty_stage(out)?;
    for folder in ["usr/bin", "etc/rackferry-guest/hooks.d"] {
        fs::create_dir_all(stage.join(folder))?;
    }
    fs::copy(program, stage.join("usr/bin").join(GUEST.name))?;
    pack(&GUEST, out, &stage, version, architecture)
}

fn empty_stage(out: &Path) -> Result<PathBuf> {
    let stage = out.join("stage");
    if stage.exists() {
        fs::remove_dir_all(&stage)?;
    }
    fs::create_dir_all(&stage).with_context(|| format!("cannot create {}", stage.display()))?;
    Ok(stage)
}

/// Fills a staging folder, and makes a package beside it.
fn pack(
    package: &Package,
    programs: &Path,
    stage: &Path,
    version: &str,
    architecture: &str,
) -> Result<Files> {
    package.stage(programs, stage, &[("Version", version), ("Architecture", architecture)])?;
    let file = stage.with_file_name(format!("{}_{version}_{architecture}.deb", package.name));
    let options = ["--root-owner-group", "-Zzstd", "-z3", "--build"];
    quiet(Command::new("dpkg-deb").args(options).args([stage, &file]))?;
    let rpm = rpm::pack(package, stage, version, architecture)?;
    fs::remove_dir_all(stage)?;
    Ok([file, rpm])
}

/// The version of the workspace, and the commit: a later one is an upgrade.
fn version() -> Result<String> {
    let format = ["log", "-1", "--date=format-local:%Y%m%d%H%M%S", "--format=+git%cd.%h"];
    let commit = quiet(Command::new("git").args(format).env("TZ", "UTC").current_dir(root()))?;
    Ok(format!("{}{}", env!("CARGO_PKG_VERSION"), commit.trim()))
}
