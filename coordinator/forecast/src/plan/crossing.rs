//! Expected bytes of a VM on the links between racks, for each possible target rack.

use std::collections::BTreeMap;

use rackferry_fleet::{Dedup, RackName, Survey, VmName};
use rackferry_planner::{Cost, lacking};

use super::{choose::problem, cpus::packing_rate, disks::Parts, ways::link_rate};
use crate::alone::PACKING_RATE;
use crate::{Guest, HOST_RATE, Measurements, Rates, forecast};

/// Bytes of each VM for each rack. VMs whose contents are not known are not in it, nor is any if
/// contents of the rack are not looked for.
pub fn core_bytes(
    survey: &Survey,
    contents: &impl Measurements,
    dedup: Dedup,
) -> BTreeMap<VmName, BTreeMap<RackName, u64>> {
    if dedup != Dedup::Rack {
        return BTreeMap::new();
    }
    let problem = problem(survey, contents);
    let together = survey.together() as f64;
    let vms = survey.leaving.iter().zip(&problem.vms);
    let all = vms.zip(lacking(&problem)).filter_map(|((one, vm), racks)| {
        let racks = racks.filter(|_| one.manner.options.dedup == Dedup::Rack);
        let memory_bytes = vm.demand.memory_bytes;
        let cpus = contents.cpus(&one.source);
        let packing = cpus.map_or(PACKING_RATE, |cpus| packing_rate(survey, &cpus));
        let bytes = |rack, sent_bytes| {
            let parts = Parts::new(vm, Some(&Cost { sent_bytes, ..Cost::default() }), contents);
            let (content, cost) = parts.memory.as_ref()?;
            let link = link_rate(survey, &one.rack, rack, |_, part| part * together);
            let rates = Rates { link, host: HOST_RATE, passing: HOST_RATE, packing, speed: 1.0 };
            let options = &survey.options(one, rack);
            let guest = Guest::known(memory_bytes, content, cost.sent_bytes);
            let memory = forecast(&guest, rates, options).core_bytes.expected;
            Some((memory + parts.disk_bytes(&guest, rates, options).expected) as u64)
        };
        let racks = problem.racks.iter().zip(racks?);
        let racks =
            racks.filter_map(|(rack, new)| Some((rack.name.clone(), bytes(&rack.name, new)?)));
        Some((vm.demand.vm.clone(), racks.collect()))
    });
    all.collect()
}

#[cfg(test)]
pub(super) mod tests {
    use rackferry_dedup_index::{
        Digest, DirtyWindow, DomainKey, SketchBuilder, SketchKey, VmContent,
    };
    use rackferry_fleet::{
        Leaving, Limits, LinkDirection, Manner, MoveOptions, USUAL_PRIORITY,
        placement::{Demand, Room},
    };

    use super::*;

    /// 4 GiB of contents, of which one in 1,024 is sampled.
    pub fn content() -> VmContent {
        let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), 10);
        for number in 0..1024_u64 {
            builder.insert(&Digest((u128::from(number + 1) << 64).to_be_bytes()), 2000);
        }
        let pages = 1 << 20;
        let dirty_windows = vec![DirtyWindow { milliseconds: 1000, pages: 10 }];
        let sketch = builder.finish();
        VmContent { pages, distinct_pages: pages, sketch, dirty_windows, ..VmContent::default() }
    }

    /// "web" leaves rack a for b, which has its contents, or for c.
    pub fn survey() -> Survey {
        let room = |host: &str| Room {
            host: host.into(),
            free_bytes: 1 << 40,
            groups: BTreeMap::new(),
            devices: BTreeMap::new(),
            placed: Default::default(),
        };
        let demand = Demand {
            vm: "web".into(),
            memory_bytes: 4 << 30,
            group: None,
            avoid: Default::default(),
            devices: Default::default(),
            rules: Default::default(),
        };
        let manner =
            Manner { policies: vec![], priority: USUAL_PRIORITY, options: MoveOptions::default() };
        Survey {
            cores: 0,
            compressed: Default::default(),
            failovers: Vec::new(),
            prepared: Default::default(),
            leaving: vec![Leaving {
                demand,
                disk_bytes: 0,
                source: "a1".into(),
                rack: "a".into(),
                manner,
            }],
            rooms: vec![("b".into(), room("b1")), ("c".into(), room("c1"))],
            residents: BTreeMap::from([("b".into(), vec!["there".into()])]),
            left_out: vec![],
            routes: BTreeMap::new(),
            lanes: BTreeMap::new(),
            limits: Limits::default(),
        }
    }

    fn bytes(survey: &Survey, dedup: Dedup) -> Option<[u64; 2]> {
        let contents = BTreeMap::from(["web", "there"].map(|vm| (vm.into(), content().into())));
        let bytes = core_bytes(survey, &contents, dedup);
        let web = bytes.get(&VmName::from("web"))?;
        Some(["b", "c"].map(|rack| web[&RackName::from(rack)]))
    }

    #[test]
    fn a_rack_that_has_the_contents_costs_references() {
        let [b, c] = bytes(&survey(), Dedup::Rack).unwrap();
        assert!(b < 1 << 26 && c > 30 << 26, "{b} {c}");
        assert_eq!(bytes(&survey(), Dedup::Off), None);
    }

    /// A balancer's budget is spent by what sessions send.
    #[test]
    fn contents_cross_a_slow_link_compressed() {
        let lane = LinkDirection { link: "a-c".into(), forward: true };
        let mut survey = survey();
        survey.routes.insert(("a".into(), "c".into()), BTreeMap::from([(lane.clone(), 1.0)]));
        let [slow, fast] = [100_000_000, 1_250_000_000].map(|rate| {
            survey.lanes.insert(lane.clone(), rate);
            bytes(&survey, Dedup::Rack).unwrap()[1]
        });
        assert!(slow < fast * 6 / 10, "{slow} {fast}");
        survey.compressed.insert(("a".into(), "c".into()));
        let always = bytes(&survey, Dedup::Rack).unwrap()[1];
        assert!(always < fast * 6 / 10, "{always} {fast}");
    }
}
