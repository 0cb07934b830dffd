//! Where a backup goes, what is refused, and when a lost backup is made again.

use rackferry_fleet::{
    Event, Generation, Key, Link, LinkLimit, Moment, Order, PairStage, ProblemCode, Record,
    Refusal, RunState, Said, Strangers, Topology, log_version,
};
use rackferry_model::protection::ProtectionMode::{Full, Standby};
use rackferry_model::protection::ReplicaState::{Failed, Ready};

use super::{
    db, duties, fail_over, join, lose_primary, pair, problems, protect, protected, refused, say,
    site,
};
use crate::common::{Desk, SECOND};

#[test]
fn a_backup_goes_to_another_rack_unless_a_place_is_named() {
    let (mut desk, _, b1) = site();
    join(&mut desk, "a2", vec![]);
    assert_eq!(protect(&mut desk, Standby, &[]), Ok(true));
    assert_eq!(duties(&desk, b1).unwrap()[0].spec_toml, "name = 'db'");
    assert_eq!(protect(&mut desk, Standby, &["a"]), Ok(false));
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "a2");
    assert!(duties(&desk, b1).unwrap().is_empty());
}

#[test]
fn a_refusal_gives_its_reason_and_changes_nothing() {
    let (mut desk, a1, b1) = site();
    refused(fail_over(&mut desk, true), "is not protected");
    refused(protect(&mut desk, Full, &["a"]), "another host than a1");
    desk.say(b1, Said::Report { memory_free_bytes: 0, vms: vec![] });
    refused(protect(&mut desk, Full, &[]), "no host takes its backup");
    desk.report(a1, db(RunState::Paused));
    refused(protect(&mut desk, Full, &[]), "not running");
    assert!(desk.fleet.protections(None).is_empty());
}

#[test]
fn older_agents_and_coordinators_take_no_part() {
    let (mut desk, ..) = site();
    let old = desk.connect("c1", "c", "c1", vec![]);
    refused(protect(&mut desk, Full, &["c"]), "too old");
    assert_eq!(duties(&desk, old), None);
    desk.fleet.set_log_version(log_version::PROTECTIONS - 1);
    assert_eq!(protect(&mut desk, Full, &[]), Err(Refusal::OlderCoordinator));
}

#[test]
fn a_backup_leaves_a_cordoned_host_once_another_takes_it() {
    let (mut desk, ..) = protected(Standby);
    desk.cordon("b1", true);
    desk.pass(SECOND);
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "b1");
    join(&mut desk, "b2", vec![]);
    desk.pass(SECOND);
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "b2");
}

#[test]
fn a_primary_gets_the_rate_of_its_link_also_from_a_new_leader() {
    let (mut desk, a1, _) = protected(Standby);
    let (a, b) = ("a".to_owned(), "b".to_owned());
    let links = vec![Link { name: "core0".into(), a, b, rate: 100_000_000, cost: 1 }];
    let racks = [("a", "a1"), ("b", "b1")].map(|(rack, host)| (rack.into(), [host.into()].into()));
    let topology = Topology { racks: racks.into(), links, ..Topology::default() };
    desk.import("core0", topology);
    let limits = [("core0".into(), Some(LinkLimit::Percent(40)))];
    desk.ask(|fleet, now, out| fleet.set_limits(&limits, now, out)).unwrap();
    let rate = Order::SetRate(pair(&desk).unwrap().session, Some(40_000_000));
    assert!(desk.told().contains(&(a1, rate.clone())));
    desk.restart();
    let a1 = join(&mut desk, "a1", db(RunState::Running));
    assert!(desk.told().contains(&(a1, rate)));
}

#[test]
fn a_lost_backup_is_a_problem_and_is_made_again() {
    let (mut desk, _, b1) = protected(Full);
    assert!(problems(&desk).is_empty());
    say(&mut desk, b1, Failed, 0);
    assert_eq!(problems(&desk), [ProblemCode::Unprotected]);
    desk.pass(SECOND);
    assert_eq!(pair(&desk), None);
    desk.pass(SECOND);
    assert_eq!(pair(&desk).unwrap().stage, PairStage::Seeding);
}

