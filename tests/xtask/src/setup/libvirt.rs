//! libvirt for the lab's hosts: its daemon and tools, without what starts it on this machine.

use anyhow::Result;
use rackferry_tests::image;
use rackferry_tests::libvirt::{self, Release};

use super::apt;
use super::stamp::Stamp;

/// `libvirt-daemon-system` is left out: it has units, users and rules for a machine that is a host itself. Of QEMU only the tools are
/// needed, the lab has its own. Then come those for domains with a TPM, `virt-install`, and storage that libvirt takes for shared.
const PACKAGES: [&str; 7] = [
    "libvirt-daemon",
    "libvirt-clients",
    "qemu-utils",
    "swtpm",
    "swtpm-tools",
    "virtinst",
    "bindfs",
];

/// The newer release. Its driver for networks is left out: it does not start without the programs of a firewall.
const BACKPORTS: [&str; 4] =
    ["libvirt-daemon", "libvirt-daemon-driver-qemu", "libvirt-common", "libvirt0"];

/// Installs what is missing.
pub fn install() -> Result<()> {
    apt::install(&PACKAGES)?;
    libvirt::make_folders()
}

/// Unpacks the newer release beside it.
pub fn unpack_newer() -> Result<()> {
    let newer = Release::V11_3;
    Stamp::new("libvirt-11.3").step("1", &[newer.program()], || unpack(newer))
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
