//! What a domain needs of the host that it comes to, beside what a spec has: its target looks for
//! that before anything moves.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use quick_xml::events::{BytesStart, Event};
use quick_xml::{Error, Reader, XmlVersion};

/// More CPUs than a host has: sets of them come from other hosts.
const CPUS_MAX: u32 = 8192;
/// Bytes of an ordinary page.
const SMALL_PAGE: u64 = 4096;
/// The text of these elements names a file that QEMU reads.
const NAME_FILES: [&str; 3] =
    ["/domain/os/dtb", "/domain/os/acpi/table", "/domain/devices/rng/backend"];

/// What a host must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// Networks that libvirt must know, by name.
    pub networks: BTreeSet<String>,
    /// Network filters that libvirt must know, by name.
    pub filters: BTreeSet<String>,
    /// Secrets that libvirt must know, by UUID: for encrypted disks, and TPMs.
    pub secrets: BTreeSet<[u8; 16]>,
    /// Secrets of encrypted disks that libvirt must know, by usage.
    pub passphrases: BTreeSet<String>,
    /// Bridges and other network devices, by name.
    pub links: BTreeSet<String>,
    /// Files that are read: firmware, what its variables begin with, ROMs, tables, and sources of
    /// random numbers.
    pub files: BTreeSet<PathBuf>,
    /// The one of them that has the firmware.
    pub loader: Option<PathBuf>,
    /// Files of persistent memory: NVDIMMs and virtio-pmem. A migration sends their contents.
    pub memory_files: BTreeSet<PathBuf>,
    /// Folders in which files or sockets are made.
    pub folders: BTreeSet<PathBuf>,
    /// Addresses at which it is served, with the port if that is fixed.
    pub listens: BTreeSet<(IpAddr, u16)>,
    /// Names and addresses of the servers that its ports and interfaces connect to.
    pub peers: BTreeSet<String>,
    /// CPUs that it is pinned to.
    pub cpus: BTreeSet<u32>,
    /// NUMA nodes that its memory is taken from.
    pub nodes: BTreeSet<u32>,
    /// Its memory is in huge pages.
    pub has_huge_pages: bool,
    /// Sizes of those pages in bytes, each with the guest's NUMA cells that it is for; without
    /// cells it is for all others.
    pub page_sizes: Vec<(u64, BTreeSet<u32>)>,
    /// Bytes of each NUMA cell of the guest.
    pub cells: Vec<u64>,
    /// The CPU that QEMU must be able to make; none if any will do, or if it is the host's own.
    pub cpu: Option<Cpu>,
}

/// A CPU, and what is to make it, in libvirt's words.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cpu {
    /// `kvm` or `qemu`.
    pub kind: String,
    /// The program of its QEMU.
    pub emulator: String,
    /// `x86_64`.
    pub arch: String,
    /// The type of its machine.
    pub machine: String,
    /// The element `cpu`, model and features in it.
    pub xml: String,
}

/// One element, with those around it.
struct Element<'a> {
    /// Names from the domain's on, with slashes between them.
    path: &'a str,
    /// The type of the device that it belongs to.
    device: &'a str,
    tag: &'a BytesStart<'a>,
}

impl Element<'_> {
    fn get(&self, name: &str) -> Option<String> {
        attribute(self.tag, name)
    }

    /// libvirt writes sizes in KiB.
    fn bytes(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse::<u64>().ok()?.checked_mul(1 << 10)
    }

    fn address(&self, host: &str, port: &str) -> Option<(IpAddr, u16)> {
        let port = self.get(port).and_then(|port| port.parse().ok()).unwrap_or_default();
        Some((self.get(host)?.parse().ok()?, port))
    }
}

