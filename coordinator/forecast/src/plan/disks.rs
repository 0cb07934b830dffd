//! What the disks of a VM send (docs/decisions/0088-forecasts-of-disks.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rackferry_dedup_index::{Estimate, PAGE_SIZE, VmContent};
use rackferry_fleet::{MoveOptions, Survey};
use rackferry_planner::{Cost, Memories, Solution, Vm};

use super::guests::scanned;
use super::prepared::Changes;
use crate::{Guest, Measurements, Rates, Writes, forecast};

/// The part of unread disks that crosses: all of it if they are encrypted or their agent is old.
pub const UNREAD: Estimate = Estimate { expected: 1.0, low: 0.1, high: 1.0 };

/// A VM's memory and disks, which the planner knows as one content.
pub(super) struct Parts {
    pub memory: Option<(Arc<VmContent>, Cost)>,
    disks: Option<(Arc<VmContent>, Cost)>,
    /// The bytes of the disks that were not read.
    unread_bytes: f64,
    /// None unless the VM finds prepared content.
    pub changes: Option<Changes>,
}

impl Parts {
    pub fn new(vm: &Vm, cost: Option<&Cost>, known: &impl Memories) -> Self {
        let name = &vm.demand.vm;
        let mut memory = vm.content.clone().zip(cost.cloned());
        let Some(disks) = known.disks(name).filter(|it| vm.disk_bytes > 0 && it.pages > 0) else {
            return Self { memory, disks: None, unread_bytes: vm.disk_bytes as f64, changes: None };
        };
        let mut sent_bytes = disks.sketch.bytes();
        if let Some((content, cost)) = &mut memory
            && vm.raw_disk_bytes < vm.disk_bytes
        {
            let share = share(&disks, content, cost.served_bytes);
            sent_bytes = cost.sent_bytes * share;
            cost.sent_bytes = cost.sent_bytes * (1.0 - share);
            cost.new_bytes = cost.new_bytes * (1.0 - share);
            *content = known.vm(name).unwrap_or_else(|| content.clone());
        }
        let unread_bytes = vm.disk_bytes.saturating_sub(read_bytes(&disks)) as f64;
        let disks = Some((disks, Cost { sent_bytes, ..Cost::default() }));
        Self { memory, disks, unread_bytes, changes: None }
    }

    /// The bytes of disks that count raw, because nobody has read them.
    pub fn raw_bytes(&self) -> f64 {
        if self.changes.is_some() { 0.0 } else { self.unread_bytes }
    }

    /// The disks that were read, which cross like a memory that nobody writes.
    pub fn read_disks(&self, memory: &Guest, options: &MoveOptions) -> Option<Guest> {
        let (content, cost) = self.disks.as_ref()?;
        let disks = scanned(read_bytes(content), content, cost, None, options);
        let disks = self.changes.map_or(disks, |changes| changes.of_disks(&disks));
        Some(Guest { only_rung: memory.only_rung, writes: Writes::steady(0.0), ..disks })
    }

    /// On the core link.
    pub fn disk_bytes(&self, memory: &Guest, rates: Rates, options: &MoveOptions) -> Estimate {
        let read = self.read_disks(memory, options);
        let read = read.map(|disks| forecast(&disks, rates, options).core_bytes);
        let unread = self.changes.map(|changes| changes.of_unread(self.unread_bytes));
        read.into_iter().chain([unread.unwrap_or(UNREAD * self.unread_bytes)]).sum()
    }
}

/// The bytes of unread bases that each VM may bring: it is their host's first to enter its rack.
pub(super) fn unread_bases(
    survey: &Survey,
    known: &impl Measurements,
    solution: &Solution,
) -> Vec<f64> {
    let racks: BTreeMap<_, _> =
        survey.rooms.iter().map(|(rack, room)| (&room.host, rack)).collect();
    let mut brought = BTreeSet::new();
    let mut bytes = vec![0.0; survey.leaving.len()];
    for &at in &solution.order {
        let vm = &survey.leaving[at];
        let rack = racks[&solution.hosts[at]];
        for (number, base) in known.unread_bases(&vm.source).iter().enumerate() {
            if *rack != vm.rack
                && base.vms.contains(&vm.demand.vm)
                && brought.insert((&vm.source, number, rack))
            {
                bytes[at] += base.bytes as f64;
            }
        }
    }
    bytes
}

fn read_bytes(disks: &VmContent) -> u64 {
    disks.pages.saturating_mul(PAGE_SIZE as u64)
}

