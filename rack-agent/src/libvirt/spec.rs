//! The spec of a domain.

use std::path::Path;

use rackferry_libvirt::domain::Description;
use serde::Serialize;

use crate::spec::{Detach, SpecError, VmSpec};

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
    initrd: Option<&'a Path>,
}

#[derive(Serialize)]
struct Disk<'a> {
    path: &'a Path,
    format: Option<&'a str>,
    readonly: bool,
}

#[derive(Serialize)]
struct Device<'a> {
    kind: &'a str,
    detach: Detach,
}

/// A domain as coordinators and the checks of hosts see it: the same text on each host that it
/// comes to. `is_pool` says which networks hand out virtual functions.
///
/// # Errors
/// It has something that no spec can have.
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
            .map(|disk| Disk {
                path: &disk.path,
                format: known(&disk.format),
                readonly: disk.readonly,
            })
            .collect(),
        device: functions.map(|kind| Device { kind, detach: Detach::Running }).collect(),
    };
    Ok(VmSpec::parse(&toml::to_string(&spec)?)?.needing(domain.needed_bytes()))
}

/// Specs know two formats. libvirt opens the disks of a domain, so its spec need not name any
/// other.
fn known(format: &str) -> Option<&str> {
    matches!(format, "raw" | "qcow2").then_some(format)
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str =
        "<domain type='qemu'><name>web</name><memory unit='KiB'>98304</memory><vcpu>1</vcpu>
        <os><type machine='pc-q35-7.2'>hvm</type><kernel>/srv/k</kernel></os>
        <devices><emulator>/usr/bin/qemu-system-x86_64</emulator>
        <disk type='file'><source file='/srv/a.img'/></disk></devices></domain>";

    #[test]
    fn a_domain_has_a_spec_that_says_what_it_needs() {
        let spec = spec(&Description::read(XML).unwrap(), |_| false).unwrap();
        assert!(spec.is_domain());
        assert_eq!((spec.name(), spec.memory_bytes()), ("web", 96 << 20));
        let needs = spec.needs();
        assert_eq!(needs.disks, [Path::new("/srv/a.img")]);
        assert_eq!(needs.files.len(), 2);
    }

    /// A text that differs would have to be accepted by a person for each domain.
    #[test]
    fn a_spec_says_nothing_of_the_cpu() {
        let text = |cpu: &str| {
            let xml =
                XML.replace("type='qemu'", "type='kvm'").replace("<os>", &format!("{cpu}<os>"));
            spec(&Description::read(&xml).unwrap(), |_| false).unwrap().text().to_owned()
        };
        assert_eq!(text("<cpu mode='host-passthrough'/>"), text(""));
    }

    #[test]
    fn memory_that_is_not_plugged_is_in_the_text_and_is_not_needed() {
        let whole = Description::read(XML).unwrap();
        let part = Description { unplugged_bytes: 64 << 20, ..whole.clone() };
        let [whole, part] = [whole, part].map(|domain| spec(&domain, |_| false).unwrap());
        assert_eq!((whole.needed_bytes() >> 20, part.needed_bytes() >> 20), (96, 32));
        assert_eq!(whole.text(), part.text());
    }

    #[test]
    fn a_disk_may_have_any_format() {
        let text = |format: &str| {
            let xml = XML.replace("<source", &format!("<driver type='{format}'/><source"));
            spec(&Description::read(&xml).unwrap(), |_| false).unwrap().text().to_owned()
        };
        assert!(
            text("raw").ends_with("path = \"/srv/a.img\"\nformat = \"raw\"\nreadonly = false\n")
        );
        assert!(text("vmdk").ends_with("path = \"/srv/a.img\"\nreadonly = false\n"));
    }

    #[test]
    fn what_no_spec_can_have_is_refused() {
        let xml = XML.replace("<name>web", "<name>Web Server");
        assert!(super::spec(&Description::read(&xml).unwrap(), |_| false).is_err());
    }
}
