//! Ceph, iSCSI and Open vSwitch for the lab. Only the tests that use them install them.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use rackferry_tests::libvirt::{QEMU, san};

use super::apt;
use super::stamp::Stamp;
use crate::run::quiet;

/// The programs come with the drivers of the lab's QEMU: modules fit only their own build.
const PACKAGES: [&str; 8] = [
    "ceph-common",
    "ceph-mon",
    "ceph-osd",
    "libiscsi-bin",
    "openvswitch-switch",
    "qemu-block-extra/bookworm-backports",
    "qemu-utils/bookworm-backports",
    "tgt",
];
const MODULES: &str = "usr/lib/x86_64-linux-gnu/qemu";

pub fn install() -> Result<()> {
    let modules = san::modules();
    Stamp::new("network").step("2", &[modules.join("block-rbd.so")], || {
        apt::install(&PACKAGES)?;
        let parent = modules.parent().context("the modules have no folder")?;
        fs::create_dir_all(parent)?;
        let mut copy = Command::new("cp");
        copy.args(["--archive", "--remove-destination"]);
        quiet(copy.arg(QEMU.root().join(MODULES)).arg(parent))?;
        let mut copy = Command::new("cp");
        copy.args(["block-rbd.so", "block-iscsi.so"]).current_dir(format!("/{MODULES}"));
        quiet(copy.arg(&modules)).map(drop)
    })
}
