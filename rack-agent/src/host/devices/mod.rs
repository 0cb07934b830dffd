//! Devices of this host that VMs can have: `[devices]` in the agent's settings.

pub(crate) mod cards;
pub mod vfio;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer, de};

use cards::Function;

/// The kernel's folder of PCI devices.
const PCI: &str = "/sys/bus/pci/devices";

/// The devices, by kind. Each is described as for QEMU's option `-device`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostDevices(BTreeMap<String, Vec<String>>);

/// There is no free device of a kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoDevice {
    /// The host has none at all.
    #[error("this host has no device of the kind {0} ([devices] in agent.toml)")]
    Unknown(String),
    /// libvirt has no network for a domain's functions.
    #[error("this host's libvirt has no active network {0} with <forward mode='hostdev'>")]
    NoPool(String),
    /// Other VMs have them, or there are fewer than it needs.
    #[error("too few devices of the kind {kind} are free on this host, which has {count}")]
    InUse {
        kind: String,
        /// How many there are.
        count: usize,
    },
}

impl<'de> Deserialize<'de> for HostDevices {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let written = BTreeMap::<String, Vec<String>>::deserialize(deserializer)?;
        let mut known = BTreeSet::new();
        let mut devices = BTreeMap::new();
        for (kind, list) in written {
            let list = list.iter().map(|device| described(device)).collect::<Result<Vec<_>, _>>();
            let list = list.map_err(|why| de::Error::custom(format!("{kind}: {why}")))?;
            if let Some(twice) = list.iter().find(|device| !known.insert(key(device))) {
                return Err(de::Error::custom(format!("{kind}: {twice:?} is there twice")));
            }
            devices.insert(kind, list);
        }
        Ok(Self(devices))
    }
}

/// A device as QEMU takes it. A PCI address stands for the device that is there.
fn described(written: &str) -> Result<String, String> {
    let written = written.trim();
    if let Some(address) = pci_address(written) {
        return Ok(format!("vfio-pci,host={address}"));
    }
    let mut words = written.split(',');
    let driver = words.next().unwrap_or_default();
    let own = words.find(|word| ["id=", "bus=", "addr="].iter().any(|key| word.starts_with(key)));
    match own {
        Some(word) => Err(format!("{written:?}: the agent sets {word:?} itself: leave it out")),
        None if driver.is_empty() || driver.contains([':', '=', ' ']) => Err(format!(
            "{written:?} is not a device: write its PCI address, such as \"0000:65:00.0\", or what QEMU's option -device takes"
        )),
        None => Ok(written.split(',').map(plain).collect::<Vec<_>>().join(",")),
    }
}

/// An address is written in one way: no device is given twice.
fn plain(word: &str) -> String {
    let address = word.strip_prefix("host=").and_then(pci_address);
    address.map_or_else(|| word.to_owned(), |address| format!("host={address}"))
}

/// `65:00.0` or `0000:65:00.0`, as the kernel writes it.
fn pci_address(text: &str) -> Option<String> {
    let hex = |part: &str, digits: usize| {
        (part.len() == digits && part.bytes().all(|c| c.is_ascii_hexdigit())).then_some(())
    };
    let (slots, function) = text.rsplit_once('.')?;
    let (bus, slot) = slots.rsplit_once(':')?;
    let (domain, bus) = bus.split_once(':').unwrap_or(("0000", bus));
    hex(domain, 4).and(hex(bus, 2)).and(hex(slot, 2)).and(hex(function, 1))?;
    Some(format!("{domain}:{bus}:{slot}.{function}").to_ascii_lowercase())
}

/// The PCI address that a description names, if it names one.
fn address(device: &str) -> Option<String> {
    device.split(',').find_map(|word| word.strip_prefix("host=")).and_then(pci_address)
}

/// What tells a device from others, whatever options it has.
pub fn key(device: &str) -> String {
    address(device).unwrap_or_else(|| device.to_owned())
}

/// The device in the kernel's tree that a description names, if it is one of PCI.
fn in_kernel(device: &str) -> Option<PathBuf> {
    Some(Path::new(PCI).join(address(device)?))
}

/// The kernel's folder of a device, by its description or its [`key`]. Mediated devices have no PCI
/// address, and are named by their folder.
fn folder(device: &str) -> Option<PathBuf> {
    let named = device.split(',').find_map(|word| word.strip_prefix("sysfsdev="));
    named.map(PathBuf::from).or_else(|| Some(Path::new(PCI).join(pci_address(&key(device))?)))
}

fn iommu_group(device: &str) -> Option<String> {
    linked(&folder(device)?.join("iommu_group"))
}

/// The kernel's driver that a device is bound to.
pub fn driver(device: &str) -> Option<String> {
    linked(&folder(device)?.join("driver"))
}

