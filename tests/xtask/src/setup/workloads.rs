//! The initrd of a guest with GCC and Redis, whose slow-down under protection is measured.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use rackferry_tests::image;

use super::{apt, lab_b};
use crate::run::{quiet, root};

pub fn build() -> Result<()> {
    apt::install(&["libibverbs-dev", "redis-tools"])?;
    let (init, modules) = (include_str!("workloads.sh"), ["virtio_pci", "virtio_net"]);
    let mut archive = lab_b::archive(&lab_b::unpack()?, init, &modules)?;
    let source =
        quiet(Command::new("gcc").arg("-E").arg(root().join("rack-agent/guest/c/exchange.c")))?;
    let compiler = quiet(Command::new("gcc").arg("-print-prog-name=cc1"))?;
    let programs = [compiler.trim(), "/usr/bin/redis-check-rdb"].map(Path::new);
    archive.add_with_libraries([("/source.i".into(), source.into())].into(), &programs)?;
    fs::write(image::workloads_guest(), archive.finish()).context("cannot write the initrd")
}
