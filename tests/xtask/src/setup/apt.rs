//! Debian packages: installed, or only fetched and unpacked.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};

use crate::run::{quiet, run};

const SOURCES: &str = "/etc/apt/sources.list.d";
const BACKPORTS: &str = "deb http://deb.debian.org/debian bookworm-backports main\n";
const SOURCE_CODE: &str = "deb-src http://deb.debian.org/debian bookworm main\n";

/// Whether this run has updated apt's lists since it changed their sources.
static FRESH: AtomicBool = AtomicBool::new(false);

/// Installs the packages that are missing.
pub fn install<S: AsRef<str>>(packages: &[S]) -> Result<()> {
    let missing: Vec<&str> =
        packages.iter().map(AsRef::as_ref).filter(|name| !is_installed(name)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    println!("set-up: installing {}", missing.join(" "));
    update()?;
    let options = ["install", "--yes", "--quiet=2", "--no-install-recommends"];
    let mut install = Command::new("apt-get");
    install.args(options).args(missing).env("DEBIAN_FRONTEND", "noninteractive");
    quiet(&mut install).map(drop)
}

/// Downloads a package (`name`, `name/release` or `name=version`) into an empty folder; the file's
/// path.
pub fn download(package: &str, folder: &Path) -> Result<PathBuf> {
    println!("set-up: downloading {package}");
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    fs::create_dir_all(folder)?;
    let sandbox_off = ["-o", "APT::Sandbox::User=root"];
    quiet(
        Command::new("apt-get").args(sandbox_off).args(["download", package]).current_dir(folder),
    )?;
    let file = fs::read_dir(folder)?.next().context("apt-get downloaded nothing")??;
    Ok(file.path())
}

/// Unpacks the patched source of a package of Debian 12 below an empty folder; the source's folder.
pub fn source(package: &str, folder: &Path) -> Result<PathBuf> {
    println!("set-up: downloading the source of {package}");
    install(&["dpkg-dev"])?;
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    // Lists of its own: the machine's stay as they are.
    fs::create_dir_all(folder.join("lists/partial"))?;
    fs::write(folder.join("sources.list"), SOURCE_CODE)?;
    let shown = folder.display();
    let options = [
        format!("-oDir::Etc::SourceList={shown}/sources.list"),
        format!("-oDir::Etc::SourceParts={shown}/none"),
        format!("-oDir::State::Lists={shown}/lists"),
        format!("-oDir::Cache={shown}/lists"),
        "-oAPT::Sandbox::User=root".to_owned(),
    ];
    for order in [&["update"][..], &["source", package]] {
        quiet(Command::new("apt-get").args(&options).args(order).current_dir(folder))?;
    }
    let mut all = fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    all.find(|path| path.join("debian").is_dir()).context("apt-get unpacked nothing")
}

/// Unpacks a package file below `root` without installing it.
pub fn unpack(file: &Path, root: &Path) -> Result<()> {
    fs::create_dir_all(root)?;
    run(Command::new("dpkg-deb").arg("--extract").args([file, root]))
}

/// The names of the packages a package file depends on, first alternatives, without versions.
pub fn dependencies(file: &Path) -> Result<Vec<String>> {
    let field = quiet(Command::new("dpkg-deb").arg("--field").arg(file).arg("Depends"))?;
    let name = |relation: &str| relation.split_whitespace().next().map(String::from);
    Ok(field.split(',').filter_map(name).collect())
}

/// Makes bookworm-backports known to apt, from the next [`update`] on.
pub fn add_backports() -> Result<()> {
    if !knows_backports()? {
        println!("set-up: adding bookworm-backports to apt's sources");
        fs::write(format!("{SOURCES}/rackferry-backports.list"), BACKPORTS)?;
        FRESH.store(false, Ordering::Relaxed);
    }
    Ok(())
}

/// Makes apt's lists fresh, unless this run has done so.
pub fn update() -> Result<()> {
    if !FRESH.swap(true, Ordering::Relaxed) {
        quiet(Command::new("apt-get").args(["update", "--quiet=2"]))?;
    }
    Ok(())
}

fn knows_backports() -> Result<bool> {
    let mut files = vec![PathBuf::from("/etc/apt/sources.list")];
    for entry in fs::read_dir(SOURCES)? {
        files.push(entry?.path());
    }
    let in_use = |path: &PathBuf| path.extension().is_some_and(|e| e == "list" || e == "sources");
    let names_it = |path: &PathBuf| {
        fs::read_to_string(path).is_ok_and(|text| {
            text.lines().any(|line| !line.starts_with('#') && line.contains("bookworm-backports"))
        })
    };
    Ok(files.iter().any(|path| in_use(path) && names_it(path)))
}

fn is_installed(package: &str) -> bool {
    let status = ["--show", "--showformat=${db:Status-Status}", package];
    quiet(Command::new("dpkg-query").args(status)).is_ok_and(|status| status == "installed")
}

/// The first dependency of a package that begins with `prefix`: what a meta package stands for
/// today.
pub fn real_package(meta: &str, prefix: &str) -> Result<String> {
    let depends = quiet(Command::new("apt-cache").args(["depends", "--important", meta]))?;
    for word in depends.split_whitespace() {
        if word.starts_with(prefix) && word != meta {
            return Ok(word.into());
        }
    }
    bail!("{meta} depends on no package that begins with {prefix}")
}
