//! Says which network storage the inventory could name, so that page cache stays off the links.

use std::collections::BTreeMap;

use rackferry_fleet::{Fleet, HostName, Move, RackName};
use rackferry_model::counted;
use rackferry_model::storage::StorageUse;
use rackferry_text::unit::show_size;

/// What the VMs of each host have their disks on.
pub type StorageUses = BTreeMap<HostName, Vec<StorageUse>>;

/// For `doctor`: storage that a rack's own VMs use. A site of one rack has nothing to save.
pub fn advice_for_site(fleet: &Fleet, uses: &StorageUses) -> Vec<String> {
    let racks: Vec<_> = fleet.hosts().into_iter().map(|host| host.rack).collect();
    if racks.iter().all(|rack| *rack == racks[0]) {
        return Vec::new();
    }
    let of_hosts = uses
        .iter()
        .flat_map(|(host, uses)| uses.iter().map(move |used| (fleet.rack_of(host), used.clone())));
    advice(of_hosts, |rack| entries(fleet, rack))
}

/// For `plan`: storage that the target racks of these moves would read.
pub fn advice_for_moves(fleet: &Fleet, uses: &StorageUses, moves: &[Move]) -> Vec<String> {
    let mut leaving: BTreeMap<(&HostName, RackName), (u32, u64)> = BTreeMap::new();
    for step in moves.iter().filter(|step| uses.contains_key(&step.source)) {
        let rack = fleet.rack_of(&step.target);
        if rack != fleet.rack_of(&step.source) {
            let (vms, bytes) = leaving.entry((&step.source, rack)).or_default();
            (*vms, *bytes) = (*vms + 1, *bytes + step.memory_bytes);
        }
    }
    let of_hosts = leaving.into_iter().flat_map(|((host, rack), (vms, bytes))| {
        uses[host].iter().map(move |used| {
            let (vms, memory_bytes) = (used.vms.min(vms), used.memory_bytes.min(bytes));
            (rack.clone(), StorageUse { vms, memory_bytes, storage: used.storage.clone() })
        })
    });
    advice(of_hosts, |rack| entries(fleet, rack))
}

fn entries<'a>(fleet: &'a Fleet, rack: &RackName) -> &'a [String] {
    let entries = fleet.inventory().and_then(|known| known.topology.storage.get(rack));
    entries.map_or(&[], Vec::as_slice)
}

/// One sentence for each storage that some rack does not name.
fn advice<'a>(
    uses: impl Iterator<Item = (RackName, StorageUse)>,
    entries: impl Fn(&RackName) -> &'a [String],
) -> Vec<String> {
    let mut unnamed: BTreeMap<String, (Vec<String>, u64, u64)> = BTreeMap::new();
    for (rack, used) in uses.filter(|(rack, used)| !used.storage.is_among(entries(rack))) {
        let (racks, vms, bytes) = unnamed.entry(used.storage.to_string()).or_default();
        racks.push(rack.to_string());
        *vms += u64::from(used.vms);
        *bytes = bytes.saturating_add(used.memory_bytes);
    }
    let sentence = |(storage, (mut racks, vms, bytes)): (String, (Vec<String>, u64, u64))| {
        racks.sort();
        racks.dedup();
        format!(
            "the page cache of {} with disks at {storage} crosses the links between racks: at most \
             {} of memory; rackferry assess measures it. To save that, add {storage} to `storage` \
             in the inventory, for each of these racks that reaches it without such a link: {}",
            counted(vms, "VM"),
            show_size(bytes),
            racks.join(", ")
        )
    };
    unnamed.into_iter().map(sentence).collect()
}

#[cfg(test)]
mod tests {
    use rackferry_model::storage::NetworkStorage;

    use super::*;

    #[test]
    fn only_racks_that_do_not_name_the_storage_are_counted() {
        let storage = NetworkStorage::of_image("rbd", &[], "vms/db").unwrap();
        let used = StorageUse { storage, vms: 2, memory_bytes: 1 << 30 };
        let uses = ["c", "a", "b", "a"].map(|rack| (RackName::from(rack), used.clone()));
        let named = ["rbd:vms".to_owned()];
        let said = advice(uses.into_iter(), |rack| &named[..usize::from(rack.as_str() == "b")]);
        let [said] = &said[..] else { panic!("{said:?}") };
        assert!(
            said.contains("6 VMs with disks at rbd:vms") && said.contains("at most 3"),
            "{said}"
        );
        assert!(said.ends_with(": a, c"), "{said}");
    }
}
