//! The cards (physical functions) that this host's virtual functions belong to.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rackferry_model::view::Card;

use super::{PCI, in_kernel, linked};
use crate::host::tool;

/// A card is asked for its firmware again after this: it may be updated while its host runs.
const FIRMWARE_AGE: Duration = Duration::from_secs(600);

/// A PCI device that VMs can have.
#[derive(Clone, Debug)]
pub struct Function {
    pub kind: String,
    pub address: String,
    /// A VM could get it now.
    pub is_free: bool,
}

/// The firmware of cards by their addresses, and when it was asked for. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Cards(Arc<Mutex<HashMap<String, (String, Instant)>>>);

impl Cards {
    /// The cards of these devices. A report must not wait for a driver: firmware is known a moment
    /// after the first call.
    pub fn list(&self, functions: Vec<Function>) -> Vec<Card> {
        let mut cards = cards(Path::new(PCI), functions);
        for card in &mut cards {
            let mut known = self.0.lock();
            let (firmware, asked) = known.get(&card.address).cloned().unzip();
            card.firmware = firmware.unwrap_or_default();
            if asked.is_none_or(|asked| asked.elapsed() > FIRMWARE_AGE) {
                known.insert(card.address.clone(), (card.firmware.clone(), Instant::now()));
                let cards = self.clone();
                let address = card.address.clone();
                tokio::spawn(async move {
                    let firmware = firmware_of(&Path::new(PCI).join(&address)).await;
                    cards.0.lock().insert(address, (firmware, Instant::now()));
                });
            }
        }
        cards
    }
}

/// What must be equal in two devices if the state of one is to be loaded into the other.
pub async fn model_and_firmware(device: &str) -> String {
    let Some(path) = in_kernel(device) else {
        return device.split(',').next().unwrap_or_default().to_owned();
    };
    let card = Some(path.join("physfn")).filter(|card| card.exists());
    match firmware_of(card.as_ref().unwrap_or(&path)).await.as_str() {
        "" => model(&path),
        firmware => format!("{} with firmware {firmware}", model(&path)),
    }
}

fn cards(pci: &Path, functions: Vec<Function>) -> Vec<Card> {
    let mut cards = BTreeMap::new();
    for Function { kind, address, is_free } in functions {
        let function = pci.join(&address);
        let card = pci.join(&address).join("physfn");
        let Some(address) = linked(&card) else { continue };
        let card = cards.entry((kind.clone(), address.clone())).or_insert_with(|| {
            let interface = uplink(&card).unwrap_or_default();
            let link_up = text(&card.join("net").join(&interface).join("operstate")) == "up";
            let driver = linked(&card.join("driver")).unwrap_or_default();
            Card {
                kind,
                address,
                interface,
                model: model(&card),
                driver,
                link_up,
                ..Card::default()
            }
        });
        card.functions += 1;
        card.free += u32::from(is_free);
        let group = linked(&function.join("iommu_group"));
        card.iommu_groups.extend(group.and_then(|group| group.parse::<u32>().ok()));
        card.iommu_groups.sort_unstable();
    }
    cards.into_values().collect()
}

fn model(device: &Path) -> String {
    format!("{}:{}", text(&device.join("vendor")), text(&device.join("device"))).replace("0x", "")
}

/// The version of a card's firmware, with the id of its board where it has one; empty if nothing
/// tells it.
async fn firmware_of(card: &Path) -> String {
    if let Some(name) = first(&card.join("infiniband")) {
        let of = |file: &str| text(&card.join("infiniband").join(&name).join(file));
        return format!("{} {}", of("fw_ver"), of("board_id")).trim().to_owned();
    }
    let Some(interface) = uplink(card) else { return String::new() };
    let output = tool::output("ethtool", &["--driver", &interface]).await.unwrap_or_default();
    let version = output.lines().find_map(|line| line.strip_prefix("firmware-version:"));
    version.unwrap_or_default().trim().to_owned()
}

fn text(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default().trim().to_owned()
}

/// The card's own network device. In switchdev mode it also has representors, whose ports are
/// called `pf0vf3` or `3`, not `p0`.
pub(super) fn uplink(card: &Path) -> Option<String> {
    let devices = fs::read_dir(card.join("net")).ok()?.flatten();
    let ranked = devices.map(|device| {
        let port = text(&device.path().join("phys_port_name"));
        let is_physical = port.starts_with('p') && !port.starts_with("pf");
        (!is_physical, !port.is_empty(), device.file_name())
    });
    ranked.min()?.2.into_string().ok()
}

/// The first name in a folder.
fn first(folder: &Path) -> Option<String> {
    let names = fs::read_dir(folder).ok()?.flatten().map(|entry| entry.file_name());
    names.min()?.into_string().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[tokio::test]
    async fn functions_are_counted_by_card_and_kind() {
        let pci = tempfile::tempdir().unwrap();
        let card = pci.path().join("0000:01:00.0");
        for (file, content) in [
            ("vendor", "0x15b3\n"),
            ("device", "0x1021\n"),
            ("net/eth2/operstate", "up\n"),
            ("infiniband/mlx5_0/fw_ver", "28.39.1002\n"),
            ("infiniband/mlx5_0/board_id", "MT_0000000838\n"),
        ] {
            fs::create_dir_all(card.join(file).parent().unwrap()).unwrap();
            fs::write(card.join(file), content).unwrap();
        }
        symlink("../mlx5_core", card.join("driver")).unwrap();
        let function = |n: u32, kind: &str, is_free| {
            let (address, kind) = (format!("0000:01:00.{n}"), kind.to_owned());
            let folder = pci.path().join(&address);
            fs::create_dir(&folder).unwrap();
            symlink(format!("../{}", 40 + n), folder.join("iommu_group")).unwrap();
            if kind != "gpu" {
                symlink("../0000:01:00.0", folder.join("physfn")).unwrap();
            }
            Function { kind, address, is_free }
        };
        let all =
            vec![function(2, "lan", true), function(1, "lan", false), function(3, "gpu", true)];
        let expected = Card {
            kind: "lan".into(),
            address: "0000:01:00.0".into(),
            interface: "eth2".into(),
            model: "15b3:1021".into(),
            driver: "mlx5_core".into(),
            firmware: String::new(),
            link_up: true,
            functions: 2,
            free: 1,
            iommu_groups: vec![41, 42],
        };
        assert_eq!(cards(pci.path(), all), [expected]);
        assert_eq!(firmware_of(&card).await, "28.39.1002 MT_0000000838");
    }

    #[test]
    fn a_representor_is_not_taken_for_its_card() {
        let card = tempfile::tempdir().unwrap();
        for (name, port) in [("eth0", "pf0vf0"), ("eth1", "1"), ("eth2", "p0"), ("eth3", "pf0sf1")]
        {
            let device = card.path().join("net").join(name);
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join("phys_port_name"), port).unwrap();
        }
        assert_eq!(uplink(card.path()).unwrap(), "eth2");
    }
}