#[test]
fn a_new_installation_of_the_primarys_host_does_not_cost_the_backup() {
    let (mut desk, a1, b1) = protected(Standby);
    lose_primary(&mut desk, a1, b1);
    desk.declare_dead("a1").unwrap();
    // As its admission leaves the record.
    let Some(Record::Host(host)) = desk.log.get_mut(&Key::Host("a1".into())) else { panic!() };
    host.installation = Some("new".into());
    desk.restart();
    let a1 = join(&mut desk, "a1", vec![]);
    say(&mut desk, a1, Failed, 0);
    assert!(pair(&desk).is_some());
}

#[test]
fn a_new_setting_does_not_discard_the_backup_of_a_silent_primary() {
    let (mut desk, _, b1) = protected(Standby);
    desk.pass(4 * SECOND);
    say(&mut desk, b1, Ready, 4000);
    assert!(protect(&mut desk, Full, &[]).is_err());
}

#[test]
fn a_new_start_ends_a_long_pause() {
    let (mut desk, a1, b1) = protected(Standby);
    for seconds in [2, 4, 1] {
        say(&mut desk, b1, Failed, 0);
        desk.pass(seconds * SECOND);
    }
    assert_eq!(pair(&desk), None);
    for state in [RunState::Dead, RunState::Running] {
        desk.report(a1, db(state));
        desk.pass(SECOND);
    }
    assert!(pair(&desk).is_some());
}

#[test]
fn the_pause_doubles_also_when_each_seeding_fails_late() {
    let (mut desk, _, b1) = site();
    protect(&mut desk, Standby, &[]).unwrap();
    for _ in 0..2 {
        desk.now = Moment(desk.now.0 + 660 * SECOND);
        say(&mut desk, b1, Failed, 0);
        desk.pass(2 * SECOND);
    }
    assert_eq!(pair(&desk), None);
}

#[test]
fn after_a_refusal_the_next_host_is_tried_before_a_failure_is_shown() {
    let (mut desk, _, b1) = site();
    let c1 = join(&mut desk, "c1", vec![]);
    protect(&mut desk, Standby, &[]).unwrap();
    say(&mut desk, b1, Failed, 0);
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "c1");
    assert_eq!(desk.fleet.protections(None)[0].reason, "");
    say(&mut desk, c1, Failed, 0);
    assert_eq!(pair(&desk), None);
    assert!(desk.fleet.protections(None)[0].reason.starts_with("on c1"));
}

#[test]
fn an_unfinished_first_copy_may_go_only_once_its_primary_runs_on() {
    let (mut desk, a1, b1) = site();
    protect(&mut desk, Standby, &[]).unwrap();
    let (session, generation) =
        (pair(&desk).unwrap().session, duties(&desk, b1).unwrap()[0].generation);
    let may_go = |desk: &Desk, generation| {
        desk.fleet.after_pair(&"db".into(), "", session, generation, Some(7)).is_settled
    };
    let vouch = |desk: &mut Desk, images: &[u64]| {
        let mut strangers = Strangers::default();
        strangers.left_images.continued.extend(images);
        desk.say(a1, Said::Strangers(strangers));
    };
    vouch(&mut desk, &[7]);
    say(&mut desk, a1, rackferry_model::protection::ReplicaState::Seeding, 0);
    say(&mut desk, b1, Failed, 0);
    assert!(!may_go(&desk, generation), "that report may be the primary's last one");
    desk.say(a1, Said::Replicas(vec![]));
    vouch(&mut desk, &[]);
    assert!(!may_go(&desk, generation), "a disk may have lost its name");
    vouch(&mut desk, &[7]);
    assert!(may_go(&desk, generation));
    assert!(!may_go(&desk, Generation(generation.0 + 1)), "it is another run of the VM");
    desk.report(a1, db(RunState::Paused));
    assert!(!may_go(&desk, generation), "it may have a disk error");
    desk.report(a1, db(RunState::Running));
    desk.handle(Event::Disconnected(a1));
    assert!(!may_go(&desk, generation), "its host does not answer");
}