/// The disks' part of what a VM sends. They go first, so page cache counts for them; so does what
/// the target rack has.
fn share(disks: &VmContent, both: &VmContent, served_bytes: f64) -> f64 {
    let disks = disks.sketch.coarser(both.sketch.threshold_bits()).bytes().expected;
    let lacking = both.sketch.bytes().expected - served_bytes;
    ((disks - served_bytes) / lacking.max(1.0)).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use rackferry_dedup_index::{Digest, DirtyWindow, DomainKey, SketchBuilder, SketchKey};
    use rackferry_fleet::{Dedup, HostName, VmName};

    use super::*;
    use crate::plan::crossing::tests::survey;
    use crate::{Planning, Rung, UnreadBase, VmForecast};

    /// These GiB of some data that shrinks to half.
    fn content(gib: Range<u64>, bits: u8) -> Arc<VmContent> {
        let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), bits);
        for number in gib.start * 256..gib.end * 256 {
            builder.insert(&Digest((u128::from(number + 1) << 64).to_be_bytes()), 2048);
        }
        Arc::new(VmContent {
            pages: (gib.end - gib.start) << 18,
            sketch: builder.finish(),
            dirty_windows: vec![DirtyWindow { milliseconds: 1000, pages: 0 }],
            ..VmContent::default()
        })
    }

    /// Half of the VM's 4 GiB are page cache of its disk of 8 GiB.
    struct Known {
        read_gib: u64,
        images_of_c: Vec<Arc<VmContent>>,
    }

    impl Memories for Known {
        fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
            (vm.as_str() == "web").then(|| content(0..4, 10))
        }

        fn disks(&self, _: &VmName) -> Option<Arc<VmContent>> {
            Some(content(2..2 + self.read_gib, 10))
        }

        fn images(&self, host: &HostName) -> Vec<Arc<VmContent>> {
            if host.as_str() == "c1" { self.images_of_c.clone() } else { Vec::new() }
        }
    }

    impl Measurements for Known {
        fn only_rung(&self) -> Option<Rung> {
            Some(Rung::Zstd1)
        }
    }

    fn plan(read_gib: u64, images_of_c: Vec<Arc<VmContent>>) -> VmForecast {
        let mut survey = survey();
        survey.leaving[0].disk_bytes = 8 << 30;
        let memories = &Known { read_gib, images_of_c };
        let calibration = Default::default();
        let planning = Planning { memories, by_content: true, dedup: Dedup::Rack, calibration };
        planning.plan(survey, true).unwrap().1.vms.into_values().next().unwrap()
    }

    /// The GiB that cross for the whole VM, and for its disks.
    fn gib(vm: &VmForecast) -> [f64; 2] {
        [vm.before.core_bytes.expected, vm.disk_wire_bytes]
            .map(|it| (it / f64::from(1 << 30)).round())
    }

    #[test]
    fn disks_are_compressed_and_page_cache_crosses_once() {
        let vm = plan(8, vec![]);
        assert_eq!((gib(&vm), vm.has_unread_disks), ([5.0, 4.0], false));
    }

    #[test]
    fn a_vm_goes_to_its_old_image_whatever_lies_beside_it() {
        assert_eq!(gib(&plan(8, vec![content(2..10, 10), content(20..21, 15)])), [1.0, 0.0]);
    }

    #[test]
    fn a_vm_goes_to_the_rack_that_has_its_base() {
        // Only in c is half of its disk spared.
        assert_eq!(gib(&plan(8, vec![content(6..10, 10)])), [3.0, 2.0]);
    }

    struct Fresh;

    impl Memories for Fresh {
        fn vm(&self, _: &VmName) -> Option<Arc<VmContent>> {
            Some(content(0..4, 10))
        }
    }

    impl Measurements for Fresh {
        fn unread_bases(&self, _: &HostName) -> Arc<[UnreadBase]> {
            Arc::new(
                ["web", "stays"].map(|vm| UnreadBase { bytes: 100 << 30, vms: vec![vm.into()] }),
            )
        }
    }

    #[test]
    fn the_interval_covers_an_unread_base() {
        let calibration = Default::default();
        let planning =
            Planning { memories: &Fresh, by_content: true, dedup: Dedup::Rack, calibration };
        let plan = planning.plan(survey(), true).unwrap().1;
        let vm = &plan.vms[&VmName::from("web")];
        assert!(vm.has_unread_disks);
        for bytes in [plan.all.core_bytes, vm.forecast.core_bytes] {
            let gib = (bytes.high - bytes.expected) / f64::from(1 << 30);
            assert!((99.0..150.0).contains(&gib), "{gib}");
        }
    }

    #[test]
    fn unread_disks_count_raw_and_may_be_much_less() {
        assert_eq!(gib(&plan(4, vec![])), [7.0, 6.0]);
        let vm = plan(0, vec![]);
        assert_eq!((gib(&vm), vm.has_unread_disks), ([10.0, 8.0], true));
        assert!(vm.before.core_bytes.low < 4e9);
    }
}
