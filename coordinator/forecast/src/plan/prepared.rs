//! What is left to send of VMs whose content was sent ahead.

use std::collections::BTreeMap;

use rackferry_dedup_index::{DirtyWindow, Estimate, PAGE_SIZE};
use rackferry_fleet::{Dedup, Survey, VmName};
use rackferry_planner::{Cost, Solution};

use crate::{Forecast, Guest, Measurements, windows};

/// How writes grow with time if only one window has counted any: as its square root.
const GROWTH: f64 = 0.5;
/// The power by which they grow may be so much higher or lower than between two windows.
const GROWTH_OFF: f64 = 0.25;
/// A guest may write so many times more or less than when it was counted.
const COUNT_OFF: f64 = 1.5;
/// A sample does not see writes to less than this part of a memory.
const UNSEEN: f64 = 1.0 / 4096.0;
/// Nobody counts writes to disks. They pass through the guest's memory, whose pages may be reused.
const DISKS_OVER_MEMORY: Estimate = Estimate { expected: 0.5, low: 0.0, high: 2.0 };

/// What a preparation saves a plan.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Prepared {
    /// The VMs that go to a rack which holds their content.
    pub vms: u32,
    /// The age of the oldest of that content.
    pub age_ms: u64,
    /// The forecast for the same moves without prepared content.
    pub unprepared: Forecast,
}

/// The age of each VM's content in the rack that it goes to; none if it cannot use any.
pub(super) fn ages_ms(survey: &Survey, solution: &Solution) -> Vec<Option<u64>> {
    let racks: BTreeMap<_, _> =
        survey.rooms.iter().map(|(rack, room)| (&room.host, rack)).collect();
    let moves = survey.leaving.iter().zip(&solution.hosts);
    let ages = moves.map(|(one, target)| {
        let held = survey.prepared.get(&one.demand.vm)?;
        let is_near = racks.get(&held.target) == racks.get(target);
        held.age_ms.filter(|_| is_near && one.manner.options.dedup == Dedup::Rack)
    });
    ages.collect()
}

/// What has changed of a VM since it was prepared.
#[derive(Clone, Copy, Debug)]
pub(super) struct Changes {
    pages: Estimate,
}

impl Changes {
    pub fn new(vm: &VmName, guest: &Guest, age_ms: u64, known: &impl Measurements) -> Self {
        let mut counted = known.sample(vm).as_ref().map(windows).unwrap_or_default();
        counted.extend(known.between_scans(vm));
        let pages = written(counted, age_ms as f64).unwrap_or_else(|| {
            let expected = guest.writes.within(age_ms as f64 / 1e3);
            Estimate { expected, low: 0.0, high: guest.pages }
        });
        Self { pages: Estimate { high: pages.high + guest.pages * UNSEEN, ..pages } }
    }

    /// The pages that a round has skipped cross in any case. They are the likeliest to be written.
    pub fn of_memory(self, guest: &Guest, skipped_bytes: u64) -> Guest {
        let skipped = skipped_bytes as f64 / PAGE_SIZE as f64;
        let pages = both(self.pages, Estimate::exact(skipped), f64::max);
        with_only(guest, Estimate { high: self.pages.high + skipped, ..pages })
    }

    pub fn of_disks(self, disks: &Guest) -> Guest {
        with_only(disks, self.disk_blocks())
    }

    /// The bytes that cross for disks that nobody has read, so that their blocks count raw.
    pub fn of_unread(self, bytes: f64) -> Estimate {
        let page = PAGE_SIZE as f64;
        let references = Estimate::exact(bytes / page * crate::REFERENCE_BYTES);
        [least(self.disk_blocks() * page, Estimate::exact(bytes)), references].into_iter().sum()
    }

    fn disk_blocks(self) -> Estimate {
        both(self.pages, DISKS_OVER_MEMORY, |pages, factor| pages * factor)
    }
}

/// The planner's reasons for a VM that finds all but its guest's new bytes in its rack.
pub(super) fn cost(planned: &Cost, guest: &Guest) -> Cost {
    let all = planned.new_bytes.expected + planned.shared_bytes + planned.served_bytes;
    Cost {
        new_bytes: guest.new_bytes,
        sent_bytes: guest.new_bytes,
        served_bytes: (all - guest.new_bytes.expected).max(0.0),
        ..Cost::default()
    }
}

/// At most so many pages cross, and references for the others.
fn with_only(guest: &Guest, pages: Estimate) -> Guest {
    let new_bytes = least(pages * guest.page_bytes, guest.new_bytes);
    let found = (guest.new_bytes.expected - new_bytes.expected) / guest.page_bytes;
    let references = guest.references + found;
    Guest { new_bytes, references, similar: 0.0, is_prepared: true, ..*guest }
}

fn least(one: Estimate, other: Estimate) -> Estimate {
    both(one, other, f64::min)
}

fn both(one: Estimate, other: Estimate, join: impl Fn(f64, f64) -> f64) -> Estimate {
    Estimate {
        expected: join(one.expected, other.expected),
        low: join(one.low, other.low),
        high: join(one.high, other.high),
    }
}

