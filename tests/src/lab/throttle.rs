//! Slow storage and slow CPUs, by cgroups. Unlike a frozen file system, these keep no process from
//! ending.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_test_support::Wait;
use rustix::fs::{major, minor};

const MOUNTS: &str = "/sys/fs/cgroup";
const NAME: &str = "rackferry-lab-";
/// A quota is short beside a downtime if it is given out this often.
const PERIOD_US: u32 = 10_000;
/// The weight of 15 VMs, which the lab's agents have outside of a cgroup too.
const SHARES: u32 = 15 * 1024;

/// Slows down the writes of this process and all that it starts. Drop it after those have ended.
#[derive(Debug)]
pub struct Throttle(Group);

impl Throttle {
    /// None on a machine without the controller `blkio` of cgroup v1.
    pub fn enter() -> Result<Option<Self>> {
        Ok(Group::enter("blkio")?.map(Self))
    }

    /// Lets a device take so many writes a second; 0 ends the limit.
    pub fn limit(&self, device: u64, writes: u32) -> Result<()> {
        let rule = format!("{}:{} {writes}", major(device), minor(device));
        self.0.set("blkio.throttle.write_iops_device", &rule)
    }
}

/// Limits the CPU time of some processes. Drop it after those have ended.
#[derive(Debug)]
pub struct Quota {
    _group: Group,
}

impl Quota {
    /// Holds the processes that `start` starts to so many cores together.
    pub fn around(cores: f64, start: impl FnOnce() -> Result<()>) -> Result<Self> {
        let group =
            Group::enter("cpu")?.context("a quota needs the controller cpu of cgroup v1")?;
        group.set("cpu.shares", &SHARES.to_string())?;
        group.set("cpu.cfs_period_us", &PERIOD_US.to_string())?;
        group.set("cpu.cfs_quota_us", &format!("{:.0}", f64::from(PERIOD_US) * cores))?;
        start()?;
        group.leave()?;
        Ok(Self { _group: group })
    }
}

/// A new cgroup below that of this process.
#[derive(Debug)]
struct Group(PathBuf);

impl Group {
    /// Moves this process into it; none on a machine without this controller of cgroup v1.
    fn enter(controller: &str) -> Result<Option<Self>> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let own = own.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers.split(',').any(|one| one == controller).then_some(path)
        });
        let Some(parent) = own.map(|path| Path::new(MOUNTS).join(controller).join(path)) else {
            return Ok(None);
        };
        for other in fs::read_dir(&parent)?.flatten() {
            if other.file_name().to_string_lossy().starts_with(NAME) {
                // Only the empty one of a run that was killed can be removed.
                let _ = fs::remove_dir(other.path());
            }
        }
        let unique = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        // An agent changes the weight of its group only if that is named like a unit.
        let folder = parent.join(format!("{NAME}{}.service", unique.trim()));
        // A run that begins at the same moment may remove it while it is empty.
        let enter = || fs::create_dir(&folder).and_then(|()| join(&folder));
        enter().or_else(|_| enter()).with_context(|| format!("cgroup {}", folder.display()))?;
        Ok(Some(Self(folder)))
    }

    fn set(&self, file: &str, value: &str) -> Result<()> {
        fs::write(self.0.join(file), value).with_context(|| format!("{file} = {value}"))
    }

    fn leave(&self) -> std::io::Result<()> {
        join(&self.0.join(".."))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // A process that was killed takes a moment to leave it.
        let remove = || Wait::within(Duration::from_secs(5)).retry(|| fs::remove_dir(&self.0));
        if let Err(error) = self.leave().and_then(|()| remove()) {
            eprintln!("lab: {} stays: {error}", self.0.display());
        }
    }
}

fn join(cgroup: &Path) -> std::io::Result<()> {
    fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())
}
