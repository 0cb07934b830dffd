//! What rules out that a silent host runs a domain of a dead one.

use rackferry_fleet::{
    Event,
    RecoveryAnswer::{Done, Locked, Unknown},
    RecoveryStep, Refusal,
    RunState::Running,
};

use crate::common::{Desk, SECOND, domain};
use crate::protection::join;
use crate::recovery::{COPY_SEEN, obey};
use crate::unwatched::{recover_to, silent_together, unheard_of, without_agent};

/// c1 has been out of service for an hour when a1 dies.
#[test]
fn only_an_operators_word_rules_out_a_host_that_may_have_been_turned_on_again() {
    type Act = fn(&mut Desk);
    fn recover_c1(desk: &mut Desk, is_forced: bool) {
        desk.ask(|fleet, now, out| fleet.recover(&"c1".into(), vec![], is_forced, now, out))
            .unwrap();
    }
    fn fence(desk: &mut Desk) {
        recover_c1(desk, false);
        assert!(matches!(obey(desk, "c1", Done), RecoveryStep::Fence(_)));
    }
    fn return_and_leave(desk: &mut Desk) {
        desk.vouch_for("c1");
        let c1 = join(desk, "c1", vec![]);
        desk.handle(Event::Disconnected(c1));
    }
    let declare: Act = |desk| {
        desk.ask(|fleet, now, out| fleet.declare_dead(&"c1".into(), None, now, out)).unwrap()
    };
    let cases: [(&str, Act, Act, bool); 9] = [
        ("it is cordoned", |desk| desk.cordon("c1", true), |_| {}, true),
        ("it was fenced", fence, |_| {}, true),
        ("it is fenced with a1", |_| {}, fence, false),
        ("it was fenced, and has the word", fence, |desk| desk.vouch_for("c1"), false),
        ("it was recovered by force", |desk| recover_c1(desk, true), |_| {}, false),
        ("it was declared dead", declare, |_| {}, false),
        ("the word outlasts a leader", |desk| desk.vouch_for("c1"), |desk| desk.restart(), false),
        ("its agent has been back", return_and_leave, |_| {}, true),
        ("it was opened", |desk| desk.vouch_for("c1"), |desk| desk.cordon("c1", false), true),
    ];
    for (case, early, late, is_unheard) in cases {
        let mut desk = without_agent(false);
        let c1 = join(&mut desk, "c1", vec![]);
        desk.handle(Event::Disconnected(c1));
        // The policy leaves a cordoned host to its operator.
        desk.cordon("a1", true);
        desk.pass(SECOND);
        early(&mut desk);
        desk.pass(3600 * SECOND);
        late(&mut desk);
        join(&mut desk, "b1", vec![]);
        desk.pass(2 * COPY_SEEN);
        recover_to(&mut desk, "a1", &["b1"]);
        desk.pass(COPY_SEEN);
        assert_eq!(unheard_of(&mut desk, "b1").is_some(), is_unheard, "{case}");
    }
}

#[test]
fn doctor_asks_for_the_word_while_a_cordoned_host_would_hold_the_policy_back() {
    for is_unlocked in [true, false] {
        let mut desk = silent_together(&["a1"], &["c1"], is_unlocked);
        join(&mut desk, "a1", vec![domain("a1", "a1", Running)]);
        let asks = |desk: &Desk| {
            let problems = desk.fleet.problems("0.1.0");
            problems.iter().any(|it| it.fix.ends_with("rackferry cordon c1 --vouch"))
        };
        desk.cordon("c1", true);
        assert_eq!(asks(&desk), is_unlocked);
        desk.vouch_for("c1");
        assert!(!asks(&desk));
    }
}

/// An agent that hangs may go on over its old connection, and nothing would end the word then.
#[test]
fn nobody_vouches_for_a_connected_host() {
    let mut desk = without_agent(false);
    join(&mut desk, "c1", vec![]);
    let places = ["a1".to_owned(), "c1".to_owned()];
    let refused = desk.ask(|fleet, now, out| fleet.vouch_for(&places, now, out));
    assert_eq!(refused, Err(Refusal::NotSilent("c1".into())));
}

