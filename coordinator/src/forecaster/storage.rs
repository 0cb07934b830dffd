//! Says which network storage the inventory could name, so that page cache stays off the links, and
//! how much that could save (decision 197).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rackferry_dedup_index::{THRESHOLD_BITS_MAX, Tally, VmContent};
use rackferry_fleet::{Fleet, HostName, Move, RackName, VmName};
use rackferry_model::counted;
use rackferry_model::storage::{NetworkStorage, StorageUse};
use rackferry_text::unit::show_size;

use super::Contents;

/// An estimate rests on at most about so many samples, however many VMs there are.
const SAMPLES: usize = 1 << 16;

/// What the VMs of each host have their disks on.
pub type StorageUses = BTreeMap<HostName, Vec<StorageUse>>;

/// The storage that some rack does not name, by the entry that would name it.
#[derive(Debug, Default)]
pub struct Advice(BTreeMap<String, Unnamed>);

#[derive(Debug, Default)]
struct Unnamed {
    racks: BTreeSet<String>,
    memory_bytes: BTreeMap<VmName, u64>,
}

/// For `doctor`: storage that none of the racks names to which its VMs could go.
pub fn advice_for_site(fleet: &Fleet, uses: &StorageUses) -> Advice {
    let mut advice = Advice::default();
    let racks = BTreeSet::from_iter(fleet.hosts().into_iter().map(|host| host.rack));
    let racks = Vec::from_iter(racks.iter().map(|rack| (rack, entries(fleet, rack))));
    for (host, uses) in uses {
        let home = fleet.rack_of(host);
        uses.iter().for_each(|used| advice.add_other_racks(&racks, &home, used));
    }
    advice
}

/// For `plan`: storage that the target racks of these moves would read.
pub fn advice_for_moves(fleet: &Fleet, uses: &StorageUses, moves: &[Move]) -> Advice {
    let mut advice = Advice::default();
    for step in moves {
        let rack = fleet.rack_of(&step.target);
        let uses = uses.get(&step.source).filter(|_| rack != fleet.rack_of(&step.source));
        for used in uses.into_iter().flatten() {
            let vm = used.memory_bytes.get_key_value(&step.vm);
            advice.add(&rack, entries(fleet, &rack), &used.storage, vm);
        }
    }
    advice
}

fn entries<'a>(fleet: &'a Fleet, rack: &RackName) -> &'a [String] {
    let entries = fleet.inventory().and_then(|known| known.topology.storage.get(rack));
    entries.map_or(&[], Vec::as_slice)
}

impl Advice {
    /// Only a target reads, so the entries of the VMs' own rack save nothing. Some racks may lie too
    /// far from the storage, so one that names it ends the advice.
    fn add_other_racks(
        &mut self,
        racks: &[(&RackName, &[String])],
        home: &RackName,
        used: &StorageUse,
    ) {
        let others = || racks.iter().filter(|(rack, _)| *rack != home);
        if others().all(|(_, entries)| !used.storage.is_among(entries)) {
            for (rack, entries) in others() {
                self.add(rack, entries, &used.storage, &used.memory_bytes);
            }
        }
    }

    /// Notes that a rack with these entries would read the storage for these VMs.
    fn add<'a>(
        &mut self,
        rack: &RackName,
        entries: &[String],
        storage: &NetworkStorage,
        vms: impl IntoIterator<Item = (&'a VmName, &'a u64)>,
    ) {
        if storage.is_among(entries) {
            return;
        }
        for (vm, bytes) in vms {
            let unnamed = self.0.entry(storage.to_string()).or_default();
            unnamed.racks.insert(rack.to_string());
            unnamed.memory_bytes.insert(vm.clone(), *bytes);
        }
    }

    /// One for each storage.
    pub fn sentences(self, contents: &Contents) -> Vec<String> {
        let sentence = |(storage, unnamed): (String, Unnamed)| {
            format!(
                "the page cache of {} with disks at {storage} crosses the links between racks. It \
                 is a part of the {} that their memory is estimated to take there; rackferry \
                 assess measures how large a part. To save it, add {storage} to `storage` in the \
                 inventory, for each of these racks that reaches it without such a link: {}",
                counted(unnamed.memory_bytes.len(), "VM"),
                show_size(unnamed.link_bytes(contents)),
                Vec::from_iter(unnamed.racks).join(", ")
            )
        };
        self.0.into_iter().map(sentence).collect()
    }
}

