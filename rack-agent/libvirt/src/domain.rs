//! A domain's XML: what Rackferry has to know of it.

use std::fmt;
use std::path::PathBuf;

use quick_xml::events::Event;
use quick_xml::name::{Namespace, ResolveResult};
use quick_xml::{DeError, NsReader};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::functions::interfaces;

/// Managers that have a database of their own, by the namespace of their metadata: their domain
/// would be started a second time where it came from.
const MANAGERS: [(&str, &str); 4] = [
    ("openstack.org/xmlns/libvirt/nova", "OpenStack"),
    ("kubevirt.io", "KubeVirt"),
    ("ovirt.org/vm", "oVirt"),
    ("opennebula.org/xmlns/libvirt", "OpenNebula"),
];
/// Namespace of the element of `<metadata>` that has a domain's labels.
const LABELS: &str = "urn:rackferry:labels";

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
    /// Its QEMU.
    pub emulator: PathBuf,
    /// The kernel that it boots without a disk, and that kernel's initrd.
    pub boot: Option<(PathBuf, Option<PathBuf>)>,
    /// Its disks that are named by path.
    pub disks: Vec<Image>,
    /// Arguments for QEMU that libvirt does not understand.
    pub arguments: Vec<String>,
    /// It has a TPM, whose state is a file on its host.
    pub has_tpm: bool,
    /// The network of each interface that is on one of libvirt, also while it is detached for a
    /// move.
    pub networks: Vec<String>,
    /// Why it cannot move, although libvirt may allow it.
    pub obstacles: Vec<Obstacle>,
}

/// Why a domain cannot move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle {
    pub cause: String,
    /// What its operator can do.
    pub remedy: &'static str,
}

const BY_MANAGER: &str = "have its manager move it";

impl Obstacle {
    /// The domain can move, but only by its manager.
    #[must_use]
    pub fn is_manager(&self) -> bool {
        self.remedy == BY_MANAGER
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.cause, self.remedy)
    }
}

impl std::error::Error for Obstacle {}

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

#[derive(Deserialize)]
struct Domain {
    #[serde(rename = "@type")]
    kind: String,
    name: String,
    memory: Memory,
    vcpu: Number,
    os: Os,
    cpu: Option<Cpu>,
    devices: Devices,
    #[serde(rename = "launchSecurity")]
    launch_security: Option<IgnoredAny>,
    commandline: Option<CommandLine>,
}

#[derive(Deserialize)]
struct Memory {
    #[serde(rename = "@unit")]
    unit: Option<String>,
    #[serde(rename = "$text")]
    amount: u64,
}

#[derive(Deserialize)]
struct Number {
    #[serde(rename = "$text")]
    value: u32,
}

#[derive(Deserialize)]
struct Cpu {
    #[serde(rename = "@mode")]
    mode: Option<String>,
}