fn fence_by_hand(desk: &mut Desk, host: &str, places: &[&str]) {
    let places = places.iter().map(|it| (*it).to_owned()).collect();
    desk.ask(|fleet, now, out| fleet.recover(&host.into(), places, false, now, out)).unwrap();
    assert!(matches!(obey(desk, host, Done), RecoveryStep::Fence(_)));
}

/// a1 has just fallen silent, and so has c1. The policy leaves both to their operator.
fn with_silent_spare() -> Desk {
    let mut desk = without_agent(false);
    let c1 = join(&mut desk, "c1", vec![]);
    desk.handle(Event::Disconnected(c1));
    desk.cordon("a1", true);
    desk.pass(SECOND);
    desk
}

/// c1 was fenced an hour ago, so it may be on again, and may have got the domain.
#[test]
fn a_repeated_recover_that_fences_nothing_rules_no_host_out() {
    let mut desk = with_silent_spare();
    fence_by_hand(&mut desk, "c1", &[]);
    desk.pass(3600 * SECOND);
    recover_to(&mut desk, "a1", &["b1"]);
    desk.pass(COPY_SEEN);
    let step = obey(&mut desk, "b1", Locked("it may have moved to c1".into()));
    assert!(matches!(step, RecoveryStep::Start { unheard: Some(_), .. }), "{step:?}");
    desk.ask(|fleet, now, out| fleet.recover(&"c1".into(), vec![], false, now, out)).unwrap();
    desk.pass(2 * COPY_SEEN);
    assert_eq!(unheard_of(&mut desk, "b1").as_deref(), Some("c1"));
}

/// b1 has booted the domain. c1 was turned on again, and `virsh migrate` has moved it there.
#[test]
fn an_old_fence_does_not_count_for_the_death_of_a_host_that_may_have_booted_the_domain() {
    let mut desk = with_silent_spare();
    let b1 = join(&mut desk, "b1", vec![]);
    join(&mut desk, "d1", vec![]);
    desk.cordon("d1", true);
    fence_by_hand(&mut desk, "c1", &[]);
    fence_by_hand(&mut desk, "a1", &["b1", "d1"]);
    desk.pass(COPY_SEEN);
    obey(&mut desk, "b1", Unknown("silent".into()));
    desk.handle(Event::Disconnected(b1));
    desk.pass(3600 * SECOND);
    desk.cordon("d1", false);
    fence_by_hand(&mut desk, "b1", &[]);
    desk.pass(COPY_SEEN);
    assert_eq!(unheard_of(&mut desk, "d1").as_deref(), Some("c1"));
}

/// a1 runs on until its fence has ended, here because the coordinators were down meanwhile.
#[test]
fn an_old_fence_does_not_count_for_a_host_whose_own_fence_has_ended_late() {
    let mut desk = with_silent_spare();
    fence_by_hand(&mut desk, "c1", &[]);
    desk.ask(|fleet, now, out| fleet.recover(&"a1".into(), vec![], false, now, out)).unwrap();
    desk.pass(3600 * SECOND);
    desk.restart();
    join(&mut desk, "b1", vec![]);
    desk.pass(20 * SECOND);
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Fence(_)));
    desk.pass(COPY_SEEN);
    assert_eq!(unheard_of(&mut desk, "b1").as_deref(), Some("c1"));
}

#[test]
fn the_word_for_a_fenced_host_can_be_taken_back() {
    let mut desk = with_silent_spare();
    fence_by_hand(&mut desk, "c1", &[]);
    desk.vouch_for("c1");
    desk.pass(3600 * SECOND);
    desk.cordon("c1", false);
    recover_to(&mut desk, "a1", &["b1"]);
    desk.pass(COPY_SEEN);
    assert_eq!(unheard_of(&mut desk, "b1").as_deref(), Some("c1"));
}
