//! Plans for generated worlds, measured by their forecasts.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::{Digest, DirtyWindow, DomainKey, SketchBuilder, SketchKey, VmContent};
use rackferry_fleet::{
    Compress, Dedup, Leaving, Limits, LinkDirection, Manner, MoveOptions, RackName, Survey,
    USUAL_PRIORITY, VmName,
    placement::{Demand, Room},
};

use super::{Busiest, PlanForecast, Planning, ShutOffCopy, ShutOffForecast};
use crate::{Estimate, FIXED_SECONDS};

type Contents = BTreeMap<VmName, Arc<VmContent>>;

const MIB: u64 = 1 << 20;
/// One content in 256 is sampled.
const BITS: u8 = 8;

/// Numbers that look random and are the same in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (self.0 >> 33) % limit
    }
}

/// A part of an image, and contents that no other VM has.
fn content(image: u64, number: u64, pages: u64, own: u64) -> VmContent {
    let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), BITS);
    let own = pages * own / 8;
    for page in 0..pages >> BITS {
        let of = if page < own >> BITS { 1000 + number } else { image };
        let digest =
            Random(of << 32 | page).below(1 << 31) << 31 | Random(page << 16 | of).below(1 << 31);
        builder.insert(&Digest((u128::from(digest) << (66 - BITS)).to_be_bytes()), 1600);
    }
    // A calm guest: what busy ones write over slow links is beyond any plan.
    let dirty_windows = vec![DirtyWindow { milliseconds: 1000, pages: 10 }];
    let sketch = builder.finish();
    VmContent { pages, distinct_pages: pages, sketch, dirty_windows, ..VmContent::default() }
}

/// A rack to empty and three to take its VMs, each of which has room for all.
fn world(seed: u64) -> (Contents, Survey) {
    let mut random = Random(seed);
    let mut contents = Contents::new();
    let vms = 1 + random.below(14);
    let hosts = 1 + random.below(4);
    let size = 128 << random.below(6);
    let own = random.below(8);
    let leaving = (0..vms).map(|number| {
        let vm = format!("vm{number}").as_str().into();
        let memory_bytes = (size << random.below(2)) * MIB;
        let known = content(random.below(2), number, memory_bytes >> 12, own);
        contents.insert(format!("vm{number}").as_str().into(), known.into());
        let demand = Demand {
            vm,
            memory_bytes,
            group: None,
            avoid: Default::default(),
            devices: Default::default(),
            rules: Default::default(),
        };
        Leaving {
            demand,
            disk_bytes: if random.below(8) == 0 { memory_bytes } else { 0 },
            source: format!("s{}", number % hosts).as_str().into(),
            rack: "s".into(),
            manner: Manner {
                policies: vec![],
                priority: USUAL_PRIORITY,
                // The subject is placement, so a VM's bytes must not depend on its link.
                options: MoveOptions { compress: Compress::Off, ..MoveOptions::default() },
            },
        }
    });
    let leaving: Vec<Leaving> = leaving.collect();
    let all: u64 = leaving.iter().map(|one| one.demand.memory_bytes).sum();
    let racks = ["a", "b", "c"];
    let lane = |rack: &str| LinkDirection { link: rack.into(), forward: true };
    let mut rooms = Vec::new();
    for rack in racks {
        for host in 0..1 + random.below(4) {
            let room = Room {
                host: format!("{rack}{host}").as_str().into(),
                free_bytes: all + random.below(4) * all,
                groups: BTreeMap::new(),
                devices: Default::default(),
                placed: Default::default(),
            };
            rooms.push((rack.into(), room));
        }
    }
    if random.below(2) == 0 {
        contents.insert("there".into(), content(0, 99, size << 8, 0).into());
    }
    let survey = Survey {
        cores: 0,
        compressed: Default::default(),
        failovers: Vec::new(),
        prepared: Default::default(),
        leaving,
        rooms,
        residents: BTreeMap::from([("c".into(), vec!["there".into()])]),
        left_out: vec![],
        routes: racks
            .map(|rack| (("s".into(), rack.into()), BTreeMap::from([(lane(rack), 1.0)])))
            .into(),
        lanes: racks.map(|rack| (lane(rack), 12_500_000 << random.below(7))).into(),
        limits: Limits::default(),
    };
    (contents, survey)
}