impl Needs {
    /// Reads the XML of a domain as libvirt writes it.
    pub fn read(xml: &str) -> Result<Self, Error> {
        let mut needs = Self::default();
        let mut reader = Reader::from_str(xml);
        let mut path = String::new();
        let mut device = String::new();
        let mut cpu = Cpu::default();
        let mut begins = None;
        loop {
            let at = reader.buffer_position() as usize;
            match reader.read_event()? {
                Event::Start(tag) => {
                    enter(&mut path, &mut device, &tag);
                    match path.as_str() {
                        "/domain" => cpu.kind = attribute(&tag, "type").unwrap_or_default(),
                        "/domain/os/type" => {
                            cpu.arch = attribute(&tag, "arch").unwrap_or_default();
                            cpu.machine = attribute(&tag, "machine").unwrap_or_default();
                        }
                        "/domain/cpu" if is_compared(&tag) => begins = Some(at),
                        _ => {}
                    }
                    needs.see(&Element { path: &path, device: &device, tag: &tag });
                }
                Event::Empty(tag) => {
                    let around = path.len();
                    enter(&mut path, &mut device, &tag);
                    needs.see(&Element { path: &path, device: &device, tag: &tag });
                    path.truncate(around);
                }
                Event::End(_) => {
                    if let (Some(from), "/domain/cpu") = (begins, path.as_str()) {
                        cpu.xml = xml[from..reader.buffer_position() as usize].to_owned();
                    }
                    path.truncate(path.rfind('/').unwrap_or_default());
                }
                Event::Text(text) if path == "/domain/devices/emulator" => {
                    cpu.emulator = text.xml10_content().into_owned();
                }
                Event::Text(text) if path == "/domain/os/loader" => {
                    needs.loader = absolute(&text.xml10_content());
                    needs.files.extend(needs.loader.clone());
                }
                Event::Text(text) if NAME_FILES.contains(&path.as_str()) => {
                    needs.files.extend(absolute(&text.xml10_content()));
                }
                Event::Text(text) if path == "/domain/devices/memory/source/path" => {
                    needs.memory_files.extend(absolute(&text.xml10_content()));
                }
                Event::Eof => {
                    needs.cpu = Some(cpu).filter(|cpu| !cpu.xml.is_empty());
                    return Ok(needs);
                }
                _ => {}
            }
        }
    }

    /// Bytes that a domain of `memory_bytes` needs in huge pages, by their size. `usual`: the
    /// host's default size.
    #[must_use]
    pub fn huge_pages(&self, memory_bytes: u64, usual: u64) -> BTreeMap<u64, u64> {
        let size_for = |is_it: &dyn Fn(&BTreeSet<u32>) -> bool| {
            self.page_sizes.iter().find(|(_, cells)| is_it(cells)).map(|(size, _)| *size)
        };
        let others = match self.page_sizes.is_empty() {
            true => self.has_huge_pages.then_some(usual),
            false => size_for(&BTreeSet::is_empty),
        };
        let cells = if self.cells.is_empty() { &[memory_bytes] } else { &self.cells[..] };
        let mut needed = BTreeMap::<u64, u64>::new();
        for (cell, bytes) in (0..).zip(cells) {
            // A cell may ask for ordinary pages.
            let size = size_for(&|cells| cells.contains(&cell)).or(others);
            if let Some(size) = size.filter(|size| *size > SMALL_PAGE) {
                let sum = needed.entry(size).or_default();
                *sum = sum.saturating_add(*bytes);
            }
        }
        needed
    }

    fn see(&mut self, element: &Element<'_>) {
        let get = |name| element.get(name);
        let Some(path) = element.path.strip_prefix("/domain/") else { return };
        match (path, element.device) {
            // Which bridge that is, the target's network says.
            ("devices/interface/source", "network") => self.networks.extend(get("network")),
            ("devices/interface/source", "bridge") => self.links.extend(get("bridge")),
            ("devices/interface/source", "client" | "udp") => self.peers.extend(get("address")),
            ("devices/interface/source", "direct") => self.links.extend(get("dev")),
            ("devices/interface/target", "ethernet") if get("managed").as_deref() == Some("no") => {
                self.links.extend(get("dev"));
            }
            (path, _) if path.ends_with("/encryption/secret") => {
                self.secrets.extend(get("uuid").and_then(|text| uuid(&text)));
                self.passphrases.extend(get("usage"));
            }
            ("devices/interface/rom" | "devices/hostdev/rom" | "sysinfo/entry", _) => {
                self.files.extend(get("file").and_then(|file| absolute(&file)));
            }
            ("devices/tpm/backend/encryption", _) => {
                self.secrets.extend(get("secret").and_then(|text| uuid(&text)));
            }
            ("devices/interface/filterref", _) => self.filters.extend(get("filter")),
            ("os/nvram", _) => self.files.extend(get("template").and_then(|file| absolute(&file))),
            ("devices/graphics", _) => {
                let address = element.address("listen", "port");
                let is_found = get("autoport").as_deref() != Some("no");
                self.listens
                    .extend(address.map(|(ip, port)| (ip, if is_found { 0 } else { port })));
            }
            ("cputune/vcpupin" | "cputune/emulatorpin" | "cputune/iothreadpin" | "vcpu", _) => {
                self.cpus.extend(get("cpuset").iter().flat_map(|set| numbers(set)));
            }
            ("numatune/memory" | "numatune/memnode", _) => {
                self.nodes.extend(get("nodeset").iter().flat_map(|set| numbers(set)));
            }
            ("memoryBacking/hugepages", _) => self.has_huge_pages = true,
            ("memoryBacking/hugepages/page", _) => {
                let cells = get("nodeset").map(|set| numbers(&set)).unwrap_or_default();
                self.page_sizes.extend(element.bytes("size").map(|size| (size, cells)));
            }
            ("cpu/numa/cell", _) => self.cells.extend(element.bytes("memory")),
            _ => self.see_port(path, element),
        }
    }

