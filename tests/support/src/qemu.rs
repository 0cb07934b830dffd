//! The QEMUs that `cargo xtask setup` fetches, and their command lines.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

/// The lab's folder: `RACKFERRY_CACHE`, or `/var/cache/rackferry`.
pub fn cache() -> PathBuf {
    std::env::var_os("RACKFERRY_CACHE")
        .map_or_else(|| PathBuf::from("/var/cache/rackferry"), PathBuf::from)
}

/// A QEMU of the lab, in the cache folder: the machine may have any other one installed, or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Qemu {
    /// Debian 12's.
    V7_2,
    /// From bookworm-backports.
    V10_0,
}

impl Qemu {
    /// The program.
    pub fn binary(self) -> PathBuf {
        self.root().join("usr/bin/qemu-system-x86_64")
    }

    /// Folders of the firmware that the program does not find by itself, in the order to search.
    pub fn firmware(self) -> Vec<PathBuf> {
        let shared = ["/usr/share/seabios", "/usr/lib/ipxe/qemu", "/usr/share/qemu"];
        [self.root().join("usr/share/qemu")].into_iter().chain(shared.map(PathBuf::from)).collect()
    }

    /// The [`command`] of this QEMU.
    pub fn command(self, monitor: &Path) -> Command {
        command(&self.binary(), &self.firmware(), monitor)
    }

    /// Where its packages are unpacked.
    pub fn root(self) -> PathBuf {
        cache().join(format!("qemu-{self}"))
    }
}

impl fmt::Display for Qemu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V7_2 => "7.2",
            Self::V10_0 => "10.0",
        })
    }
}

impl FromStr for Qemu {
    type Err = anyhow::Error;

    fn from_str(version: &str) -> Result<Self, Self::Err> {
        match version {
            "7.2" => Ok(Self::V7_2),
            "10.0" => Ok(Self::V10_0),
            _ => anyhow::bail!("the lab has no QEMU {version}: take 7.2 or 10.0"),
        }
    }
}

/// A QEMU without default devices and display, which serves QMP at `monitor`.
pub fn command(binary: &Path, firmware: &[PathBuf], monitor: &Path) -> Command {
    let mut command = Command::new(binary);
    for folder in firmware {
        command.arg("-L").arg(folder);
    }
    command.args(["-nodefaults", "-display", "none", "-qmp"]);
    command.arg(format!("unix:{},server=on,wait=off", monitor.display()));
    command
}