fn plan(contents: &Contents, survey: &Survey, prefer_bytes: bool) -> PlanForecast {
    planning(contents, true).plan(survey.clone(), prefer_bytes).unwrap().1
}

fn planning(memories: &Contents, by_content: bool) -> Planning<'_, Contents> {
    Planning { memories, by_content, dedup: Dedup::Rack, calibration: Default::default() }
}

fn takes(forecast: &PlanForecast) -> (f64, f64) {
    (forecast.all.core_bytes.expected, forecast.all.seconds.expected)
}

/// Twenty worlds; `RACKFERRY_FLEETS=1000` looks at as many.
fn worlds() -> impl Iterator<Item = (u64, Contents, Survey)> {
    let count = std::env::var("RACKFERRY_FLEETS").ok().and_then(|text| text.parse().ok());
    (0..count.unwrap_or(20)).map(|seed| {
        let (contents, survey) = world(seed);
        (seed, contents, survey)
    })
}

#[test]
fn plans_are_no_worse_than_placement_by_memory() {
    for (seed, contents, survey) in worlds() {
        let best = plan(&contents, &survey, false);
        let (bytes, seconds) = takes(&best);
        let (_, by_memory) = planning(&contents, false).plan(survey.clone(), false).unwrap();
        let (most_bytes, longest) = takes(&by_memory);
        assert!(seconds <= longest * 1.021, "world {seed}: {seconds} s, by memory {longest} s");
        assert!(
            bytes <= most_bytes * 1.001 || seconds < longest,
            "world {seed}: {bytes} bytes, by memory {most_bytes}, and no faster"
        );
        let (fewest, longer) = takes(&plan(&contents, &survey, true));
        assert!(fewest <= bytes.min(most_bytes) * 1.001, "world {seed}: {fewest} bytes, {bytes}");
        if let Some(said) = best.thriftiest {
            assert_eq!((said.saved_bytes, said.more_seconds), (bytes - fewest, longer - seconds));
        }
    }
}

#[test]
fn more_racks_and_faster_links_make_no_plan_slower() {
    for (seed, contents, survey) in worlds() {
        let seconds = |survey: &Survey| takes(&plan(&contents, survey, false)).1;
        let mut few = survey.clone();
        few.rooms.retain(|(rack, _)| *rack != RackName::from("c"));
        let mut wide = survey.clone();
        wide.lanes.values_mut().for_each(|rate| *rate *= 2);
        let few = seconds(&few);
        let all = seconds(&survey);
        let wide = seconds(&wide);
        assert!(all <= few * 1.08, "world {seed}: {few} s to two racks, {all} s to three");
        assert!(wide <= all * 1.08, "world {seed}: {all} s, {wide} s with twice the rates");
    }
}

#[test]
fn the_disks_of_shut_off_domains_take_the_time_that_their_link_needs() {
    let (_, mut survey) = world(1);
    survey.lanes.values_mut().for_each(|rate| *rate = 1_000_000);
    let copy = |to: &str, bytes| ShutOffCopy {
        source: "s0".into(),
        racks: ("s".into(), to.into()),
        bytes,
    };
    assert_eq!(ShutOffForecast::new(&survey, &[copy("a", 0.0)]), None);
    let copies = [copy("a", 60e6), copy("a", 40e6), copy("b", 30e6), copy("s", 50e6)];
    let off = ShutOffForecast::new(&survey, &copies).unwrap();
    assert_eq!(off.core_bytes.expected, 130e6, "a copy within the rack crosses nothing");
    assert_eq!(off.busiest, Some(Busiest { link: "a".into(), bytes: 100e6, seconds: 100.0 }));
    assert_eq!(off.seconds.expected, 100.0 + FIXED_SECONDS);
    let beside = |seconds, link| off.beside(Estimate::exact(seconds), link).expected;
    assert_eq!(beside(20.0, 15.0), 115.0 + FIXED_SECONDS);
    assert_eq!(beside(500.0, 15.0), 500.0, "slow hosts leave the link to the copies");
}
