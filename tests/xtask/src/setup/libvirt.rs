//! libvirt for the lab's hosts: its daemon and tools, without what starts it on this machine.

use std::fs;
use std::process::Command;

use anyhow::Result;
use rackferry_tests::image;
use rackferry_tests::libvirt::{self, Release};

use super::apt;
use super::stamp::Stamp;
use crate::run::quiet;

/// `libvirt-daemon-system` is left out: it has units, users and rules for a machine that is a host
/// itself. Of QEMU only the tools are needed, the lab has its own. Then come those for domains with
/// a TPM, `virt-install`, and storage that libvirt takes for shared.
const PACKAGES: [&str; 7] = [
    "libvirt-daemon",
    "libvirt-clients",
    "qemu-utils",
    "swtpm",
    "swtpm-tools",
    "virtinst",
    "bindfs",
];

/// The newer release. Its driver for networks is left out: it does not start without the programs
/// of a firewall.
const BACKPORTS: [&str; 5] = [
    "libvirt-daemon",
    "libvirt-daemon-driver-qemu",
    "libvirt-daemon-driver-secret",
    "libvirt-common",
    "libvirt0",
];

/// What the modular daemons are built and started with.
const BUILD: [&str; 11] = [
    "meson",
    "pkg-config",
    "python3-docutils",
    "xsltproc",
    "libxml2-utils",
    "libxml2-dev",
    "libglib2.0-dev",
    "libgnutls28-dev",
    "libtirpc-dev",
    "libyajl-dev",
    "systemd",
];
const OPTIONS: &str = "--buildtype=plain --auto-features=disabled --prefix=/usr --libdir=lib/x86_64-linux-gnu \
    --sysconfdir=/etc --localstatedir=/var -Drunstatedir=/run -Dyajl=enabled -Ddriver_remote=enabled \
    -Ddriver_libvirtd=enabled -Ddriver_qemu=enabled -Ddriver_network=enabled -Ddriver_secrets=enabled -Dstorage_dir=enabled";

/// Installs what is missing.
pub fn install() -> Result<()> {
    apt::install(&PACKAGES)?;
    libvirt::make_folders()
}

/// Unpacks the newer release beside it.
pub fn unpack_newer() -> Result<()> {
    let newer = Release::V11_3;
    Stamp::new("libvirt-11.3").step("2", &[newer.program()], || unpack(newer))
}

/// Builds the modular daemons, which Debian does not package. They run with its libraries and
/// drivers.
pub fn build_modular() -> Result<()> {
    Stamp::new("libvirt-modular").step("1", &[Release::Modular.program()], || {
        apt::install(&BUILD)?;
        let folder = image::cache().join("libvirt-source");
        let source = apt::source("libvirt", &folder)?;
        println!("set-up: building libvirt's modular daemons");
        let options = OPTIONS.split_whitespace();
        quiet(Command::new("meson").args(["setup", "build"]).args(options).current_dir(&source))?;
        let (build, built) =
            (source.join("build"), libvirt::MODULAR.map(|one| format!("src/{one}")));
        quiet(Command::new("ninja").args(&built).current_dir(&build))?;
        for (name, file) in libvirt::MODULAR.into_iter().zip(built) {
            let program = Release::Modular.program().with_file_name(name);
            fs::create_dir_all(program.parent().unwrap_or(&program))?;
            fs::copy(build.join(file), program)?;
        }
        Ok(fs::remove_dir_all(folder)?)
    })
}

fn unpack(release: Release) -> Result<()> {
    apt::update()?;
    for package in BACKPORTS {
        let folder = image::cache().join("debs").join(package);
        let file = apt::download(&format!("{package}/bookworm-backports"), &folder)?;
        let mut libraries = apt::dependencies(&file)?;
        libraries.retain(|name| name.starts_with("lib") && !name.starts_with("libvirt"));
        apt::install(&libraries)?;
        apt::unpack(&file, &release.root())?;
    }
    Ok(())
}