    /// Serial ports, parallel ports, consoles and channels.
    fn see_port(&mut self, path: &str, element: &Element<'_>) {
        let get = |name| element.get(name).and_then(|path| absolute(&path));
        let folder = |path: PathBuf| path.parent().map(Path::to_owned);
        let is_bound = element.get("mode").as_deref() == Some("bind");
        let mut parts = path.split('/').skip(1);
        match (parts.next(), parts.next(), element.device) {
            (_, Some("log"), _) => self.folders.extend(get("file").and_then(folder)),
            (Some("disk" | "filesystem" | "interface" | "rng"), ..) => {}
            (_, Some("source"), "file") => self.folders.extend(get("path").and_then(folder)),
            (_, Some("source"), "dev") => self.files.extend(get("path")),
            (_, Some("source"), "unix") if is_bound => {
                self.folders.extend(get("path").and_then(folder));
            }
            (_, Some("source"), "tcp" | "udp") if is_bound => {
                self.listens.extend(element.address("host", "service"));
            }
            (_, Some("source"), "tcp" | "udp") => self.peers.extend(element.get("host")),
            _ => {}
        }
    }
}

/// libvirt looks whether QEMU makes the CPU as it is written there.
fn is_compared(cpu: &BytesStart<'_>) -> bool {
    attribute(cpu, "mode").is_none_or(|mode| mode == "custom")
        && attribute(cpu, "check").is_none_or(|check| check != "none")
}

fn enter(path: &mut String, device: &mut String, tag: &BytesStart<'_>) {
    if path == "/domain/devices" {
        *device = attribute(tag, "type").unwrap_or_default();
    }
    path.push('/');
    path.push_str(tag.name().as_ref());
}

pub(crate) fn attribute(tag: &BytesStart<'_>, name: &str) -> Option<String> {
    let found = tag.try_get_attribute(name).ok()??;
    found.normalized_value(XmlVersion::Implicit1_0).ok().map(Cow::into_owned)
}

fn absolute(path: &str) -> Option<PathBuf> {
    Some(PathBuf::from(path.trim())).filter(|path| path.is_absolute())
}

fn uuid(text: &str) -> Option<[u8; 16]> {
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    u128::from_str_radix(&digits, 16).ok().map(u128::to_be_bytes)
}

