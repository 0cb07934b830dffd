//! A domain's XML: what Rackferry has to know of it.

mod elements;
mod metadata;
mod obstacles;

use std::path::PathBuf;

use quick_xml::DeError;

pub use metadata::{labels, nova_project};
pub use obstacles::{Obstacle, Tie};

use crate::functions::interfaces;
use elements::{Channel, Disk, Domain, Module};
use obstacles::obstacles;

/// What is read from a domain's XML.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub name: String,
    /// Bytes of guest memory, with all that virtio-mem devices can plug.
    pub memory_bytes: u64,
    /// Bytes of that which are neither plugged nor requested.
    pub unplugged_bytes: u64,
    pub cpus: u32,
    /// Machine type with version.
    pub machine: String,
    /// Its guest runs on KVM, not under emulation.
    pub kvm: bool,
    /// The guest sees the CPU of its host. An emulated one is the same everywhere.
    pub has_host_cpu: bool,
    /// The program of the domain's QEMU.
    pub emulator: PathBuf,
    /// The kernel that it boots without a disk, and that kernel's initrd.
    pub boot: Option<(PathBuf, Option<PathBuf>)>,
    /// Its disks that are named by path.
    pub disks: Vec<Image>,
    /// Arguments for QEMU that libvirt does not understand.
    pub arguments: Vec<String>,
    /// The domain has a TPM, whose state is a file on its host.
    pub has_tpm: bool,
    /// The network of each interface that is on one of libvirt, also while it is detached for a
    /// move.
    pub networks: Vec<String>,
    /// Why it cannot move, although libvirt may allow it.
    pub obstacles: Vec<Tie>,
}

/// A file or device with a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// What libvirt calls the disk: `vda`.
    pub name: String,
    pub path: PathBuf,
    /// `raw`, `qcow2` or another of QEMU's formats.
    pub format: String,
    /// Never written.
    pub readonly: bool,
}

impl Description {
    /// Reads the XML of a domain as libvirt writes it.
    pub fn read(xml: &str) -> Result<Self, DeError> {
        let domain: Domain = quick_xml::de::from_str(xml)?;
        let arguments = domain.commandline.iter().flat_map(|line| &line.arg);
        Ok(Self {
            arguments: arguments.map(|argument| argument.value.clone()).collect(),
            obstacles: obstacles(&domain, xml),
            networks: interfaces(xml).into_iter().map(|interface| interface.network).collect(),
            has_tpm: !domain.devices.tpm.is_empty(),
            unplugged_bytes: domain
                .devices
                .memory
                .iter()
                .map(Module::unplugged)
                .sum::<Result<_, _>>()?,
            name: domain.name,
            memory_bytes: domain.memory.bytes()?,
            cpus: domain.vcpu.value,
            machine: domain.os.r#type.machine,
            kvm: domain.kind == "kvm",
            has_host_cpu: domain.kind == "kvm"
                && domain.cpu.is_some_and(|cpu| {
                    matches!(cpu.mode.as_deref(), Some("host-passthrough" | "maximum"))
                }),
            emulator: domain.devices.emulator,
            boot: domain.os.kernel.map(|kernel| (kernel, domain.os.initrd)),
            disks: domain.devices.disk.into_iter().filter_map(Disk::image).collect(),
        })
    }

    /// Bytes of memory that it has or is to get.
    #[must_use]
    pub fn needed_bytes(&self) -> u64 {
        self.memory_bytes.saturating_sub(self.unplugged_bytes)
    }
}

/// The socket at which the QEMU of a running domain listens for the host's end of a virtio-serial
/// port.
#[must_use]
pub fn port_socket(xml: &str, port: &str) -> Option<PathBuf> {
    let channels = quick_xml::de::from_str::<Domain>(xml).ok()?.devices.channel;
    let is_it = |one: &Channel| one.target.as_ref().and_then(|to| to.name.as_deref()) == Some(port);
    let socket = channels.into_iter().find(is_it)?.source.pop()?;
    socket.path.filter(|_| socket.mode.as_deref() == Some("bind"))
}

#[cfg(test)]
mod tests;