/// What the kernel, and QEMU in its messages, call a device.
pub fn kernel_name(device: &str) -> Option<String> {
    Some(folder(device)?.file_name()?.to_string_lossy().into_owned())
}

/// Tells whether a device can be given to a VM while others have those of `used`: only one process
/// can open an IOMMU group.
fn free_beside(used: &BTreeSet<String>) -> impl Fn(&str) -> bool {
    let groups: BTreeSet<_> = used.iter().filter_map(|device| iommu_group(device)).collect();
    move |device| {
        !used.contains(&key(device))
            && iommu_group(device).is_none_or(|group| !groups.contains(&group))
            && obstacle(device).is_none()
    }
}

impl HostDevices {
    /// A device of each of these kinds that can be used, and is not. `used`: see [`key`].
    pub fn choose<'a>(
        &self,
        kinds: impl IntoIterator<Item = &'a str>,
        used: &BTreeSet<String>,
    ) -> Result<Vec<String>, NoDevice> {
        let is_free = free_beside(used);
        let mut chosen = BTreeSet::new();
        let choose = |kind: &str| {
            let list = self.0.get(kind).filter(|list| !list.is_empty());
            let list = list.ok_or_else(|| NoDevice::Unknown(kind.to_owned()))?;
            let free = list.iter().find(|device| is_free(device) && chosen.insert(key(device)));
            free.cloned().ok_or(NoDevice::InUse { kind: kind.to_owned(), count: list.len() })
        };
        kinds.into_iter().map(choose).collect()
    }

    /// How many of each kind can be used, and are not. `used`: see [`key`].
    pub fn free(&self, used: &BTreeSet<String>) -> BTreeMap<String, u32> {
        let is_free = free_beside(used);
        let free = |list: &Vec<String>| list.iter().filter(|one| is_free(one)).count() as u32;
        self.0.iter().map(|(kind, list)| (kind.clone(), free(list))).collect()
    }

    /// Those of PCI. `used`: see [`key`].
    pub(crate) fn functions(&self, used: &BTreeSet<String>) -> Vec<Function> {
        let all = self.0.iter().flat_map(|(kind, list)| list.iter().map(move |one| (kind, one)));
        let is_free = free_beside(used);
        let function = |(kind, device): (&String, &String)| {
            Some(Function {
                kind: kind.clone(),
                address: address(device)?,
                is_free: is_free(device),
            })
        };
        all.filter_map(function).collect()
    }

    /// Those of a kind.
    pub fn of_kind(&self, kind: &str) -> &[String] {
        self.0.get(kind).map_or(&[], Vec::as_slice)
    }

    /// Those of a kind that QEMU can use.
    pub fn usable(&self, kind: &str) -> impl Iterator<Item = &String> {
        self.of_kind(kind).iter().filter(|device| obstacle(device).is_none())
    }

    /// Why devices of a kind cannot be used, one by one, and what to do.
    pub fn unusable(&self, kind: &str) -> Vec<(String, String)> {
        self.of_kind(kind).iter().filter_map(|device| obstacle(device)).collect()
    }
}

/// The name of what a link in the kernel's tree leads to.
fn linked(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.file_name()?.to_string_lossy().into_owned())
}

/// What keeps QEMU from using a device, if it is one of PCI.
fn obstacle(device: &str) -> Option<(String, String)> {
    obstacle_at(&in_kernel(device)?)
}

