//! What operators are told about protected VMs.

use rackferry_fleet::{Connection, Event, Immovable, ProblemCode, RunState, Said, VmReport};
use rackferry_model::protection::ProtectionMode::{Full, Standby};
use rackferry_model::protection::ProtectionState;
use rackferry_model::protection::ReplicaState::{self, Died, Done, Failed, Ready};

use super::{
    db, join, pair, problems, protect, protected, say, say_of, site, take_over, unprotect,
};
use crate::common::{Desk, SECOND, vm};

#[test]
fn doctor_names_another_host_only_if_the_allowed_ones_can_never_take_the_backup() {
    let (mut desk, _, b1) = site();
    join(&mut desk, "c1", vec![]);
    protect(&mut desk, Full, &["b1"]).unwrap();
    say(&mut desk, b1, Failed, 0);
    desk.handle(Event::Disconnected(b1));
    let fix = |desk: &mut Desk| {
        desk.pass(4 * SECOND);
        let mut problems = desk.fleet.problems("0.1.0").into_iter();
        problems.find(|it| it.kind == ProblemCode::Unprotected).unwrap().fix
    };
    assert_eq!(fix(&mut desk), "it is retried; to retry now: rackferry protect db");
    desk.declare_dead("b1").unwrap();
    desk.pass(SECOND);
    desk.ask(|fleet, now, out| fleet.forget_host(&"b1".into(), now, out)).unwrap();
    assert_eq!(fix(&mut desk), "allow another host: rackferry protect db --to c1");
    protect(&mut desk, Full, &["c1"]).unwrap();
    assert_eq!(pair(&desk).unwrap().backup.as_str(), "c1");
}

#[test]
fn a_copy_that_runs_on_after_its_removal_is_a_problem() {
    let (mut desk, a1, b1) = protected(Full);
    let session = pair(&desk).unwrap().session;
    take_over(&mut desk, a1, b1);
    let a1 = join(&mut desk, "a1", db(RunState::Running));
    say_of(&mut desk, a1, session, Done, 0);
    desk.pass(60 * SECOND);
    desk.report(a1, db(RunState::Running));
    assert!(problems(&desk).iter().any(|code| *code != ProblemCode::Unprotected));
}

#[test]
fn a_domain_is_down_in_whichever_order_both_deaths_are_reported() {
    for order in ["pbl", "plb", "bpl", "blp", "lpb", "lbp"] {
        let listed = |state| vec![crate::common::domain("db", "uuid-1", state)];
        let mut desk = Desk::new();
        let a1 = join(&mut desk, "a1", listed(RunState::Running));
        let b1 = join(&mut desk, "b1", vec![]);
        protect(&mut desk, Full, &[]).unwrap();
        say(&mut desk, a1, Ready, 0);
        say(&mut desk, b1, Ready, 0);
        let session = pair(&desk).unwrap().session;
        for step in order.chars() {
            match step {
                'p' => say_of(&mut desk, a1, session, Died, 0),
                'b' => say_of(&mut desk, b1, session, Failed, 0),
                _ => desk.report(a1, listed(RunState::Dead)),
            }
        }
        assert_eq!(problems(&desk), [ProblemCode::VmDown], "{order}");
        desk.say(a1, Said::Replicas(vec![]));
        assert_eq!(problems(&desk), [ProblemCode::VmDown], "{order}");
    }
}

#[test]
fn after_a_failover_a_vm_is_unprotected_until_its_new_backup_is_ready() {
    let (mut desk, a1, b1) = protected(Full);
    join(&mut desk, "c1", vec![]);
    take_over(&mut desk, a1, b1);
    assert_eq!(problems(&desk), [ProblemCode::Unprotected]);
}

#[test]
fn a_vm_is_not_shown_as_seeding_while_its_host_is_silent() {
    let (mut desk, a1, _) = site();
    protect(&mut desk, Full, &[]).unwrap();
    desk.pass(SECOND);
    desk.handle(Event::Disconnected(a1));
    assert_eq!(desk.fleet.protections(None)[0].state.0, Some(ProtectionState::Unknown));
}

#[test]
fn a_protected_domain_that_has_ended_is_reported_until_it_runs_or_is_unprotected() {
    for (is_started, has_moved) in [(true, false), (false, false), (true, true)] {
        let running = || vec![crate::common::domain("db", "uuid-1", RunState::Running)];
        let mut desk = Desk::new();
        let a1 = join(&mut desk, "a1", running());
        let b1 = join(&mut desk, "b1", vec![]);
        protect(&mut desk, Full, &[]).unwrap();
        say(&mut desk, b1, Ready, 0);
        say(&mut desk, a1, Ready, 0);
        say(&mut desk, a1, Failed, 0);
        if has_moved {
            // Its agent lists such a domain until the coordinator has heard of its end.
            let dead = crate::common::domain("db", "uuid-1", RunState::Dead);
            desk.report(a1, vec![VmReport { destroyed: true, ..dead }]);
        }
        desk.report(a1, vec![]);
        desk.restart();
        desk.pass(60 * SECOND);
        assert_eq!(problems(&desk), [ProblemCode::VmDown]);
        if !is_started {
            unprotect(&mut desk, false).unwrap();
            assert_eq!(problems(&desk), []);
        }
        join(&mut desk, "b1", vec![]);
        join(&mut desk, "a1", running());
        desk.pass(SECOND);
        assert_eq!(pair(&desk).is_some(), is_started);
    }
}