impl Unnamed {
    /// A memory that has not been scanned counts with its size.
    fn link_bytes(&self, contents: &Contents) -> u64 {
        let (mut scanned, mut unscanned) = (Vec::new(), 0_u64);
        for (vm, bytes) in &self.memory_bytes {
            match contents.vm(vm) {
                Some(memory) => scanned.push(memory),
                None => unscanned = unscanned.saturating_add(*bytes),
            }
        }
        distinct_bytes(&scanned).saturating_add(unscanned)
    }
}

/// The contents of these memories, each once and compressed.
fn distinct_bytes(memories: &[Arc<VmContent>]) -> u64 {
    let Some(bits) = memories.iter().map(|it| it.sketch.threshold_bits()).max() else { return 0 };
    let samples: usize = memories.iter().map(|it| it.sketch.len()).sum();
    let halvings = samples.div_ceil(SAMPLES).next_power_of_two().ilog2() as u8;
    let bits = (bits + halvings).min(THRESHOLD_BITS_MAX);
    let mut sizes = BTreeMap::new();
    for memory in memories {
        sizes.extend(memory.sketch.coarser(bits).samples());
    }
    sizes.into_values().collect::<Tally>().bytes(bits).expected.round() as u64
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::{Digest, DomainKey, SketchBuilder, SketchKey};

    use super::*;

    const GIB: u64 = 1 << 30;

    /// Each VM has 1 GiB, and goes to the rack beside its name. Only `b` names the storage.
    fn advice(vms: &[(&str, &str)]) -> Advice {
        let storage = NetworkStorage::of_image("rbd", &[], "vms/db").unwrap();
        let named = ["rbd:vms".to_owned()];
        let mut advice = Advice::default();
        for &(vm, rack) in vms {
            let entries = &named[..usize::from(rack == "b")];
            advice.add(&RackName::from(rack), entries, &storage, [(&VmName::from(vm), &GIB)]);
        }
        advice
    }

    #[test]
    fn only_racks_that_do_not_name_the_storage_are_counted() {
        let advice = advice(&[("w", "c"), ("x", "a"), ("y", "b"), ("z", "a")]);
        let said = advice.sentences(&Contents::default());
        let [said] = &said[..] else { panic!("{said:?}") };
        assert!(said.contains("3 VMs with disks at rbd:vms"), "{said}");
        assert!(said.contains(&show_size(3 * GIB)) && said.ends_with(": a, c"), "{said}");
    }

    #[test]
    fn doctor_names_the_racks_that_would_read_the_storage() {
        let storage = NetworkStorage::of_image("rbd", &[], "vms/db").unwrap();
        let used = StorageUse { storage, memory_bytes: [(VmName::from("db"), GIB)].into() };
        let (named, names) = (["rbd:vms".to_owned()], ["a", "b", "c"].map(RackName::from));
        for (count, naming, advised) in
            [(3, "", "b c"), (3, "a", "b c"), (3, "b", ""), (2, "a", "b"), (1, "", "")]
        {
            let entries = |rack: &RackName| &named[..usize::from(rack.as_str() == naming)];
            let racks = Vec::from_iter(names[..count].iter().map(|rack| (rack, entries(rack))));
            let mut advice = Advice::default();
            advice.add_other_racks(&racks, &names[0], &used);
            let racks = Vec::from_iter(advice.0.into_values().flat_map(|it| it.racks));
            assert_eq!(racks.join(" "), advised, "{count} racks, named by {naming}");
        }
    }

    #[test]
    fn what_scanned_memories_have_in_common_counts_once_and_compressed() {
        let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), 10);
        for number in 0..100 {
            builder.insert(&Digest(((u128::MAX / 100 * number) >> 10).to_be_bytes()), 1024);
        }
        let memory = VmContent { sketch: builder.finish(), ..VmContent::default() };
        let one = memory.sketch.bytes().expected.round() as u64;
        assert!((1..GIB / 4).contains(&one), "{one}");
        let contents = Contents::default();
        contents.put_vm("x".into(), memory.clone());
        contents.put_vm("y".into(), memory);
        let advice = advice(&[("x", "a"), ("y", "a"), ("unscanned", "a")]);
        assert_eq!(advice.0["rbd:vms"].link_bytes(&contents), one + GIB);
    }
}
