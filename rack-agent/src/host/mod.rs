//! What this host has, whatever VMs run on it: storage, devices, QEMU programs and their users.

pub(crate) mod cpus;
pub mod devices;
pub(crate) mod files;
pub(crate) mod problems;
pub mod programs;
pub(crate) mod qemu_probe;
pub(crate) mod scope;
pub mod storage;
pub(crate) mod tool;
pub mod user;
pub(crate) mod watchdog;

use std::os::fd::RawFd;
use std::path::PathBuf;

/// The path by which a process opens one of its own descriptors anew.
pub(crate) fn own_path(number: RawFd) -> PathBuf {
    format!("/proc/self/fd/{number}").into()
}

/// The file whose content changes with every boot. Saved notes and hashes include its newline.
pub(crate) const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
