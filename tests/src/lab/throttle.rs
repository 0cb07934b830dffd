//! Slow storage, by a cgroup. Unlike a frozen file system, that keeps no process from ending.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_test_support::Wait;
use rustix::fs::{major, minor};

const CONTROLLER: &str = "/sys/fs/cgroup/blkio";
const NAME: &str = "rackferry-lab-";

/// A cgroup for this process and all that it starts. Drop it after those have ended.
#[derive(Debug)]
pub struct Throttle(PathBuf);

impl Throttle {
    /// None on a machine without the controller `blkio` of cgroup v1.
    pub fn enter() -> Result<Option<Self>> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let own = own.lines().find_map(|line| line.split_once(":blkio:/"));
        let Some(parent) = own.map(|(_, path)| Path::new(CONTROLLER).join(path)) else {
            return Ok(None);
        };
        for other in fs::read_dir(&parent)?.flatten() {
            if other.file_name().to_string_lossy().starts_with(NAME) {
                // Only the empty one of a run that was killed can be removed.
                let _ = fs::remove_dir(other.path());
            }
        }
        let unique = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        let folder = parent.join(format!("{NAME}{}", unique.trim()));
        // A run that begins at the same moment may remove it while it is empty.
        let enter = || fs::create_dir(&folder).and_then(|()| join(&folder));
        enter().or_else(|_| enter()).with_context(|| format!("cgroup {}", folder.display()))?;
        Ok(Some(Self(folder)))
    }

    /// Lets a device take so many writes a second; 0 ends the limit.
    pub fn limit(&self, device: u64, writes: u32) -> Result<()> {
        let rule = format!("{}:{} {writes}", major(device), minor(device));
        fs::write(self.0.join("blkio.throttle.write_iops_device"), &rule).context(rule)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // A process that was killed takes a moment to leave it.
        let remove = || Wait::within(Duration::from_secs(5)).retry(|| fs::remove_dir(&self.0));
        if let Err(error) = join(&self.0.join("..")).and_then(|()| remove()) {
            eprintln!("lab: {} stays: {error}", self.0.display());
        }
    }
}

fn join(cgroup: &Path) -> std::io::Result<()> {
    fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())
}
