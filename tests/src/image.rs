//! Locations of the files that `cargo xtask setup` prepares for the lab.

use std::path::{Path, PathBuf};

pub use rackferry_test_support::qemu::{Qemu, cache};

/// How many different disks there are.
pub const DISKS: usize = 4;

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

/// The programs of an NFS server, unpacked.
pub fn lab_b_nfs() -> PathBuf {
    lab_b().join("nfs")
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

/// A path as QEMU's command line takes it.
pub fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
