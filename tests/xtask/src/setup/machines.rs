//! Machines that boot Debian: a fresh root file system, and the program that boots it in a
//! container.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use rackferry_tests::image;

use super::apt;
use super::stamp::Stamp;
use crate::run::quiet;

/// What a host has before Rackferry is installed: also what our packages depend on and
/// docs/install.md installs, since machines of the lab reach no mirror.
const PACKAGES: &str =
    "systemd,systemd-sysv,udev,dbus,iproute2,qemu-system-x86,molly-guard,libvirt-daemon-system";
/// An untouched host of domains. Debian 12's own QEMU loses writes under emulation.
const HYPERVISOR: &str = "systemd,systemd-sysv,udev,dbus,iproute2,libvirt-daemon-system,swtpm-tools,ovmf,nfs-kernel-server,\
    qemu-system-x86/bookworm-backports,qemu-system-common/bookworm-backports,qemu-system-data/bookworm-backports,\
    qemu-utils/bookworm-backports,seabios/bookworm-backports";
/// Not every kernel has NFS, so tests start its server themselves.
const NFS_OFF: &str = r#"--customize-hook=chroot "$1" systemctl disable nfs-server nfs-blkmap nfs-client.target rpcbind rpcbind.socket"#;
const MIRROR: &str = "http://deb.debian.org/debian";

/// Fetches the tools and builds the root. Nothing is installed on this machine.
pub fn build() -> Result<()> {
    build_root("machines", image::machine_root(), PACKAGES, &[])
}

/// Builds the root for untouched hosts of domains.
pub fn hypervisor() -> Result<()> {
    let backports = format!("deb {MIRROR} bookworm-backports main");
    build_root("hypervisor", image::hypervisor_root(), HYPERVISOR, &[&backports, NFS_OFF])
}

fn build_root(name: &'static str, root: PathBuf, packages: &str, more: &[&str]) -> Result<()> {
    let nspawn = image::machine_nspawn();
    Stamp::new(name).step(packages, &[root.clone(), nspawn.clone()], || {
        apt::update()?;
        let tools = image::cache().join("machines/nspawn");
        for package in ["systemd-container", "mmdebstrap"] {
            let folder = image::cache().join("debs").join(package);
            apt::unpack(&apt::download(package, &folder)?, &tools)?;
        }
        println!("set-up: building the root file system of a fresh Debian");
        remove(&root)?;
        let mut make = Command::new("perl");
        make.arg(tools.join("usr/bin/mmdebstrap"));
        make.args(["--variant=minbase", "--format=directory", &format!("--include={packages}")]);
        quiet(make.arg("bookworm").arg(&root).arg(MIRROR).args(more))?;
        quiet(Command::new(&nspawn).arg("--version")).map(drop)
    })
}

/// Removes a root that an interrupted run has left, unless something is mounted there still.
fn remove(root: &Path) -> Result<()> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    let mounted = mounts.lines().any(|line| line.contains(&format!(" {}/", root.display())));
    ensure!(!mounted, "unmount what is mounted below {}, and try again", root.display());
    if root.exists() {
        fs::remove_dir_all(root)?;
    }
    Ok(())
}
