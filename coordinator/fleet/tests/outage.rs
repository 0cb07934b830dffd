//! Outages: an evacuation whose migrations all fail pauses instead of using up its attempts.

use crate::common::{Desk, SECOND, ended, vm};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationState, MigrationId, Outcome, Phase, RunState, Said,
    SessionEnd, VmReport, WaitCode,
};

const FIRST: EvacuationId = EvacuationId(1);

fn site(vms: usize) -> Desk {
    site_with(vms, rackferry_fleet::Limits::default())
}

fn site_with(vms: usize, limits: rackferry_fleet::Limits) -> Desk {
    let mut desk = Desk::with(limits);
    let vms: Vec<VmReport> = (0..vms).map(|n| vm(&format!("v{n}"), RunState::Running)).collect();
    desk.connect("a1", "a", "a1", vms);
    desk.connect("b1", "b", "b1", vec![]);
    desk.connect("b2", "b", "b2", vec![]);
    desk.evacuate("a", "b");
    desk
}

/// Migrations that have begun and are not over, each with its target's agent.
fn begun(desk: &Desk) -> Vec<(MigrationId, Connection)> {
    let begun = desk.fleet.migrations().filter(|one| one.phase == Phase::Preparing);
    begun.map(|one| (one.record.id, desk.agent(one.record.target.as_str()))).collect()
}

/// For so many seconds the link is down: whatever begins fails after 3 s.
fn without_link(desk: &mut Desk, seconds: u64) {
    for _ in 0..seconds / 3 {
        let begun = begun(desk);
        begun.iter().for_each(|&(id, to)| desk.say(to, Said::TargetReady(id)));
        desk.pass(3 * SECOND);
        for (id, to) in begun {
            let reason = "the link to the target broke".to_owned();
            let end = SessionEnd { reason, ..ended(Outcome::RolledBack) };
            desk.say(desk.agent("a1"), Said::Ended(id, end));
            desk.say(to, Said::TargetDiscarded(id));
        }
    }
}

#[test]
fn a_link_that_is_down_for_minutes_uses_up_no_vm() {
    let mut desk = site(6);
    without_link(&mut desk, 600);
    assert_eq!(desk.state(FIRST), EvacuationState::Running);
    let view = desk.evacuation(FIRST);
    assert!(view.migrations.iter().all(|one| one.record.attempt <= 5));
    let wait = view.migrations.iter().find_map(|one| one.wait.clone()).expect("it holds");
    assert_eq!(wait.code, WaitCode::EvacuationOnHold);
    assert_eq!(wait.detail, "evac-1 is on hold: the link to the target broke");
    let urgent: Vec<_> = desk.notices.iter().filter(|notice| notice.urgent).collect();
    assert!((1..9).contains(&urgent.len()), "{urgent:?}");

    // The link is back: the next one gets through, and the others begin at once.
    let mut waited = 0;
    while begun(&desk).is_empty() {
        desk.pass(SECOND);
        waited += 1;
        assert!(waited <= 600, "it tries again within ten minutes");
    }
    let [(id, to)] = begun(&desk)[..] else { panic!("one at a time: {:?}", begun(&desk)) };
    desk.complete(desk.agent("a1"), to, id.0);
    assert_eq!(begun(&desk).len(), 2, "as many as may leave the host");
}

#[test]
fn who_resumes_it_has_it_tried_at_once() {
    let mut desk = site(1);
    without_link(&mut desk, 60);
    assert_eq!(begun(&desk), []);
    desk.pause(FIRST, false).unwrap();
    desk.pass(16 * SECOND);
    assert_eq!(begun(&desk).len(), 1);
}

#[test]
fn what_never_works_ends_after_about_an_hour() {
    let mut desk = site(8);
    without_link(&mut desk, 3 * 3600);
    assert_eq!(desk.state(FIRST), EvacuationState::Incomplete);
    let view = desk.evacuation(FIRST);
    let took = view.record.ended.expect("it has ended").since(view.record.created);
    assert!((1800 * SECOND..5400 * SECOND).contains(&took), "{} s", took / SECOND);
    let hopeless = "all migrations of evac-1 have failed for an hour: the link to the target broke";
    assert!(view.migrations.iter().any(|one| one.reason == hopeless));
}

#[test]
fn one_vm_that_fails_by_itself_does_not_hold_the_others() {
    let mut desk = site(12);
    let name = |desk: &Desk, id| desk.migration(id).record.vm.to_string();
    for _ in 0..8 {
        for (id, to) in begun(&desk) {
            if name(&desk, id) == "v0" {
                desk.say(to, Said::TargetReady(id));
                desk.say(desk.agent("a1"), Said::Ended(id, ended(Outcome::RolledBack)));
                desk.say(to, Said::TargetDiscarded(id));
            } else {
                desk.complete(desk.agent("a1"), to, id.0);
            }
        }
        desk.pass(SECOND);
    }
    let view = desk.evacuation(FIRST);
    assert_eq!(view.totals.done, 11);
}

/// Large VMs take long: one that fails now and then says nothing of those of other hosts, which
/// have not even begun.
#[test]
fn a_slow_evacuation_is_not_given_up_for_one_vm_that_fails() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "a1", vec![vm("bad", RunState::Running)]);
    let large = (0..4).map(|n| vm(&format!("large{n}"), RunState::Running)).collect();
    let a2 = desk.connect("a2", "a", "a2", large);
    let b = ["b1", "b2"].map(|host| desk.connect(host, "b", host, vec![]));
    desk.evacuate("a", "b");
    for _ in 0..360 {
        let moves: Vec<_> = desk
            .fleet
            .migrations()
            .map(|one| {
                (one.phase, one.record.id, one.record.vm.to_string(), one.record.target.to_string())
            })
            .collect();
        for (phase, id, vm, to) in moves {
            let to = if to == "b1" { b[0] } else { b[1] };
            match phase {
                Phase::Preparing => desk.say(to, Said::TargetReady(id)),
                Phase::Copying if vm != "bad" => {
                    desk.say(a2, Said::Progress(id, crate::common::progress(0.1)));
                }
                Phase::Copying if desk.now.0 / SECOND % 1500 < 30 => {
                    desk.say(a1, Said::Ended(id, ended(Outcome::RolledBack)));
                    desk.say(to, Said::TargetDiscarded(id));
                }
                _ => {}
            }
        }
        desk.pass(30 * SECOND);
    }
    let view = desk.evacuation(FIRST);
    let given_up = view.migrations.iter().filter(|one| one.reason.contains("all migrations of"));
    let given_up: Vec<_> = given_up.map(|one| one.record.vm.to_string()).collect();
    assert_eq!(given_up, [""; 0]);
}
