//! Migrations of which nothing is saved, and link limits that would not hold for them.

use rackferry_fleet::{
    Dedup, Link, LinkLimit, LinkName, MigrationId, Outcome, Said, Topology, Unsaved,
};
use rackferry_model::carrier::{CarriedVm, CarrierReport};

use super::carriers::{carried, carrier};
use super::{Cloud, WORKS};
use crate::common::{MIB, request};

impl Cloud {
    fn start_carriers(&mut self) {
        for (number, host) in ["a1", "b1", "b2", "b3"].into_iter().enumerate() {
            self.desk.say(self.desk.agent(host), carrier(&[&format!("10.0.0.{number}")], vec![]));
        }
    }

    fn limit_core(&mut self) {
        let (a, b) = ("a".to_owned(), "b".to_owned());
        let links = vec![Link { name: "core".into(), a, b, rate: 100 * MIB, cost: 1 }];
        self.desk.import("core", Topology { links, ..Topology::default() });
        let limits = [(LinkName::from("core"), Some(LinkLimit::Rate(10 * MIB)))];
        self.desk.ask(|fleet, now, out| fleet.set_limits(&limits, now, out)).unwrap();
    }

    /// The manager moves v0 by itself, and a1's carrier reports that under this number.
    fn carry(&mut self, number: u64, is_encrypted: bool) {
        let moved = carried(Some(number), Some(Outcome::Moved));
        for vm in [carried(None, None), moved] {
            let vm = CarriedVm { is_encrypted, memory_bytes: 50 * MIB, ..vm };
            self.desk.say(self.desk.agent("a1"), carrier(&["10.0.0.0"], vec![vm]));
        }
    }

    /// What a plan expects, and how many warnings `check` and `doctor` have with these words.
    fn outlook(&self, words: &str) -> (Dedup, usize, usize) {
        let fleet = &self.desk.fleet;
        let survey = fleet.new_survey(&request("a", "b")).unwrap().unwrap();
        let shortfalls = fleet.ruling(&"v1".into(), &["b1".into()]).shortfalls;
        (
            survey.leaving[0].manner.options.dedup,
            shortfalls.iter().filter(|it| it.cause.contains(words)).count(),
            fleet.problems("").iter().filter(|it| it.cause.contains(words)).count(),
        )
    }
}

#[test]
fn qemus_tls_is_named_everywhere_until_a_migration_saves_again() {
    let mut cloud = Cloud::new(2, WORKS);
    cloud.start_carriers();
    cloud.limit_core();
    assert_eq!(cloud.outlook("TLS"), (Dedup::Rack, 0, 0));
    cloud.carry(1, true);
    assert!(cloud.desk.reason(1).contains("native_tls"), "{}", cloud.desk.reason(1));
    assert_eq!((cloud.outlook("TLS"), cloud.desk.fleet.take_unsaved()), ((Dedup::Off, 1, 1), 1));
    cloud.carry(2, false);
    assert_eq!((cloud.outlook("TLS"), cloud.desk.reason(2)), ((Dedup::Rack, 0, 0), ""));
}

#[test]
fn a_new_leader_knows_that_nothing_is_saved() {
    let mut cloud = Cloud::new(2, WORKS);
    cloud.start_carriers();
    cloud.carry(1, true);
    cloud.desk.restart();
    let problems = cloud.desk.fleet.problems("");
    assert_eq!(problems.iter().filter(|it| it.cause.contains("its own TLS")).count(), 1);
}

#[test]
fn once_a_migration_has_bypassed_the_carriers_no_other_is_requested_under_a_limit() {
    for (is_limited, starts) in [(false, 3), (true, 1)] {
        let mut cloud = Cloud::new(3, WORKS);
        cloud.start_carriers();
        if is_limited {
            cloud.limit_core();
        }
        let id = cloud.evacuate(120);
        let first = cloud.desk.migration(MigrationId(1)).record.result.unsaved;
        assert_eq!((first, cloud.starts), (Some(Unsaved::Bypassed), starts));
        assert!(cloud.has_ended(id));
        assert_eq!(cloud.desk.reason(3).contains("limit of the link core"), is_limited);
    }
}

#[test]
fn without_carriers_a_limit_refuses_the_evacuation() {
    let mut cloud = Cloud::new(2, WORKS);
    assert_eq!(cloud.outlook("carrier"), (Dedup::Off, 2, 0));
    cloud.limit_core();
    let refusal = cloud.desk.try_evacuate(&request("a", "b")).unwrap_err().to_string();
    assert!(refusal.contains("limit of the link core would not hold"), "{refusal}");
    assert!(cloud.desk.fleet.ruling(&"v0".into(), &["b1".into()]).shortfalls[1].blocks);
}

#[test]
fn a_plan_counts_the_local_disks_that_a_carrier_has_measured() {
    let Cloud { mut desk, .. } = Cloud::new(2, WORKS);
    let disk_bytes = [("u1".to_owned(), 7 * MIB)].into();
    desk.say(desk.agent("a1"), Said::Carrier(CarrierReport { disk_bytes, ..Default::default() }));
    let survey = desk.fleet.new_survey(&request("a", "b")).unwrap().unwrap();
    assert_eq!(Vec::from_iter(survey.leaving.iter().map(|it| it.disk_bytes)), [0, 7 * MIB]);
}
