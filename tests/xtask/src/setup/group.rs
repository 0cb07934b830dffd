//! The initrd of guests that talk by RDMA: Soft-RoCE for Lab B's kernel, `rackferry-guest` and its
//! example.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rackferry_tests::image;
use rackferry_tests::trials::group::{HOOKS, INIT};

use super::{HOST, apt, lab_b, static_program};
use crate::run::{root, run};

/// Soft-RoCE asks for its check sum by name, so nothing depends on that module.
const MODULES: [&str; 5] =
    ["virtio_pci", "virtio_net", "virtio_console", "crc32_generic", "rdma_rxe"];
/// Taken from this machine, with their libraries, which the example needs too.
const PROGRAMS: [&str; 3] = [
    "/usr/bin/rdma",
    "/usr/bin/ibv_rc_pingpong",
    "/usr/lib/x86_64-linux-gnu/libibverbs/librxe-rdmav34.so",
];
const DRIVER: &str = "/etc/libibverbs.d/rxe.driver";

/// Builds and packs it, each time: cargo knows best whether the daemon has changed.
pub fn build() -> Result<()> {
    apt::install(&["libibverbs-dev"])?;
    let mut archive = lab_b::archive(&lab_b::unpack()?, INIT, &MODULES)?;
    let built = tempfile::tempdir()?;
    let example = built.path().join("exchange");
    let source = root().join("rack-agent/guest/c/exchange.c");
    run(Command::new("cc").args(["-O2", "-o"]).args([&example, &source]).arg("-libverbs"))?;

    let mut files: BTreeMap<PathBuf, Vec<u8>> = BTreeMap::new();
    files.insert("/usr/bin/exchange".into(), fs::read(&example)?);
    let daemon = static_program("rackferry-guest", HOST, None)?;
    files.insert("/usr/bin/rackferry-guest".into(), fs::read(daemon)?);
    for (name, script) in HOOKS {
        files.insert(Path::new("/etc/rackferry-guest/hooks.d").join(name), script.into());
    }
    files.insert(DRIVER.into(), fs::read(DRIVER)?);
    archive.add_with_libraries(files, &PROGRAMS.map(Path::new))?;
    fs::write(image::group_guest(), archive.finish()).context("cannot write the initrd")
}
