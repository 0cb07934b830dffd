//! A disk for Lab B's kernel, with Debian and its SELinux policy. Lab B's usual root, which comes
//! by 9p, has no labels.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use rackferry_tests::image;

use super::stamp::{Stamp, fingerprint};
use super::{apt, lab_b};
use crate::run::{quiet, root};

const MODULES: [&str; 7] =
    ["virtio_pci", "virtio_blk", "virtio_net", "virtio_rng", "crc32c_generic", "ext4", "kvm_amd"];
const INIT: &str = "#!/bin/busybox sh
/bin/busybox mount -t proc proc /proc
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
mkdir -p /root
mount -t ext4 /dev/vda /root
exec switch_root /root /sbin/init
";

/// Makes a folder with `initrd`, `disk` and root's SSH `key`.
pub fn build() -> Result<PathBuf> {
    let (folder, script) = (image::cache().join("selinux"), root().join("tests/selinux/disk.sh"));
    apt::install(&["mmdebstrap", "openssh-client"])?;
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("initrd"), lab_b::archive(&lab_b::unpack()?, INIT, &MODULES)?.finish())?;
    let input = format!("{:x}", fingerprint(&fs::read(&script)?));
    Stamp::new("selinux").step(&input, &[folder.join("disk")], || {
        println!("set-up: building the disk of a Debian with SELinux");
        quiet(Command::new("unshare").arg("--mount").arg(&script).arg(&folder)).map(drop)
    })?;
    Ok(folder)
}
