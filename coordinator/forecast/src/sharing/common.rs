//! Content that VMs share, without any digest of it.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::{PAGE_SIZE, Sketch, THRESHOLD_BITS_MAX, VmContent};

/// Samples that are looked at; beyond it every second one is left out, and again.
const SAMPLES_MAX: usize = 8 << 20;
/// VMs and racks in all lists together: some MiB of an answer.
const ENTRIES_MAX: usize = 1 << 20;
/// Racks are numbered from here on, where VMs and racks stand in one list.
const RACKS: u32 = 1 << 31;

/// Contents that the same VMs have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Common {
    /// Their size, uncompressed.
    pub bytes: u64,
    /// Their size, compressed.
    pub compressed_bytes: u64,
    /// The VMs by their numbers, ascending.
    pub vms: Vec<u32>,
    /// Racks that can hand them out already, likewise.
    pub racks: Vec<u32>,
}

/// Everything that more than one of the VMs has, or a VM and a rack. `served` are the memories of
/// the VMs that run in each rack. Sketches of another epoch than the latest are left out.
pub fn common(vms: &[Option<Arc<VmContent>>], served: &[Vec<Arc<VmContent>>]) -> Vec<Common> {
    let of_vms = vms.iter().zip(0..).filter_map(|(vm, n)| Some((n, &vm.as_ref()?.sketch)));
    let racks = served.iter().zip(RACKS..);
    let of_racks = racks.flat_map(|(all, n)| all.iter().map(move |held| (n, &held.sketch)));
    let mut sketches: Vec<(u32, &Sketch)> =
        of_vms.chain(of_racks).filter(|(_, sketch)| !sketch.is_empty()).collect();
    let epoch = sketches.iter().map(|(_, sketch)| sketch.epoch()).max().unwrap_or(0);
    sketches.retain(|(_, sketch)| sketch.epoch() == epoch);
    let mut bits = sketches.iter().map(|(_, sketch)| sketch.threshold_bits()).max().unwrap_or(0);
    let samples = |bits: u8| -> usize {
        sketches.iter().map(|(_, sketch)| sketch.len() >> (bits - sketch.threshold_bits())).sum()
    };
    while samples(bits) > SAMPLES_MAX {
        bits += 1;
    }
    loop {
        let found = sampled(&sketches, bits);
        let entries: usize = found.iter().map(|one| one.vms.len() + one.racks.len()).sum();
        if entries <= ENTRIES_MAX || bits == THRESHOLD_BITS_MAX {
            return found;
        }
        bits += 1;
    }
}

/// What the sketches have in common, estimated from one content in 2^`bits`.
fn sampled(sketches: &[(u32, &Sketch)], bits: u8) -> Vec<Common> {
    let mut samples: Vec<(u64, u32, u32)> = Vec::new();
    for (holder, sketch) in sketches {
        let tokens = sketch.samples().take_while(|(token, _)| token.is_sampled(bits));
        samples.extend(tokens.map(|(token, size)| (token.get(), *holder, size)));
    }
    samples.sort_unstable();
    // VMs of a rack have the same contents.
    samples.dedup_by_key(|(token, holder, _)| (*token, *holder));
    let mut contents: BTreeMap<Vec<u32>, (u64, u64)> = BTreeMap::new();
    for holders in samples.chunk_by(|a, b| a.0 == b.0).filter(|holders| holders.len() > 1) {
        let size = u64::from(holders[0].2);
        let holders = holders.iter().map(|(_, holder, _)| *holder).collect();
        let (count, compressed) = contents.entry(holders).or_default();
        (*count, *compressed) = (*count + 1, *compressed + size);
    }
    let common = contents.into_iter().map(|(mut vms, (count, compressed))| {
        let racks = vms.split_off(vms.partition_point(|holder| *holder < RACKS));
        let racks = racks.into_iter().map(|rack| rack - RACKS).collect();
        let bytes = (count << bits) * PAGE_SIZE as u64;
        Common { bytes, compressed_bytes: compressed << bits, vms, racks }
    });
    common.filter(|one| !one.vms.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::{Digest, DomainKey, SketchBuilder, SketchKey};

    use super::*;

    fn sketch(contents: impl IntoIterator<Item = u8>) -> Sketch {
        let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), 0);
        contents.into_iter().for_each(|one| builder.insert(&Digest([one; 16]), 100));
        builder.finish()
    }

    #[test]
    fn contents_of_the_same_vms_are_one() {
        let vm = |contents: std::ops::Range<u8>| {
            Arc::new(VmContent { sketch: sketch(contents), ..VmContent::default() })
        };
        // 1 to 20 in both, 21 to 29 in the first alone; the rack's two VMs have 19 to 24.
        let vms = [Some(vm(1..30)), None, Some(vm(1..21))];
        let served = [Vec::new(), vec![vm(19..25), vm(19..23)]];
        let page = PAGE_SIZE as u64;
        let one = |pages, vms: &[u32], racks: &[u32]| Common {
            bytes: pages * page,
            // 100 bytes a page, in steps of 16.
            compressed_bytes: pages * 96,
            vms: vms.to_vec(),
            racks: racks.to_vec(),
        };
        let expected = [one(18, &[0, 2], &[]), one(2, &[0, 2], &[1]), one(4, &[0], &[1])];
        assert_eq!(common(&vms, &served), expected);
        assert_eq!(common(&[], &served), []);
    }
}