/// The domain `db` has ended on a1, whose agent lists it as dead and says this of its replica.
fn ended_domain(replica: ReplicaState) -> (Desk, Connection) {
    let listed = |state| vec![crate::common::domain("db", "uuid-1", state)];
    let mut desk = Desk::new();
    let a1 = join(&mut desk, "a1", listed(RunState::Running));
    let b1 = join(&mut desk, "b1", vec![]);
    protect(&mut desk, Full, &[]).unwrap();
    say(&mut desk, a1, Ready, 0);
    say(&mut desk, b1, Ready, 0);
    let session = pair(&desk).unwrap().session;
    say(&mut desk, b1, Failed, 0);
    desk.report(a1, listed(RunState::Dead));
    say_of(&mut desk, a1, session, replica, 0);
    (desk, a1)
}

fn is_reported_lost(desk: &Desk) -> bool {
    desk.notices.iter().any(|it| format!("{it:?}").contains("no backup took over"))
}

#[test]
fn a_domain_whose_agent_is_slow_to_end_its_pair_has_died_only_if_it_stays_listed() {
    for has_crashed in [false, true] {
        let (mut desk, a1) = ended_domain(Failed);
        desk.pass(20 * SECOND);
        desk.say(a1, Said::Replicas(vec![]));
        desk.pass(2 * SECOND);
        if !has_crashed {
            desk.report(a1, vec![]);
        }
        desk.pass(20 * SECOND);
        assert_eq!(is_reported_lost(&desk), has_crashed);
        assert_eq!(problems(&desk), [ProblemCode::VmDown]);
    }
}

#[test]
fn a_domain_that_has_died_stays_protected_however_it_leaves_its_hosts_list() {
    for destroyed in [false, true] {
        let (mut desk, a1) = ended_domain(Died);
        desk.pass(20 * SECOND);
        assert!(is_reported_lost(&desk));
        desk.say(a1, Said::Replicas(vec![]));
        let domain = |state| crate::common::domain("db", "uuid-1", state);
        desk.report(a1, vec![VmReport { destroyed, ..domain(RunState::Dead) }]);
        desk.report(a1, vec![]);
        desk.pass(20 * SECOND);
        assert_eq!(problems(&desk), [ProblemCode::VmDown]);
        join(&mut desk, "b1", vec![]);
        join(&mut desk, "a1", vec![domain(RunState::Running)]);
        desk.pass(SECOND);
        assert!(pair(&desk).is_some());
    }
}

#[test]
fn a_paused_vm_that_only_its_protection_keeps_from_moving_says_so() {
    let reasons = [(true, Immovable::PausedAndProtected), (false, Immovable::Paused)];
    for (moves_paused, why) in reasons {
        let (mut desk, a1, _) = protected(Standby);
        desk.report(a1, vec![VmReport { moves_paused, ..vm("db", RunState::Paused) }]);
        assert_eq!(desk.fleet.candidate(&"db".into()).unwrap().immovable, Some(why));
    }
}

#[test]
fn doctor_never_advises_removing_what_may_be_a_backup() {
    use crate::common::{domain, shut_off, unmanaged};
    let mut desk = Desk::new();
    join(&mut desk, "a1", vec![domain("db", "u1", RunState::Running)]);
    let b1 = join(&mut desk, "b1", vec![]);
    // Whether the fix for each problem of the VM on b1 has a command.
    let commands = |desk: &Desk| -> Vec<bool> {
        let all = desk.fleet.problems("0.1.0").into_iter();
        let of_b1 = all.filter(|it| it.vm.is_some() && it.host.as_str() == "b1");
        of_b1
            .map(|it| it.repairable || it.fix.contains("virsh") || it.fix.contains("destroy"))
            .collect()
    };
    desk.say(b1, Said::Strangers(shut_off("db", "u1")));
    assert_eq!(commands(&desk), [true], "a definition is left");

    protect(&mut desk, Standby, &[]).unwrap();
    assert_eq!(commands(&desk), [false; 0], "the backup is defined");
    desk.say(b1, Said::Strangers(unmanaged("db", "u1")));
    assert_eq!(commands(&desk), [false; 0], "its QEMU has started");

    desk.say(b1, Said::Strangers(shut_off("db", "u1")));
    say(&mut desk, b1, Failed, 0);
    assert_eq!(pair(&desk), None);
    assert_eq!(commands(&desk), [false], "the backup is being removed");
    desk.say(b1, Said::Replicas(vec![]));
    assert_eq!(commands(&desk), [false], "the next backup is due");
    unprotect(&mut desk, true).unwrap();
    assert_eq!(commands(&desk), [true], "no backup will come");
}
