//! Content that the VMs of a rack share, and the part that other racks have.

use std::collections::BTreeMap;

use rackferry_dedup_index::Sketch;
use rackferry_fleet::{Published, RackName, VmName};
use rackferry_planner::Memories;

/// What a rack's VMs hold, compressed bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RackSharing {
    /// VMs whose contents are known: the figures are of these.
    pub known: usize,
    /// What each of them has, added up.
    pub alone_bytes: f64,
    /// What they have together, with each content counted once.
    pub together_bytes: f64,
    /// The part of `together_bytes` that each other rack can hand out, the most first.
    pub elsewhere: Vec<(RackName, f64)>,
}

impl RackSharing {
    /// What a rack's VMs share. Takes up to some seconds where there are thousands.
    pub fn of(rack: &RackName, memories: &impl Memories, published: &Published) -> Self {
        let vms = published.vms().into_iter().filter(|view| view.rack == *rack);
        let mut known: Vec<_> = vms.filter_map(|view| memories.vm(&view.name)).collect();
        let epoch = known.iter().map(|one| one.sketch.epoch()).max().unwrap_or(0);
        known.retain(|one| one.sketch.epoch() == epoch);
        let together = union(known.iter().map(|one| one.sketch.clone()).collect());
        let mut others: BTreeMap<RackName, Vec<VmName>> = BTreeMap::new();
        for view in published.vms().into_iter().filter(|view| view.rack != *rack) {
            others.entry(view.rack.clone()).or_default().push(view.name.clone());
        }
        let common = |vms: Vec<VmName>| {
            let held = vms.iter().filter_map(|vm| memories.vm(vm));
            let held = held.filter(|one| one.sketch.epoch() == epoch);
            let all = union(held.map(|one| one.sketch.clone()).collect());
            together.intersection(&all).map_or(0.0, |common| common.bytes().expected)
        };
        let mut elsewhere: Vec<_> =
            others.into_iter().map(|(name, vms)| (name, common(vms))).collect();
        elsewhere.retain(|(_, bytes)| *bytes > 0.0);
        elsewhere.sort_by(|a, b| b.1.total_cmp(&a.1));
        Self {
            known: known.len(),
            alone_bytes: known.iter().map(|one| one.sketch.bytes().expected).sum(),
            together_bytes: together.bytes().expected,
            elsewhere,
        }
    }
}

/// Contents of any of these sketches, which are of one epoch. In pairs, so that no sample is copied
/// more often than the logarithm of their number.
fn union(mut all: Vec<Sketch>) -> Sketch {
    while all.len() > 1 {
        let pairs = all.chunks(2).map(|pair| match pair {
            [a, b] => a.union(b).unwrap_or_else(|_| a.clone()),
            rest => rest[0].clone(),
        });
        all = pairs.collect();
    }
    all.pop().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::{Digest, DomainKey, SketchBuilder, SketchKey};

    use super::*;

    fn sketch(contents: std::ops::Range<u64>) -> Sketch {
        let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), 0);
        for content in contents {
            let digest =
                u128::from(content + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
            builder.insert(&Digest(digest.to_be_bytes()), 1000);
        }
        builder.finish()
    }

    #[test]
    fn contents_of_many_count_once() {
        for count in 0..9 {
            let all = (0..count).map(|vm| sketch(vm * 10..vm * 10 + 20)).collect();
            let expected = if count == 0 { 0 } else { (count * 10 + 10) as usize };
            assert_eq!(union(all).len(), expected);
        }
    }
}
