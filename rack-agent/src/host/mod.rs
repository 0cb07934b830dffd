//! What this host has, whatever VMs run on it: storage, devices, processes, notes, QEMU
//! programs and their users.

pub(crate) mod addresses;
pub(crate) mod cpus;
pub mod devices;
pub(crate) mod files;
pub mod note;
pub(crate) mod problems;
pub mod process;
pub mod programs;
pub(crate) mod qemu_probe;
mod quota;
pub(crate) mod scope;
pub mod storage;
pub(crate) mod tool;
pub mod user;
pub(crate) mod watchdog;

pub(crate) use process::own_path;

/// The file whose content changes with every boot. Saved notes and hashes include its newline.
pub(crate) const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// That content without its newline.
pub(crate) fn boot_id() -> std::io::Result<String> {
    Ok(std::fs::read_to_string(BOOT_ID)?.trim().to_owned())
}
