//! The lab's QEMUs, 7.2 and 10.0: unpacked, not installed, since Debian's packages of the two
//! exclude each other.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use rackferry_tests::image::{self, Qemu};

use super::apt;
use super::stamp::Stamp;
use crate::run::quiet;

const PACKAGES: [&str; 3] = ["qemu-system-x86", "qemu-system-common", "qemu-system-data"];

/// Fetches Debian 12's QEMU and that of bookworm-backports into the cache folder.
pub fn fetch() -> Result<()> {
    let debian = || unpack(Qemu::V7_2, "bookworm");
    Stamp::new("qemu-7.2").step("4", &[Qemu::V7_2.binary()], debian)?;
    let backports = || unpack(Qemu::V10_0, "bookworm-backports");
    Stamp::new("qemu-10.0").step("4", &[Qemu::V10_0.binary()], backports)
}

fn unpack(qemu: Qemu, release: &str) -> Result<()> {
    apt::update()?;
    for package in PACKAGES {
        let folder = image::cache().join("debs").join(package);
        let file = apt::download(&format!("{package}/{release}"), &folder)?;
        if package == "qemu-system-x86" {
            let mut libraries = apt::dependencies(&file)?;
            libraries.retain(|name| name.starts_with("lib"));
            apt::install(&libraries)?;
        }
        apt::unpack(&file, &qemu.root())?;
    }
    // 7.2 looks for them beside its program, and libvirt starts it without options that name
    // others.
    for folder in ["usr/share/seabios", "usr/lib/ipxe"] {
        let link = qemu.root().join(folder);
        if !link.is_symlink() {
            symlink(Path::new("/").join(folder), link)?;
        }
    }
    let version = quiet(Command::new(qemu.binary()).arg("--version"))?;
    ensure!(version.contains(&format!("version {qemu}")), "{release} has another QEMU: {version}");
    Ok(())
}