/// The distinct pages that a guest writes in a time, by the two windows that are nearest to it.
/// They grow as a power of time: 0 if the same pages are rewritten, 1 if each is written once.
/// [`crate::Writes`] is fitted to the seconds of a pass, and is far too high for hours.
fn written(mut counted: Vec<DirtyWindow>, milliseconds: f64) -> Option<Estimate> {
    let length = |window: &DirtyWindow| f64::from(window.milliseconds);
    let distance = |window: &DirtyWindow| (milliseconds.max(1.0) / length(window)).ln().abs();
    counted.retain(|window| window.milliseconds > 0);
    counted.sort_by(|one, other| distance(one).total_cmp(&distance(other)));
    let nearest = counted.first()?;
    let fitted = counted.get(1).map(|next| {
        (next.pages as f64 / nearest.pages as f64).ln() / (length(next) / length(nearest)).ln()
    });
    let growth = fitted.filter(|growth| growth.is_finite()).unwrap_or(GROWTH).clamp(0.0, 1.0);
    let times = milliseconds / length(nearest);
    let [less, expected, more] = [-GROWTH_OFF, 0.0, GROWTH_OFF]
        .map(|off| nearest.pages as f64 * times.powf((growth + off).clamp(0.0, 1.0)));
    Some(Estimate { expected, low: less.min(more) / COUNT_OFF, high: less.max(more) * COUNT_OFF })
}

#[cfg(test)]
mod tests {
    use rackferry_fleet::{
        PreparedAt,
        placement::{Quota, Room},
    };

    use super::*;
    use crate::plan::crossing::tests::{content, survey};
    use crate::{Bottleneck, PlanForecast, Planning};

    fn after_ten_minutes(counted: &[(u32, u64)]) -> [f64; 3] {
        let window =
            |&(seconds, pages): &(u32, u64)| DirtyWindow { milliseconds: seconds * 1000, pages };
        let pages = written(counted.iter().map(window).collect(), 600e3).unwrap();
        [pages.low, pages.expected, pages.high].map(f64::round)
    }

    #[test]
    fn writes_grow_as_they_did_between_the_nearest_windows() {
        assert_eq!(after_ten_minutes(&[(1, 10), (4, 40), (16, 160)]), [1616.0, 6000.0, 9000.0]);
        assert_eq!(after_ten_minutes(&[(1, 10), (4, 90), (16, 90)]), [60.0, 90.0, 334.0]);
        assert_eq!(after_ten_minutes(&[(4, 40), (16, 160), (600, 300)]), [200.0, 300.0, 450.0]);
        assert_eq!(after_ten_minutes(&[(4, 0), (16, 0)]), [0.0; 3]);
    }

    /// "web" writes ten pages per second, and is prepared on b1.
    fn forecast(target: &str, dedup: Dedup) -> PlanForecast {
        forecast_of(PreparedAt::whole("b1".into(), 600_000), target, dedup)
    }

    fn forecast_of(prepared: PreparedAt, target: &str, dedup: Dedup) -> PlanForecast {
        let mut survey = survey();
        survey.rooms.sort_by_key(|(_, room)| room.host.as_str() != target);
        survey.rooms[1].1.free_bytes = 0;
        survey.leaving[0].manner.options.dedup = dedup;
        survey.leaving[0].disk_bytes = 8 << 30;
        survey.prepared.insert("web".into(), prepared);
        let memories = &BTreeMap::from([(VmName::from("web"), std::sync::Arc::new(content()))]);
        let calibration = Default::default();
        Planning { memories, by_content: true, dedup, calibration }.plan(survey, false).unwrap().1
    }

    #[test]
    fn a_prepared_vm_sends_references_and_what_it_has_written_since() {
        let plan = forecast("b1", Dedup::Rack);
        let Prepared { vms, age_ms, unprepared } = plan.prepared.unwrap();
        assert_eq!((vms, age_ms, plan.bottleneck), (1, 600_000, Bottleneck::Prepared));
        // References for 12 GiB take 63 MB; 6,000 pages and 3,000 blocks take 22 to 37 MB.
        assert!((84e6..101e6).contains(&plan.all.core_bytes.expected), "{:?}", plan.all);
        assert!(unprepared.core_bytes.expected > 10e9, "{unprepared:?}");
        assert!(plan.bound_bytes <= plan.all.core_bytes.low);
    }

    #[test]
    fn memory_that_a_round_has_skipped_crosses_although_the_guest_is_calm_now() {
        let at = PreparedAt { skipped_bytes: 1 << 30, ..PreparedAt::whole("b1".into(), 600_000) };
        let bytes = forecast_of(at, "b1", Dedup::Rack).all.core_bytes;
        // It is compressed to less than half, and the references take 63 MB.
        assert!(bytes.low > 0.5e9 && bytes.expected < 0.6e9, "{bytes:?}");
    }

    #[test]
    fn a_vm_that_may_not_share_a_prepared_host_is_still_placed_by_its_content() {
        let mut survey = survey();
        let taken = BTreeMap::new();
        survey.leaving[0].demand.rules.quota =
            Some(Quota { group: "apart".into(), per_host: 1, taken });
        let mut other = survey.leaving[0].clone();
        other.demand.vm = "db".into();
        survey.leaving.insert(0, other);
        survey.rooms[1].1.free_bytes /= 2;
        survey.rooms.insert(1, ("b".into(), Room::new("b2".into(), 1 << 38)));
        survey.prepared.insert("web".into(), PreparedAt::whole("b1".into(), 0));
        let known = ["web", "db"].map(|vm| (VmName::from(vm), std::sync::Arc::new(content())));
        let (memories, calibration) = (&BTreeMap::from(known), Default::default());
        let planning = Planning { memories, by_content: true, dedup: Dedup::Rack, calibration };
        let (plan, _) = planning.plan(survey, true).unwrap();
        let targets = plan.moves.iter().map(|it| (it.vm.as_str(), it.target.as_str()));
        assert_eq!(BTreeMap::from_iter(targets), [("web", "b1"), ("db", "b2")].into());
    }

    #[test]
    fn another_rack_or_a_move_without_deduplication_gains_nothing() {
        for plan in [forecast("c1", Dedup::Rack), forecast("b1", Dedup::Off)] {
            assert!(plan.prepared.is_none() && plan.all.core_bytes.expected > 10e9, "{plan:?}");
        }
    }
}
