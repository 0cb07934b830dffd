//! Migrations whose VM runs on its target before all its pages are there.

use crate::common::{Desk, M1, SECOND, ended, moving, request, running, two_hosts, vm};
use rackferry_fleet::PostCopyPart::{self, Lends, Pulls, Waits};
use rackferry_fleet::{
    Connection, EvacuationId, EvacuationState, Event, Order, Outcome, Phase, ProblemCode, RunState,
    Said, SessionEnd, Strangers, VmReport,
};
use rackferry_model::control::HostProblem;
use rackferry_model::protection::RestartState::{Failed, Started, Waiting};

fn lender() -> Vec<VmReport> {
    vec![VmReport { post_copy: Some(Lends), ..moving("web", RunState::MovedOut, 1) }]
}

fn arrived(run_state: RunState, post_copy: Option<PostCopyPart>) -> Vec<VmReport> {
    vec![VmReport { post_copy, may_have_run: true, ..vm("web", run_state) }]
}

fn committed() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = two_hosts(running(&["web"]));
    let mut asked = request("a", "b");
    asked.options.post_copy = Some(true);
    desk.try_evacuate(&asked).expect("it is possible");
    desk.say(b, Said::TargetReady(M1));
    desk.report(b, vec![moving("web", RunState::Incoming, 1)]);
    desk.request_commit(a, M1);
    (desk, a, b)
}

fn pulling() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = committed();
    desk.say(a, Said::SourceStopped(M1));
    desk.told();
    // The list before says nothing of missing pages.
    desk.say(b, Said::TargetRunning(M1));
    desk.report(a, lender());
    desk.report(b, arrived(RunState::Running, Some(Pulls)));
    assert_eq!((desk.phase(1), desk.move_orders()), (Phase::PostCopy, vec![]));
    (desk, a, b)
}

fn is_released(desk: &mut Desk, a: Connection) {
    desk.report(a, lender());
    assert_eq!(desk.move_orders(), [Order::EndLoan(M1)]);
    desk.report(a, vec![moving("web", RunState::MovedOut, 1)]);
    let told = desk.move_orders();
    assert!(matches!(told[..], [Order::ReleaseSource { resume: false, .. }, ..]), "{told:?}");
}

#[test]
fn silence_a_cancel_and_a_new_leader_only_pause_it() {
    let (mut desk, a, b) = pulling();
    desk.handle(Event::Disconnected(a));
    desk.cancel(EvacuationId(1));
    for _ in 0..2 {
        desk.report(b, arrived(RunState::Running, Some(Waits)));
        desk.pass(7200 * SECOND);
    }
    assert_eq!((desk.phase(1), desk.move_orders()), (Phase::PostCopyPaused, vec![]));
    desk.restart();
    let a = desk.connect("a1", "a", "again", lender());
    desk.pass(7200 * SECOND);
    assert_eq!((desk.phase(1), desk.move_orders()), (Phase::PostCopyPaused, vec![]));
    desk.connect("b1", "b", "again", arrived(RunState::Running, None));
    is_released(&mut desk, a);
}

#[test]
fn it_is_done_when_both_agents_have_reported_the_last_page() {
    let (mut desk, a, b) = pulling();
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Running);
    desk.report(b, arrived(RunState::Running, None));
    assert_eq!(desk.state(EvacuationId(1)), EvacuationState::Done);
}

#[test]
fn a_guest_that_has_stood_still_is_named_in_the_result() {
    for (is_paused, said, expected) in [
        (false, "", ""),
        (false, "it has waited", "it has waited"),
        (true, "it has waited", "it has waited"),
        (true, "", "its post-copy was paused"),
    ] {
        let (mut desk, a, b) = pulling();
        if is_paused {
            desk.report(b, arrived(RunState::Running, Some(Waits)));
        }
        desk.say(a, Said::Ended(M1, SessionEnd::new(Outcome::Moved, said)));
        desk.report(b, arrived(RunState::Running, None));
        assert_eq!(desk.phase(1), Phase::Done);
        assert_eq!(desk.reason(1).split(';').next(), Some(expected));
    }
}

#[test]
fn a_dead_source_loses_the_vm_which_can_then_be_started() {
    let (mut desk, a, b) = pulling();
    desk.handle(Event::Disconnected(a));
    desk.declare_dead("a1").unwrap();
    for orders in [vec![], vec![Order::AbandonTarget(M1, desk.generation(M1))]] {
        desk.report(b, arrived(RunState::Unknown, Some(Waits)));
        assert_eq!(desk.move_orders(), orders);
        desk.pass(11 * SECOND);
    }
    desk.report(b, arrived(RunState::Dead, None));
    assert_eq!(desk.phase(1), Phase::Failed);
    assert!(desk.reason(1).starts_with("its QEMU on a1 died"), "{}", desk.reason(1));
    assert_eq!(desk.start(&"web".into(), &"b1".into()), None);
}

