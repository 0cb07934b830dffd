//! Mounts in a lab's folder. Only programs that start later see them, and they end with the lab.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use rackferry_test_support::Wait;

use super::{Lab, topology};
use crate::procs::{Process, shell};

pub fn tmpfs(folder: &Path) -> Result<()> {
    shell(r#"mkdir -p "$0"; mount -t tmpfs -o mode=755 tmpfs "$0""#, &[folder]).map(drop)
}

/// Shows a folder as storage that libvirt and agents take for GlusterFS; its server.
pub fn share(lab: &Lab, stored: &Path, shared: &Path) -> Result<Process> {
    unmount(shared)?;
    fs::create_dir_all(shared)?;
    let below = fs::metadata(shared)?.dev();
    let mut bindfs = Command::new("bindfs");
    bindfs.args(["-f", "--multithreaded", "--xattr-none", "-o", "subtype=glusterfs"]);
    bindfs.args([stored, shared]);
    let server = lab.spawn_in(&topology::management(lab.prefix()), "storage", &mut bindfs)?;
    let is_mounted = || Ok(fs::metadata(shared)?.dev() != below);
    Wait::within(Duration::from_secs(60)).try_until("the storage is mounted", is_mounted)?;
    Ok(server)
}

/// Unmounts all at and below a folder.
pub(super) fn unmount(folder: &Path) -> Result<()> {
    loop {
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(Path::new);
        let Some(last) = points.rfind(|point| point.starts_with(folder)) else { return Ok(()) };
        shell(r#"umount --lazy --no-canonicalize "$0""#, &[last])?;
    }
}
