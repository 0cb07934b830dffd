//! The spec of a domain.

use std::path::Path;

use rackferry_libvirt::domain::Description;
use serde::Serialize;

use crate::vm::{Detach, SpecError, VmSpec};

#[derive(Serialize)]
struct Spec<'a> {
    name: &'a str,
    memory: String,
    machine: &'a str,
    accel: &'static str,
    cpus: u32,
    serial: &'static str,
    libvirt: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    extra_args: &'a [String],
    qemu: Qemu<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    boot: Option<Boot<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    disk: Vec<Disk<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    device: Vec<Device<'a>>,
}

#[derive(Serialize)]
struct Qemu<'a> {
    binary: &'a Path,
}

#[derive(Serialize)]
struct Boot<'a> {
    kernel: &'a Path,
    #[serde(skip_serializing_if = "Option::is_none")]
    initrd: Option<&'a Path>,
}

#[derive(Serialize)]
struct Disk<'a> {
    path: &'a Path,
    format: &'a str,
    readonly: bool,
}

#[derive(Serialize)]
struct Device<'a> {
    kind: &'a str,
    detach: Detach,
}

/// A domain as coordinators and the checks of hosts see it: the same text on each host that it comes to. `is_pool` says
/// which networks hand out virtual functions.
///
/// # Errors
/// It has something that no spec can have, such as capital letters in its name.
pub fn spec(domain: &Description, is_pool: impl Fn(&str) -> bool) -> Result<VmSpec, SpecError> {
    let boot = domain.boot.as_ref();
    let disks = domain.disks.iter();
    let functions = domain.networks.iter().filter(|name| is_pool(name));
    let spec = Spec {
        name: &domain.name,
        memory: format!("{}KiB", domain.memory_bytes >> 10),
        machine: &domain.machine,
        accel: if domain.kvm { "kvm" } else { "tcg" },
        cpus: domain.cpus,
        serial: "none",
        libvirt: true,
        extra_args: &domain.arguments,
        qemu: Qemu { binary: &domain.emulator },
        boot: boot.map(|(kernel, initrd)| Boot { kernel, initrd: initrd.as_deref() }),
        disk: disks
            .map(|disk| Disk { path: &disk.path, format: &disk.format, readonly: disk.readonly })
            .collect(),
        device: functions.map(|kind| Device { kind, detach: Detach::Running }).collect(),
    };
    VmSpec::parse(&toml::to_string(&spec)?)
}