#[test]
fn the_recovery_of_its_source_tells_whether_the_vm_has_survived() {
    for (run_state, end, words) in
        [(RunState::Dead, Failed, "start it on b1"), (RunState::Running, Started, "")]
    {
        let (mut desk, a, b) = pulling();
        desk.handle(Event::Disconnected(a));
        desk.ask(|fleet, now, out| fleet.recover(&"a1".into(), vec![], true, now, out)).unwrap();
        let restart = |desk: &mut Desk| {
            assert_eq!(crate::recovery::task(desk), None);
            desk.fleet.recovery(&"a1".into()).unwrap().restarts[&"web".into()].clone()
        };
        assert_eq!(restart(&mut desk).state, Waiting);
        desk.report(b, arrived(run_state, None));
        let restart = restart(&mut desk);
        assert!(restart.state == end && restart.reason.contains(words), "{restart:?}");
    }
}

#[test]
fn the_source_of_a_dead_target_is_removed_and_not_resumed() {
    let (mut desk, a, b) = pulling();
    desk.report(b, arrived(RunState::Dead, None));
    assert_eq!(desk.phase(1), Phase::Failed);
    is_released(&mut desk, a);
}

#[test]
fn coordinators_without_its_record_wait_for_the_target_too() {
    let (mut desk, a, b) = two_hosts(lender());
    desk.report(b, arrived(RunState::Running, Some(Waits)));
    desk.pass(7200 * SECOND);
    desk.report(a, lender());
    assert_eq!(desk.move_orders(), []);
    desk.connect("b2", "b", "boot", vec![]);
    assert!(desk.migrate("web", "b2").is_err());
    desk.report(b, arrived(RunState::Running, None));
    is_released(&mut desk, a);
}

#[test]
fn it_counts_against_the_limits_of_its_hosts_until_it_is_complete() {
    let (mut desk, _, b) = pulling();
    desk.connect("c1", "c", "boot", running(&["db", "mail"]));
    let [_, third] = ["db", "mail"].map(|vm| desk.migrate(vm, "b1").unwrap());
    assert_eq!(desk.phase(third.0), Phase::Queued, "two reach a host at a time");
    desk.report(b, arrived(RunState::Running, None));
    assert_eq!(desk.phase(third.0), Phase::Preparing);
}

#[test]
fn doctor_does_not_advise_to_end_a_source_that_hangs_with_pages() {
    let (mut desk, a, b) = committed();
    desk.report(a, vec![moving("web", RunState::Unknown, 1)]);
    desk.report(b, vec![VmReport { post_copy: Some(Pulls), ..moving("web", RunState::Loaded, 1) }]);
    desk.pass(31 * SECOND);
    let problems = desk.fleet.problems("0.1.0");
    assert!(problems.iter().any(|it| it.fix.contains("ending it loses the VM")), "{problems:?}");
    assert!(problems.iter().all(|it| !it.fix.contains("destroy")), "{problems:?}");
}

#[test]
fn doctor_blames_the_network_for_a_pause_only_if_no_agent_knows_better() {
    let problem = |code| HostProblem {
        code,
        vm: Some("web".into()),
        cause: "what the agent sees".to_owned(),
        fix: "what it advises".to_owned(),
    };
    for (run_state, reported, words) in [
        (RunState::MovedOut, None, "restore the connection"),
        (RunState::Unknown, None, "wait until its QEMU on a1 answers, and start libvirt"),
        (RunState::Paused, None, "on a1: rackferry-agent vm list"),
        (RunState::MovedOut, Some(("a1", ProblemCode::Libvirt)), "on a1, what the agent sees"),
        (RunState::MovedOut, Some(("b1", ProblemCode::Halted)), "on b1, what the agent sees"),
        (RunState::MovedOut, Some(("b1", ProblemCode::Leftover)), "restore the connection"),
    ] {
        let (mut desk, a, b) = pulling();
        desk.report(a, vec![VmReport { post_copy: Some(Lends), ..moving("web", run_state, 1) }]);
        desk.report(b, arrived(RunState::Running, Some(Waits)));
        if let Some((host, code)) = reported {
            let strangers = Strangers { problems: vec![problem(code)], ..Strangers::default() };
            desk.say(desk.agent(host), Said::Strangers(strangers));
        }
        let problems = desk.fleet.problems("0.1.0");
        let paused = problems.iter().find(|it| it.cause.contains("is paused")).unwrap();
        assert!(paused.fix.starts_with(words), "{paused:?}");
    }
}

#[test]
fn doctor_never_advises_to_keep_a_source_that_was_resumed() {
    for (post_copy, words) in
        [(Some(Waits), "can never get its missing pages"), (None, "If both copies have written")]
    {
        let (mut desk, _, b) = pulling();
        desk.report(b, arrived(RunState::Running, post_copy));
        desk.connect("a1", "a", "again", arrived(RunState::Running, None));
        let problems = desk.fleet.problems("0.1.0");
        let is_right = |fix: &str| fix.starts_with("end the copy on a1") && fix.contains(words);
        assert!(
            !problems.is_empty() && problems.iter().all(|it| is_right(&it.fix)),
            "{problems:?}"
        );
    }
}