#[derive(Deserialize)]
struct Os {
    r#type: Machine,
    kernel: Option<PathBuf>,
    initrd: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Machine {
    #[serde(rename = "@machine")]
    machine: String,
}

#[derive(Deserialize)]
struct Devices {
    emulator: PathBuf,
    #[serde(default)]
    disk: Vec<Disk>,
    #[serde(default)]
    hostdev: Vec<IgnoredAny>,
    #[serde(default)]
    filesystem: Vec<IgnoredAny>,
    #[serde(default)]
    tpm: Vec<Tpm>,
    #[serde(default)]
    interface: Vec<Interface>,
    #[serde(default)]
    channel: Vec<Channel>,
    #[serde(default)]
    memory: Vec<Module>,
}

#[derive(Deserialize)]
struct Module {
    #[serde(rename = "@model")]
    model: String,
    target: Option<Sizes>,
}

#[derive(Deserialize)]
struct Sizes {
    size: Memory,
    requested: Option<Memory>,
    /// Only in the XML of a running domain.
    current: Option<Memory>,
}

#[derive(Deserialize)]
struct Interface {
    #[serde(rename = "@type")]
    kind: String,
    teaming: Option<Backend>,
}

#[derive(Deserialize)]
struct Channel {
    /// One by UDP has two.
    #[serde(default)]
    source: Vec<Socket>,
    target: Option<Port>,
}

#[derive(Deserialize)]
struct Socket {
    #[serde(rename = "@mode")]
    mode: Option<String>,
    #[serde(rename = "@path")]
    path: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Port {
    #[serde(rename = "@name")]
    name: Option<String>,
}

#[derive(Deserialize)]
struct Tpm {
    backend: Backend,
}

#[derive(Deserialize)]
struct Backend {
    #[serde(rename = "@type")]
    kind: String,
    source: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Disk {
    target: Option<Target>,
    driver: Option<Driver>,
    source: Option<Source>,
    readonly: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Target {
    #[serde(rename = "@dev")]
    name: String,
}

#[derive(Deserialize)]
struct Driver {
    #[serde(rename = "@type")]
    format: Option<String>,
}

#[derive(Deserialize)]
struct Source {
    #[serde(rename = "@file")]
    file: Option<PathBuf>,
    #[serde(rename = "@dev")]
    dev: Option<PathBuf>,
    #[serde(rename = "@mode")]
    mode: Option<String>,
}

#[derive(Deserialize)]
struct CommandLine {
    #[serde(default)]
    arg: Vec<Argument>,
}

#[derive(Deserialize)]
struct Argument {
    #[serde(rename = "@value")]
    value: String,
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

impl Disk {
    fn image(self) -> Option<Image> {
        let source = self.source?;
        Some(Image {
            name: self.target.map(|target| target.name).unwrap_or_default(),
            path: source.file.or(source.dev)?,
            format: self.driver.and_then(|driver| driver.format).unwrap_or_else(|| "raw".into()),
            readonly: self.readonly.is_some(),
        })
    }
}

impl Module {
    fn unplugged(&self) -> Result<u64, DeError> {
        let Some(sizes) = self.target.as_ref().filter(|_| self.model == "virtio-mem") else {
            return Ok(0);
        };
        let bytes = |size: &Option<Memory>| size.as_ref().map_or(Ok(0), Memory::bytes);
        let used = bytes(&sizes.requested)?.max(bytes(&sizes.current)?);
        // No host has more, and sums of them stay numbers.
        Ok(sizes.size.bytes()?.saturating_sub(used).min(1 << 46))
    }
}

impl Memory {
    fn bytes(&self) -> Result<u64, DeError> {
        let shift = match self.unit.as_deref() {
            Some("b" | "bytes") => 0,
            None | Some("KiB" | "k") => 10,
            Some("MiB" | "M") => 20,
            Some("GiB" | "G") => 30,
            Some(other) => return Err(DeError::Custom(format!("{other} is no unit of memory"))),
        };
        Ok(self.amount.saturating_mul(1 << shift))
    }
}

fn obstacles(domain: &Domain, xml: &str) -> Vec<Obstacle> {
    let devices = &domain.devices;
    let has_host_tpm = devices.tpm.iter().any(|tpm| tpm.backend.kind != "emulator");
    let mut sources = devices.disk.iter().filter_map(|disk| disk.source.as_ref());
    let has_function = devices.interface.iter().any(|interface| interface.kind == "hostdev");
    let mut teams = devices.interface.iter().filter_map(|interface| interface.teaming.as_ref());
    let has = [
        (
            has_function,
            "it has a virtual function by its PCI address, which is another one on other hosts",
            "name a network with <forward mode='hostdev'> instead: <interface type='network'>",
        ),
        (
            teams.any(|team| team.kind == "transient"),
            "QEMU would attach the virtual function of this host again after a reboot",
            "remove <teaming type='transient'>; the virtio interface keeps its <teaming type='persistent'/>",
        ),
        (
            // libvirt would delete it with the definition, also on shared storage.
            !has_host_tpm && devices.tpm.iter().any(|tpm| tpm.backend.source.is_some()),
            "the state of its TPM is not in libvirt's own folder",
            "move it with virsh migrate --live",
        ),
        (has_host_tpm, "it has the TPM of its host", "shut it down and give it an emulated TPM"),
        (
            sources.any(|source| source.mode.as_deref() == Some("direct")),
            "QEMU reaches a volume of a storage pool by iSCSI, and the pool may be another one on other hosts",
            "shut it down, and give its disk mode='host' or type='network': virsh edit",
        ),
        (
            !devices.hostdev.is_empty(),
            "it has a device of its host",
            "unplug that for the move: virsh detach-device",
        ),
        (
            !devices.filesystem.is_empty(),
            "it has a folder of its host",
            "shut it down and remove that folder, or start it on the other host",
        ),
        (
            domain.launch_security.is_some(),
            "it has encrypted memory",
            "shut it down, and start it on the other host",
        ),
    ];
    let has = has.into_iter().filter(|(has, ..)| *has);
    let has = has.map(|(_, cause, remedy)| Obstacle { cause: cause.to_owned(), remedy });
    let namespaces = namespaces_of_metadata(xml);
    let is_of = |namespace: &String, mark: &str| {
        let rest = namespace.split_once("://").and_then(|(_, name)| name.strip_prefix(mark));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let managed = MANAGERS.iter().filter(|(mark, _)| namespaces.iter().any(|one| is_of(one, mark)));
    let managed = managed.map(|(_, who)| Obstacle {
        cause: format!("it belongs to {who}, which would start it again where it came from"),
        remedy: BY_MANAGER,
    });
    has.chain(managed).collect()
}

/// libvirt keeps one element in `<metadata>` for each program, by its namespace.
fn namespaces_of_metadata(xml: &str) -> Vec<String> {
    let mut reader = NsReader::from_str(xml);
    let mut depth = 0_usize;
    let mut is_inside = false;
    let mut found = Vec::new();
    loop {
        let (namespace, tag, is_open) = match reader.read_resolved_event() {
            Ok((namespace, Event::Start(tag))) => (namespace, tag, true),
            Ok((namespace, Event::Empty(tag))) => (namespace, tag, false),
            Ok((_, Event::End(_))) => {
                depth = depth.saturating_sub(1);
                continue;
            }
            Ok((_, Event::Eof)) | Err(_) => return found,
            Ok(_) => continue,
        };
        match (depth, namespace) {
            (1, _) => is_inside = tag.name().as_ref() == "metadata",
            (2, ResolveResult::Bound(Namespace(name))) if is_inside => found.push(name.to_owned()),
            _ => {}
        }
        depth += usize::from(is_open);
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

/// The labels in a domain's metadata: the words of Rackferry's element, whatever it is called.
#[must_use]
pub fn labels(xml: &str) -> Vec<String> {
    let mut reader = NsReader::from_str(xml);
    // How many open elements are Rackferry's, or inside it.
    let mut inside = 0_usize;
    let mut text = String::new();
    loop {
        match reader.read_resolved_event() {
            Ok((namespace, Event::Start(_))) => {
                if inside > 0 || namespace == ResolveResult::Bound(Namespace(LABELS)) {
                    inside += 1;
                }
            }
            Ok((_, Event::End(_))) if inside > 0 => {
                inside -= 1;
                text.push(' ');
            }
            Ok((_, Event::Text(words))) if inside > 0 => text.push_str(&words),
            Ok((_, Event::Eof)) | Err(_) => break,
            Ok(_) => {}
        }
    }
    text.replace(',', " ").split_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = "<domain type='kvm' id='3'>
  <name>R&amp;D</name>
  <uuid>c0ffee00-0000-4000-8000-000000000001</uuid>
  <memory unit='KiB'>196608</memory>
  <currentMemory unit='KiB'>196608</currentMemory>
  <vcpu placement='static'>2</vcpu>
  <os><type arch='x86_64' machine='pc-q35-7.2'>hvm</type><kernel>/k</kernel></os>
  <cpu mode='host-passthrough' check='none'><topology sockets='1'/></cpu>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'><driver name='qemu' type='qcow2'/><source file='/srv/a.img' index='1'/><target dev='vda'/></disk>
    <controller type='pci' index='0'/>
    <disk type='block' device='disk'><source dev='/dev/vg/b'/><readonly/></disk>
    <disk type='file' device='cdrom'><target dev='sda'/></disk>
  </devices>
  <qemu:commandline xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><qemu:arg value='-no-hpet'/></qemu:commandline>
</domain>";

    #[test]
    fn a_domain_is_described() {
        let read = Description::read(XML).unwrap();
        let image = |name: &str, path: &str, format: &str, readonly| Image {
            name: name.to_owned(),
            path: path.into(),
            format: format.into(),
            readonly,
        };
        let expected = Description {
            name: "R&D".to_owned(),
            memory_bytes: 192 << 20,
            unplugged_bytes: 0,
            cpus: 2,
            machine: "pc-q35-7.2".to_owned(),
            kvm: true,
            has_host_cpu: true,
            emulator: "/usr/bin/qemu-system-x86_64".into(),
            boot: Some(("/k".into(), None)),
            disks: vec![
                image("vda", "/srv/a.img", "qcow2", false),
                image("", "/dev/vg/b", "raw", true),
            ],
            arguments: vec!["-no-hpet".to_owned()],
            has_tpm: false,
            networks: Vec::new(),
            obstacles: Vec::new(),
        };
        assert_eq!(read, expected);
    }

    #[test]
    fn what_cannot_move_is_told() {
        for (insert, told) in [
            ("<hostdev mode='subsystem'><source/></hostdev>", "a device of its host"),
            ("<interface type='hostdev'><source/></interface>", "by its PCI address"),
            ("<interface type='network'><teaming type='transient'/></interface>", "after a reboot"),
            ("<filesystem type='mount'><source dir='/srv'/></filesystem>", "a folder of its host"),
            ("<tpm><backend type='passthrough'/></tpm>", "the TPM of its host"),
            (
                "<disk type='volume'><source pool='default' volume='a' mode='direct'/></disk>",
                "by iSCSI",
            ),
        ] {
            let xml = XML.replace("</devices>", &format!("{insert}</devices>"));
            let obstacles = Description::read(&xml).unwrap().obstacles;
            assert!(matches!(&obstacles[..], [one] if one.cause.contains(told)), "{obstacles:?}");
        }
        let tpm = "<tpm model='tpm-crb'><backend type='emulator'/></tpm></devices>";
        let read = Description::read(&XML.replace("</devices>", tpm)).unwrap();
        assert!(read.has_tpm && read.obstacles.is_empty(), "{read:?}");
        assert!(Description::read("<network/>").is_err());
    }

    #[test]
    fn a_manager_is_known_by_the_namespace_of_its_metadata() {
        let causes = |more: &str| {
            let read = Description::read(&XML.replace("<os>", &format!("{more}<os>"))).unwrap();
            read.obstacles.into_iter().map(|one| one.cause).collect::<String>()
        };
        for (metadata, manager) in [
            ("<n:instance xmlns:n='http://openstack.org/xmlns/libvirt/nova/1.1'/>", "OpenStack"),
            (
                "<a xmlns='urn:a'><b/></a><kubevirt xmlns='http://kubevirt.io'><uid/></kubevirt>",
                "KubeVirt",
            ),
            ("<o:vm xmlns:o='http://ovirt.org/vm/1.0'></o:vm>", "oVirt"),
        ] {
            assert!(
                causes(&format!("<metadata>{metadata}</metadata>")).contains(manager),
                "{manager}"
            );
        }
        for harmless in [
            "<description>see https://kubevirt.io/labs</description>",
            "<metadata><a xmlns='urn:a' from='http://ovirt.org/vm/1.0'>http://kubevirt.io</a></metadata>",
            "<metadata><a xmlns='http://kubevirt.io.example.org/'/></metadata>",
        ] {
            assert_eq!(causes(harmless), "", "{harmless}");
        }
    }

    #[test]
    fn a_port_is_found_beside_a_channel_with_two_sources() {
        let channels = "<channel type='udp'><source mode='bind' service='1'/><source mode='connect' host='h' service='2'/>
              <target type='virtio' name='log'/></channel>
            <channel type='unix'><source mode='bind' path='/run/a'/><target type='virtio' name='ours'/></channel></devices>";
        let xml = XML.replace("</devices>", channels);
        assert_eq!(Description::read(&xml).unwrap(), Description::read(XML).unwrap());
        assert_eq!(
            [port_socket(&xml, "ours"), port_socket(&xml, "log")],
            [Some("/run/a".into()), None]
        );
    }

    #[test]
    fn labels_are_the_words_of_our_namespace() {
        let of = |inner: &str| {
            labels(&XML.replace("<os>", &format!("<metadata>{inner}</metadata><os>")))
        };
        for ours in [
            "<rackferry:labels xmlns:rackferry='urn:rackferry:labels'>web batch</rackferry:labels>",
            "<x:tags xmlns:x='urn:rackferry:labels'>\n web,\n batch </x:tags><o:a xmlns:o='urn:o'>db</o:a>",
            "<labels xmlns='urn:rackferry:labels'><label>web</label><label>batch</label></labels>",
        ] {
            assert_eq!(of(ours), ["web", "batch"], "{ours}");
        }
        for none in [
            "",
            "<o:labels xmlns:o='urn:other'>web</o:labels>",
            "<l xmlns='urn:rackferry:labels'/>",
        ] {
            assert_eq!(of(none), [""; 0], "{none}");
        }
    }

    #[test]
    fn virtio_mem_counts_with_what_is_plugged_or_requested() {
        let unplugged = |model: &str, sizes: &str| {
            let device = format!(
                "<memory model='{model}'><target><size unit='MiB'>64</size>{sizes}</target></memory></devices>"
            );
            Description::read(&XML.replace("</devices>", &device)).unwrap().unplugged_bytes >> 20
        };
        let requested = "<requested unit='MiB'>16</requested>";
        assert_eq!(unplugged("virtio-mem", requested), 48);
        assert_eq!(unplugged("virtio-mem", &format!("{requested}<current>8192</current>")), 48);
        assert_eq!(unplugged("virtio-mem", &format!("{requested}<current>32768</current>")), 32);
        assert_eq!(unplugged("dimm", ""), 0);
    }
}
