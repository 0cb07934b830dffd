//! The guests' init and the initrd around it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rackferry_tests::image;

use super::initrd::Archive;
use super::kernel;
use super::stamp::{Stamp, fingerprint};
use crate::run::{cargo, run, target};

/// What the lab runs on.
pub const HOST: &str = "x86_64-unknown-linux-gnu";

/// Builds the init statically and packs the initrd.
///
/// The stamp names the program, not its sources: other checkouts share the cache, and may pack
/// another one.
pub fn build(stamp: &Stamp) -> Result<()> {
    let init = fs::read(static_program("rackferry-lab-init", HOST, None)?)?;
    stamp.step(&format!("4 {:x}", fingerprint(&init)), &[image::initrd()], || {
        println!("set-up: packing the guests' initrd");
        fs::write(image::initrd(), pack(&init)?).context("cannot write the initrd")
    })
}

/// Builds the program of a package so that it needs no libraries; its file.
pub fn static_program(package: &str, triple: &str, version: Option<&str>) -> Result<PathBuf> {
    let folder = target().join("guest");
    run(cargo(["build", "--quiet", "--package", package, "--profile", "guest"])
        .args(["--target", triple, "--target-dir"])
        .arg(&folder)
        .envs(version.map(|version| ("RACKFERRY_VERSION", version)))
        .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", "aarch64-linux-gnu-gcc")
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .env("RUSTFLAGS", "-C target-feature=+crt-static"))?;
    Ok(folder.join(triple).join("guest").join(package))
}

fn pack(init: &[u8]) -> Result<Vec<u8>> {
    let mut archive = Archive::default();
    archive.folder("dev");
    archive.console("dev/console");
    archive.program("init", init);
    for (to, from) in [("modules", kernel::modules()), ("io-modules", kernel::modules().join("io"))]
    {
        archive.folder(to);
        for module in files(&from)? {
            let name = module.file_name().context("a module without a name")?.to_string_lossy();
            archive.program(&format!("{to}/{name}"), &fs::read(&module)?);
        }
    }
    Ok(archive.finish())
}

fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.is_file());
    paths.sort();
    Ok(paths)
}
