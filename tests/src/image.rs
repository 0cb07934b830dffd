//! Locations of the files that `cargo xtask setup` prepares for the lab.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// How many different disks there are.
pub const DISKS: usize = 4;

/// The lab's folder: `RACKFERRY_CACHE`, or `/var/cache/rackferry`.
pub fn cache() -> PathBuf {
    std::env::var_os("RACKFERRY_CACHE")
        .map_or_else(|| PathBuf::from("/var/cache/rackferry"), PathBuf::from)
}

/// The folder of kernel, initrd and disks.
pub fn folder() -> PathBuf {
    cache().join("images")
}

/// The guests' kernel.
pub fn kernel() -> PathBuf {
    folder().join("vmlinuz")
}

/// The guests' initrd: init and the modules it loads.
pub fn initrd() -> PathBuf {
    folder().join("initrd.cpio")
}

/// Disk `number` modulo [`DISKS`]: real files of Debian packages, to be attached read-only.
pub fn disk(number: usize) -> PathBuf {
    folder().join(format!("base-{}.img", number % DISKS))
}

/// The folder of Lab B: what its outer machine boots.
pub fn lab_b() -> PathBuf {
    cache().join("lab-b")
}

/// Debian's packages for the outer machine, unpacked.
pub fn lab_b_packages() -> PathBuf {
    lab_b().join("root")
}

/// The outer machine's kernel, Debian's stock one.
pub fn lab_b_kernel() -> PathBuf {
    lab_b().join("vmlinuz")
}

/// The outer machine's initrd: busybox and the modules that its root file system needs.
pub fn lab_b_initrd() -> PathBuf {
    lab_b().join("initrd.cpio")
}

/// The initrd of a guest of that machine with a network card, for the same kernel.
pub fn lab_b_guest() -> PathBuf {
    lab_b().join("guest.cpio")
}

/// The initrd of guests with Soft-RoCE, `rackferry-guest` and its example, for the same kernel.
pub fn group_guest() -> PathBuf {
    lab_b().join("group.cpio")
}

/// The initrd of a guest with GCC and Redis, for the same kernel.
pub fn workloads_guest() -> PathBuf {
    lab_b().join("workloads.cpio")
}

/// All modules of the outer machine's kernel, as `modprobe` wants them.
pub fn lab_b_modules() -> PathBuf {
    lab_b().join("modules")
}

/// The root file system of machines that boot Debian.
pub fn machine_root() -> PathBuf {
    cache().join("machines/root")
}

/// That of untouched hosts of domains.
pub fn hypervisor_root() -> PathBuf {
    cache().join("machines/hypervisor")
}

/// What boots them.
pub fn machine_nspawn() -> PathBuf {
    cache().join("machines/nspawn/usr/bin/systemd-nspawn")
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

/// A path as QEMU's command line takes it.
pub(crate) fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
