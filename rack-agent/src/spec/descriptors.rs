//! The descriptors that a command line refers to.

use std::os::fd::RawFd;

use crate::host::storage::image::Base;

/// The numbers of what a QEMU has open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Descriptors {
    /// The socket of its monitor, bound; QEMU listens.
    pub qmp: RawFd,
    /// The guest's memory, if it is a memfd.
    pub memory: Option<RawFd>,
    /// Its log once more, so that an argument has the log's path: by it the agent finds a QEMU that
    /// it has not written down.
    pub log: RawFd,
    /// File, or bound socket, of the serial port.
    pub serial: Option<RawFd>,
    /// Bound socket of the port of its group.
    pub group: Option<RawFd>,
    /// Kernel, and initrd.
    pub boot: Option<(RawFd, Option<RawFd>)>,
    /// Firmware that further arguments name, in their order.
    pub firmware: Vec<RawFd>,
    /// What lies in flash, in the order of the spec.
    pub flash: Vec<OpenDisk>,
    /// Disks, in the order of the spec.
    pub disks: Vec<OpenDisk>,
    /// Queues of each tap device, in the order of the spec.
    pub taps: Vec<Vec<RawFd>>,
}

/// A disk that is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenDisk {
    /// For reading.
    pub read: RawFd,
    /// For reading and writing, unless it is never written.
    pub write: Option<RawFd>,
    /// A block device: QEMU has another driver for it.
    pub is_device: bool,
    /// Holes may be punched into it.
    pub discards: bool,
    /// What it is based on, if QEMU could not find that by itself.
    pub base: Option<Base>,
}