/// The numbers of a set such as `0-3,^2,8`.
fn numbers(set: &str) -> BTreeSet<u32> {
    let mut all = BTreeSet::new();
    for part in set.split(',') {
        let (part, is_in) = match part.strip_prefix('^') {
            Some(without) => (without, false),
            None => (part, true),
        };
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (Ok(first), Ok(last)) = (first.trim().parse::<u32>(), last.trim().parse()) else {
            continue;
        };
        for number in first..=CPUS_MAX.min(last) {
            if is_in {
                all.insert(number)
            } else {
                all.remove(&number)
            };
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_and_the_secret_of_a_tpm_are_needed() {
        let needs = Needs::read(
            "<domain><devices><interface type='bridge'><filterref filter='clean'/></interface>
             <tpm><backend><encryption secret='00000000-0000-0000-0000-000000000007'/></backend></tpm></devices></domain>",
        );
        let Needs { filters, secrets, .. } = needs.unwrap();
        assert_eq!(
            (filters, secrets),
            (["clean".to_owned()].into(), [7_u128.to_be_bytes()].into())
        );
    }

    const CPU: &str =
        "<cpu mode='custom' check='full'><model>EPYC</model><feature name='pku'/></cpu>";
    const XML: &str = "<domain type='kvm'><vcpu cpuset='0-3,^2'>2</vcpu>
  <memoryBacking><hugepages/></memoryBacking>
  <numatune><memory mode='strict' nodeset='1'/></numatune>
  <os><loader readonly='yes' type='pflash'>/fw/code.fd</loader><nvram template='/fw/vars.fd'>/nvram/a</nvram></os>
  <devices>
    <disk type='file'><encryption format='luks'><secret uuid='00000000-0000-0000-0000-0000000000ff'/></encryption></disk>
    <interface type='network'><source network='lan' bridge='virbr0'/></interface>
    <interface type='bridge'><source bridge='br0'/><target dev='vnet1'/><rom file='/fw/card.rom'/></interface>
    <disk type='file'><encryption format='luks'><secret type='passphrase' usage='/a.luks'/></encryption></disk>
    <interface type='direct'><source dev='eth1' mode='bridge'/><target dev='macvtap0'/></interface>
    <interface type='ethernet'><target dev='tap9' managed='no'/></interface>
    <serial type='file'><source path='/logs/a/serial'/><log file='/logs/b/x'/></serial>
    <serial type='pty'><source path='/dev/pts/4'/></serial>
    <serial type='tcp'><source mode='bind' host='10.0.0.1' service='4555'/></serial>
    <graphics type='vnc' port='5901' autoport='yes' listen='10.0.0.2'><listen type='address' address='10.0.0.2'/></graphics>
    <graphics type='vnc' port='5902' autoport='no' listen='10.0.0.3'/>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
  </devices></domain>";

    #[test]
    fn what_a_host_must_have_is_found() {
        let needs = Needs::read(XML).unwrap();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let names = |all: &[&str]| all.iter().map(|name| (*name).to_owned()).collect();
        let paths = |all: &[&str]| all.iter().map(PathBuf::from).collect();
        let expected = Needs {
            networks: names(&["lan"]),
            secrets: [0xff_u128.to_be_bytes()].into(),
            links: names(&["br0", "eth1", "tap9"]),
            passphrases: names(&["/a.luks"]),
            files: paths(&["/dev/urandom", "/fw/card.rom", "/fw/code.fd", "/fw/vars.fd"]),
            loader: Some("/fw/code.fd".into()),
            folders: paths(&["/logs/a", "/logs/b"]),
            listens: [(ip("10.0.0.1"), 4555), (ip("10.0.0.2"), 0), (ip("10.0.0.3"), 5902)].into(),
            cpus: [0, 1, 3].into(),
            nodes: [1].into(),
            has_huge_pages: true,
            ..Needs::default()
        };
        assert_eq!(needs, expected);
        assert_eq!(Needs::read("<domain><os/></domain>").unwrap(), Needs::default());
        assert!(Needs::read("<domain></os>").is_err());
    }

    #[test]
    fn a_cpu_is_compared_if_libvirt_will_look_at_it() {
        let read = |cpu: &str| {
            let xml = format!(
                "<domain type='qemu'><os><type arch='x86_64' machine='pc'>hvm</type></os>{cpu}
                 <devices><emulator>/bin/q</emulator></devices></domain>"
            );
            Needs::read(&xml).unwrap().cpu
        };
        let [kind, emulator, arch, machine, xml] =
            ["qemu", "/bin/q", "x86_64", "pc", CPU].map(str::to_owned);
        assert_eq!(read(CPU), Some(Cpu { kind, emulator, arch, machine, xml }));
        assert_eq!(read(&CPU.replace("full", "none")), None);
        assert_eq!(read("<cpu mode='host-passthrough'><topology cores='2'/></cpu>"), None);
        assert_eq!(read("<cpu mode='maximum'/>"), None);
    }

    #[test]
    fn huge_pages_are_needed_by_size() {
        const MIB: u64 = 1 << 20;
        let needed = |pages: &str, cells: &str| {
            let xml = format!(
                "<domain><memoryBacking>{pages}</memoryBacking><cpu><numa>{cells}</numa></cpu></domain>"
            );
            Vec::from_iter(Needs::read(&xml).unwrap().huge_pages(3072 * MIB, 2 * MIB))
        };
        assert_eq!(needed("", ""), []);
        assert_eq!(needed("<hugepages/>", ""), [(2 * MIB, 3072 * MIB)]);
        let large = "<hugepages><page size='1048576' unit='KiB'/></hugepages>";
        assert_eq!(needed(large, ""), [(1024 * MIB, 3072 * MIB)]);
        let cells = "<cell id='0' memory='1048576'/><cell id='1' memory='2097152'/>";
        let second = large.replace("unit=", "nodeset='1' unit=");
        assert_eq!(needed(&second, cells), [(1024 * MIB, 2048 * MIB)]);
        let both = second.replace("</huge", "<page size='2048'/></huge");
        assert_eq!(needed(&both, cells), [(2 * MIB, 1024 * MIB), (1024 * MIB, 2048 * MIB)]);
    }

    #[test]
    fn sets_are_read_whatever_they_say() {
        assert_eq!(numbers("4294967295,x,5-3,"), BTreeSet::new());
        assert_eq!(numbers("0-4294967295").len(), CPUS_MAX as usize + 1);
    }
}