fn obstacle_at(device: &Path) -> Option<(String, String)> {
    let address = device.file_name()?.to_string_lossy();
    if !device.exists() {
        let fix = "correct [devices] in this host's agent.toml: lspci -D lists addresses";
        return Some((format!("there is no PCI device {address}"), fix.to_owned()));
    }
    let Ok(group) = fs::read_dir(device.join("iommu_group/devices")) else {
        let fix = "enable the IOMMU in the host's firmware, and boot with intel_iommu=on on Intel";
        return Some((format!("the PCI device {address} is in no IOMMU group"), fix.to_owned()));
    };
    let bind =
        |address: &str| format!("bind it to vfio-pci: driverctl set-override {address} vfio-pci");
    // Some cards have a driver of their own for it, such as mlx5_vfio_pci.
    let uses = match linked(&device.join("driver")) {
        Some(driver) if driver.contains("vfio") => None,
        Some(driver) => Some(format!("the driver {driver}")),
        None => Some("no driver".to_owned()),
    };
    if let Some(uses) = uses {
        return Some((
            format!("the PCI device {address} has {uses}, not vfio-pci"),
            bind(&address),
        ));
    }
    group.flatten().find_map(|other| {
        let driver = linked(&other.path().join("driver"))?;
        let is_harmless = driver.contains("vfio") || ["pcieport", "pci-stub"].contains(&&*driver);
        let other = other.file_name().to_string_lossy().into_owned();
        let cause = format!("the PCI device {address} shares its IOMMU group with {other}, which has the driver {driver}");
        (!is_harmless).then(|| (cause, bind(&other)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn devices(text: &str) -> Result<HostDevices, String> {
        toml::from_str(text).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn devices_are_written_as_addresses_or_as_qemu_takes_them() {
        let devices =
            devices("gpu = ['65:00.0', '0000:B6:00.0']\nvf = ['vfio-pci,host=0000:17:00.1,x=y']");
        let listed = devices.unwrap().0;
        assert_eq!(listed["gpu"], ["vfio-pci,host=0000:65:00.0", "vfio-pci,host=0000:b6:00.0"]);
        assert_eq!(listed["vf"], ["vfio-pci,host=0000:17:00.1,x=y"]);
    }

    #[test]
    fn mistakes_in_devices_say_what_to_write() {
        for (text, why) in [
            ("gpu = ['65:00']", "write its PCI address"),
            ("gpu = ['']", "write its PCI address"),
            ("gpu = ['vfio-pci,host=65:00.0,id=x']", "leave it out"),
            ("gpu = ['65:00.0']\nother = ['vfio-pci,host=65:00.0']", "is there twice"),
        ] {
            let refused = devices(text).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn a_device_needs_vfio_and_an_iommu_group_without_other_drivers() {
        let root = tempfile::tempdir().unwrap();
        let (device, group) = (root.path().join("0000:01:00.1"), root.path().join("7/devices"));
        let cause = || obstacle_at(&device).map(|(cause, _)| cause).unwrap_or_default();
        let link = |to: &str, at: PathBuf| std::os::unix::fs::symlink(to, at).unwrap();
        assert!(cause().contains("there is no"));
        fs::create_dir(&device).unwrap();
        assert!(cause().contains("no IOMMU group"));
        for other in ["0000:00:01.0", "0000:01:00.0"] {
            fs::create_dir_all(group.join(other)).unwrap();
        }
        link("../7", device.join("iommu_group"));
        assert!(cause().contains("no driver"));
        link("../mlx5_vfio_pci", device.join("driver"));
        link("../pcieport", group.join("0000:00:01.0/driver"));
        assert_eq!(cause(), "");
        link("../igb", group.join("0000:01:00.0/driver"));
        assert!(cause().contains("with 0000:01:00.0, which has the driver igb"));
    }

    #[test]
    fn no_device_is_given_twice() {
        let devices = devices("gpu = ['a', 'b']").unwrap();
        let used = BTreeSet::from(["a".to_owned()]);
        assert_eq!(devices.choose(["gpu"], &used).unwrap(), ["b"]);
        assert_eq!(devices.free(&used)["gpu"], 1);
        let all = devices.choose(["gpu", "gpu"], &BTreeSet::new()).unwrap();
        assert_eq!(all, ["a", "b"]);
        let refused = devices.choose(["gpu", "gpu"], &used).unwrap_err();
        assert_eq!(refused, NoDevice::InUse { kind: "gpu".to_owned(), count: 2 });
        let refused = devices.choose(["vf"], &BTreeSet::new()).unwrap_err();
        assert_eq!(refused, NoDevice::Unknown("vf".to_owned()));
    }

    #[test]
    fn a_device_in_use_is_not_free_with_other_options() {
        let listed = devices("vf = ['vfio-pci,host=17:00.1,x-no-mmap=on']").unwrap();
        let used = BTreeSet::from([key("vfio-pci,host=0000:17:00.1")]);
        assert!(used.contains(&key("vfio-pci,host=17:00.1,x-no-mmap=on")));
        assert_eq!(listed.free(&used)["vf"], 0);
        assert!(listed.choose(["vf"], &used).is_err());
        assert!(devices("a = ['65:00.0']\nb = ['vfio-pci,host=65:00.0,rombar=0']").is_err());
    }

    #[test]
    fn devices_of_one_iommu_group_go_to_one_vm() {
        let root = tempfile::tempdir().unwrap();
        let all = [("a", "../7"), ("b", "../7"), ("c", "../8")].map(|(name, group)| {
            let folder = root.path().join(name);
            fs::create_dir(&folder).unwrap();
            std::os::unix::fs::symlink(group, folder.join("iommu_group")).unwrap();
            format!("vfio-pci,sysfsdev={}", folder.display())
        });
        let listed = devices(&format!("gpu = {all:?}")).unwrap();
        assert_eq!(listed.choose(["gpu"; 2], &BTreeSet::new()).unwrap(), all[..2]);
        let used = BTreeSet::from([key(&all[0])]);
        assert_eq!(listed.choose(["gpu"], &used).unwrap(), all[2..]);
        assert_eq!(listed.free(&used)["gpu"], 1);
    }
}
