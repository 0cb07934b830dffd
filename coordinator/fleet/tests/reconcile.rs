//! Reconciliation of the log with the reports of hosts, at any moment.

use crate::common::{
    Desk, M1, SECOND, ended, moving, progress, two_hosts, vm, web_committed, web_started,
};
use rackferry_fleet::{
    Condition, Connection, Event, Generation, MigrationId, Notice, Order, Outcome, OwnerState,
    Phase, PrepareTarget, RunState, Said, SessionEnd, VmReport,
};

fn started() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = web_started();
    desk.told();
    (desk, a, b)
}

fn committed() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = web_committed();
    desk.told();
    (desk, a, b)
}

fn list(run_state: RunState) -> Vec<VmReport> {
    vec![moving("web", run_state, 1)]
}

fn urgent(desk: &Desk) -> Vec<&Notice> {
    desk.notices.iter().filter(|notice| notice.urgent).collect()
}

/// The VM is its source's; at most another attempt has begun.
fn assert_stays(desk: &Desk) {
    assert_eq!(desk.vm("web").owner.as_str(), "a1");
    let standing = desk.vm("web").standing;
    assert!(
        matches!(standing, OwnerState::Stable | OwnerState::Moving(MigrationId(2))),
        "{standing:?}"
    );
    assert_eq!(desk.phase(1), Phase::RolledBack);
}

/// Its agent was restarted between the order to let the VM run and the note of it, and could not
/// let it leave again.
#[test]
fn a_host_that_takes_its_vm_for_one_that_arrives_hears_that_it_owns_it() {
    let (mut desk, a, b) = committed();
    desk.complete(a, b, 1);
    desk.report(a, vec![]);
    let generation = desk.generation(M1);
    desk.told();
    let b = desk.connect("b1", "b", "boot-b2", list(RunState::Running));
    assert_eq!(desk.move_orders(), [Order::ResumeTarget(M1, generation)]);
    desk.report(b, vec![vm("web", RunState::Running)]);
    assert_eq!(desk.move_orders(), []);
}

#[test]
fn a_list_from_before_the_start_does_not_end_the_session() {
    let (mut desk, a, _) = started();
    desk.report(a, vec![vm("web", RunState::Running)]);
    assert_eq!(desk.phase(1), Phase::Copying);
    desk.report(a, list(RunState::Running));
    desk.report(a, vec![vm("web", RunState::Running)]);
    assert_eq!(desk.phase(1), Phase::Copying, "the session's last message is due");
    desk.report(a, vec![vm("web", RunState::Running)]);
    assert_stays(&desk);
}

#[test]
fn a_request_to_commit_that_the_end_of_its_session_has_overtaken_is_refused() {
    let (mut desk, a, _) = started();
    desk.report(a, list(RunState::Running));
    desk.report(a, vec![vm("web", RunState::Running)]);
    desk.say(a, Said::CommitRequest(M1, desk.generation(M1)));
    let told = desk.move_orders();
    assert!(matches!(told[..], [Order::CommitDecision { refusal: Some(_), .. }]), "{told:?}");
}

#[test]
fn a_coordinator_that_restarts_lets_sessions_go_on() {
    let (mut desk, _, _) = started();
    desk.restart();
    let a = desk.connect("a1", "a", "boot-a", list(RunState::Running));
    desk.connect("b1", "b", "boot-b", list(RunState::Incoming));
    assert_eq!(desk.move_orders(), []);
    let generation = desk.request_commit(a, M1);
    let decision = Order::CommitDecision { migration: M1, generation, refusal: None };
    assert_eq!(desk.move_orders(), [decision]);
}

#[test]
fn a_slot_that_was_lost_with_the_coordinator_is_given_again() {
    let (mut desk, a, _) = started();
    desk.say(a, Said::SwitchoverRequest(M1));
    desk.restart();
    let a = desk.connect("a1", "a", "boot-a", list(RunState::Running));
    desk.told();
    let activity = rackferry_fleet::Activity::Switching;
    desk.say(a, Said::Progress(M1, rackferry_fleet::Progress { activity, ..progress(1.0) }));
    assert_eq!(desk.move_orders(), [Order::SwitchoverGrant(M1)]);
    desk.say(a, Said::Progress(M1, rackferry_fleet::Progress { activity, ..progress(1.0) }));
    assert_eq!(desk.move_orders(), []);
}

#[test]
fn a_restarted_source_agent_whose_vm_runs_rolls_back() {
    let (mut desk, _, _) = started();
    desk.connect("a1", "a", "boot-a2", list(RunState::Running));
    // It is tried again on the only target.
    desk.pass(2 * SECOND);
    let told = desk.move_orders();
    assert!(
        matches!(
            &told[..],
            [
                Order::DiscardTarget(M1, _),
                Order::Cancel(M1, _),
                Order::PrepareTarget(PrepareTarget { migration: MigrationId(2), .. }),
            ]
        ),
        "{told:?}"
    );
    assert_eq!(desk.phase(1), Phase::RolledBack);
}

#[test]
fn a_restarted_target_agent_calls_the_move_off() {
    let (mut desk, a, _) = started();
    desk.say(a, Said::Progress(M1, progress(0.5)));
    desk.connect("b1", "b", "boot-b2", list(RunState::Loaded));
    assert!(matches!(&desk.move_orders()[..], [Order::Cancel(M1, _)]));
    assert_eq!(desk.phase(1), Phase::Cancelling);
    // Nor is it committed any more.
    desk.request_commit(a, M1);
    assert!(matches!(&desk.move_orders()[..], [Order::CommitDecision { refusal: Some(_), .. }]));
    desk.say(a, Said::Ended(M1, ended(Outcome::RolledBack)));
    assert_stays(&desk);
}

#[test]
fn a_source_that_died_before_the_commit_is_lost() {
    let (mut desk, a, _) = started();
    desk.say(a, Said::Ended(M1, ended(Outcome::VmLost)));
    assert!(matches!(&desk.move_orders()[..], [Order::DiscardTarget(M1, _)]));
    assert_eq!(desk.phase(1), Phase::Failed);
    assert_eq!(urgent(&desk).len(), 1);
}

#[test]
fn a_commit_is_answered_the_same_when_asked_again() {
    let (mut desk, a, _) = committed();
    let generation = desk.request_commit(a, M1);
    let granted = Order::CommitDecision { migration: M1, generation, refusal: None };
    assert_eq!(desk.move_orders(), [granted]);
    desk.say(a, Said::CommitRequest(M1, Generation(generation.0 + 1)));
    assert!(matches!(&desk.move_orders()[..], [Order::CommitDecision { refusal: Some(_), .. }]));
}

#[test]
fn a_source_that_rolled_back_after_the_commit_owns_again() {
    let (mut desk, a, b) = committed();
    let old = desk.generation(M1);
    desk.say(a, Said::Ended(M1, ended(Outcome::RolledBack)));
    assert!(matches!(desk.told_of_moves()[..], [
        (to, Order::DiscardTarget(M1, _)), ..
    ] if to == b));
    assert_stays(&desk);
    assert!(desk.vm("web").generation > old);
    // What it asks late is refused.
    desk.say(a, Said::CommitRequest(M1, old));
    assert!(matches!(&desk.move_orders()[..], [Order::CommitDecision { refusal: Some(_), .. }]));
}

#[test]
fn a_list_with_the_session_is_no_reason_to_abort() {
    let (mut desk, a, _) = committed();
    desk.report(a, list(RunState::Running));
    assert_eq!(desk.move_orders(), []);
    assert_eq!(desk.phase(1), Phase::Switching);
}

#[test]
fn silence_after_the_commit_waits() {
    let (mut desk, a, b) = committed();
    desk.handle(Event::Disconnected(a));
    desk.pass(3600 * crate::common::SECOND);
    assert_eq!(desk.phase(1), Phase::OwnerUnknown);
    desk.handle(Event::Disconnected(b));
    desk.pass(3600 * crate::common::SECOND);
    assert_eq!(desk.move_orders(), []);
    assert_eq!(desk.vm("web").owner.as_str(), "b1");
    assert_eq!(desk.vm("web").condition, Condition::Unknown);
}

#[test]
fn a_stopped_source_and_a_silent_target_are_paused_until_the_target_is_back() {
    let (mut desk, a, b) = committed();
    desk.handle(Event::Disconnected(b));
    desk.say(a, Said::SourceStopped(M1));
    desk.pass(3600 * crate::common::SECOND);
    assert_eq!(desk.phase(1), Phase::PausedRecoverable);
    assert_eq!(desk.move_orders(), []);
    desk.restart();
    desk.connect("b1", "b", "boot-b2", list(RunState::Loaded));
    assert_eq!(desk.move_orders(), [Order::ResumeTarget(M1, desk.generation(M1))]);
}

#[test]
fn a_stopped_source_runs_again_when_the_target_lost_its_copy() {
    for word in [Said::TargetDiscarded(M1), Said::Ended(M1, ended(Outcome::VmLost))] {
        let (mut desk, a, b) = committed();
        let old = desk.generation(M1);
        desk.say(a, Said::SourceStopped(M1));
        desk.told();
        desk.say(b, word);
        let new = desk.vm("web").generation;
        assert!(new > old);
        let told = desk.told_of_moves();
        let resume = Order::ReleaseSource { migration: M1, generation: new, resume: true };
        assert!(told.contains(&(a, resume.clone())), "{told:?}");
        assert_stays(&desk);
        // Said again as long as it is listed so.
        desk.report(a, list(RunState::MovedOut));
        assert!(desk.told_of_moves().contains(&(a, resume)));
    }
}

#[test]
fn a_source_that_stops_after_the_commit_was_undone_runs_again() {
    let (mut desk, a, b) = committed();
    desk.handle(Event::Disconnected(a));
    desk.say(b, Said::TargetDiscarded(M1));
    let a = desk.connect("a1", "a", "boot-a", list(RunState::Running));
    desk.told();
    desk.say(a, Said::SourceStopped(M1));
    let told = desk.move_orders();
    assert!(
        matches!(&told[..], [Order::ReleaseSource { migration: M1, resume: true, .. }]),
        "{told:?}"
    );
}

#[test]
fn a_dead_source_after_the_commit_lets_the_target_run() {
    let (mut desk, _, _) = committed();
    desk.connect("a1", "a", "boot-a2", vec![]);
    assert_eq!(desk.move_orders(), [Order::ResumeTarget(M1, desk.generation(M1))]);
}

#[test]
fn a_target_that_did_not_want_to_run_is_told_again() {
    let (mut desk, a, b) = committed();
    desk.say(a, Said::SourceStopped(M1));
    desk.told();
    desk.say(b, Said::Ended(M1, ended(Outcome::Stopped)));
    assert_eq!(desk.move_orders(), [Order::ResumeTarget(M1, desk.generation(M1))]);
    assert_eq!(desk.vm("web").owner.as_str(), "b1");
}

#[test]
fn a_load_that_fails_after_the_commit_ends_with_the_sources_last_message() {
    let (mut desk, a, b) = committed();
    desk.say(b, Said::TargetDiscarded(M1));
    desk.report(a, vec![vm("web", RunState::Running)]);
    assert!(matches!(&desk.move_orders()[..], [Order::Cancel(M1, _)]));
    desk.say(a, Said::Ended(M1, ended(Outcome::RolledBack)));
    assert_stays(&desk);
}

#[test]
fn a_committed_copy_that_can_never_load_is_given_up() {
    for (copy, phase, owner) in
        [(RunState::Incoming, Phase::Failed, "a1"), (RunState::Loaded, Phase::OwnerUnknown, "b1")]
    {
        let (mut desk, a, _) = committed();
        desk.say(a, Said::Ended(M1, ended(Outcome::VmLost)));
        desk.connect("b1", "b", "boot-b2", list(copy));
        assert_eq!((desk.phase(1), desk.vm("web").owner.as_str()), (phase, owner));
    }
}

#[test]
fn a_loaded_copy_is_called_outdated_once_a_third_host_runs_the_vm() {
    let (mut desk, a, _) = committed();
    desk.say(a, Said::Ended(M1, ended(Outcome::VmLost)));
    desk.connect("b1", "b", "boot-b2", list(RunState::Loaded));
    let advice =
        |desk: &Desk| String::from_iter(desk.fleet.problems("0.1.0").into_iter().map(|it| it.fix));
    assert!(advice(&desk).contains("continue on b1"), "{}", advice(&desk));
    desk.connect("c1", "c", "boot-c", vec![vm("web", RunState::Running)]);
    let now = advice(&desk);
    assert!(now.contains("it runs on c1, so the paused copy is outdated"), "{now}");
    assert!(!now.contains("continue on b1"), "{now}");
}

#[test]
fn both_gone_is_lost() {
    let (mut desk, a, b) = committed();
    desk.say(a, Said::Ended(M1, ended(Outcome::VmLost)));
    desk.say(b, Said::TargetDiscarded(M1));
    assert_eq!(desk.phase(1), Phase::Failed);
}

#[test]
fn a_target_that_runs_unasked_is_a_conflict_and_nothing_is_ordered() {
    let (mut desk, _, b) = started();
    desk.report(b, list(RunState::Running));
    assert_eq!(desk.move_orders(), []);
    assert_eq!(desk.phase(1), Phase::OwnerUnknown);
    assert_eq!(urgent(&desk).len(), 1);
    desk.report(b, list(RunState::Running));
    assert_eq!(urgent(&desk).len(), 1);
}

#[test]
fn the_sources_word_settles_before_the_targets() {
    let (mut desk, a, b) = committed();
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    assert_eq!(desk.phase(1), Phase::Announcing);
    assert_eq!(desk.vm("web").standing, OwnerState::Stable);
    desk.say(b, Said::TargetRunning(M1));
    assert_eq!(desk.phase(1), Phase::Done);
    assert_eq!(urgent(&desk), Vec::<&Notice>::new());
}

/// The source has finished; the target's latest list is from before it recorded the VM as its own.
fn source_finished_first(listed: RunState) -> (Desk, Connection) {
    let (mut desk, a, b) = committed();
    desk.report(b, list(RunState::Incoming));
    desk.say(a, Said::SourceStopped(M1));
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    desk.report(b, list(listed));
    assert_eq!(desk.phase(1), Phase::Announcing, "{listed:?}");
    assert_eq!(desk.vm("web").standing, OwnerState::Stable);
    (desk, b)
}

#[test]
fn a_vm_can_migrate_again_as_soon_as_its_migration_has_ended() {
    let finishes: [fn(&mut Desk, Connection); 2] = [
        |desk, b| desk.say(b, Said::TargetRunning(M1)),
        |desk, b| desk.report(b, vec![vm("web", RunState::Running)]),
    ];
    for finish in finishes {
        for listed in [RunState::Incoming, RunState::Loaded, RunState::Running, RunState::Unknown] {
            let (mut desk, b) = source_finished_first(listed);
            finish(&mut desk, b);
            assert_eq!(desk.phase(1), Phase::Done);
            assert_eq!(desk.vm("web").condition, Condition::Running);
            assert_eq!(desk.migrate("web", "a1"), Ok(MigrationId(2)));
        }
    }
}

#[test]
fn a_migration_ends_although_its_target_never_finishes() {
    let failures: [fn(&mut Desk, Connection); 3] = [
        |desk, _| desk.pass(11 * SECOND),
        |desk, b| desk.handle(Event::Disconnected(b)),
        |desk, b| desk.report(b, list(RunState::Dead)),
    ];
    for fail in failures {
        let (mut desk, b) = source_finished_first(RunState::Loaded);
        fail(&mut desk, b);
        assert_eq!(desk.phase(1), Phase::Done);
        assert_eq!(desk.vm("web").owner.as_str(), "b1");
    }
}

#[test]
fn a_target_is_ordered_to_finish_only_after_it_has_reconnected() {
    let (mut desk, b) = source_finished_first(RunState::Loaded);
    desk.told();
    desk.report(b, list(RunState::Running));
    assert_eq!(desk.move_orders(), []);
    let b = desk.connect("b1", "b", "boot-b", list(RunState::Running));
    assert_eq!(desk.move_orders(), [Order::ResumeTarget(M1, desk.generation(M1))]);
    desk.say(b, Said::TargetRunning(M1));
    assert_eq!(desk.phase(1), Phase::Done);
}

#[test]
fn figures_are_waited_for_a_moment() {
    let (mut desk, a, b) = committed();
    desk.say(a, Said::SourceStopped(M1));
    desk.say(b, Said::TargetRunning(M1));
    // The list is faster than the last word.
    desk.report(a, vec![]);
    // libvirt takes seconds to clean up after a domain.
    desk.pass(5 * SECOND);
    assert_eq!(desk.phase(1), Phase::Announcing);
    desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
    assert_eq!(desk.phase(1), Phase::Done);
    assert_eq!(desk.migration(M1).record.result.figures.blackout_ms, 30);
}

#[test]
fn a_move_ends_without_figures_if_they_are_lost() {
    let (mut desk, _, b) = committed();
    desk.connect("a1", "a", "boot-a", vec![]);
    desk.say(b, Said::TargetRunning(M1));
    desk.pass(11 * SECOND);
    assert_eq!(desk.phase(1), Phase::Done);
}

#[test]
fn a_reason_that_comes_late_is_kept() {
    let (mut desk, a, _) = started();
    desk.report(a, list(RunState::Running));
    desk.report(a, vec![vm("web", RunState::Running)]);
    let end = SessionEnd { reason: "no route".to_owned(), ..ended(Outcome::RolledBack) };
    desk.say(a, Said::Ended(M1, end));
    assert_eq!(desk.migration(M1).reason, "no route");
}

#[test]
fn no_copy_is_resumed_after_somebody_else_has_migrated_the_source() {
    let (mut desk, a, b) = committed();
    desk.report(b, list(RunState::Loaded));
    desk.handle(Event::Disconnected(a));
    desk.told();
    let unmarked =
        list(RunState::MovedOut).into_iter().map(|vm| VmReport { migration: None, ..vm });
    desk.connect("a1", "a", "boot-a2", unmarked.collect());
    let told = desk.move_orders();
    assert!(matches!(&told[..], [Order::DiscardTarget(M1, _)]), "{told:?}");
}

#[test]
fn what_is_left_of_a_source_is_removed_when_it_comes_back() {
    let (mut desk, a, b) = committed();
    desk.say(a, Said::SourceStopped(M1));
    desk.handle(Event::Disconnected(a));
    desk.say(b, Said::TargetRunning(M1));
    assert_eq!(desk.phase(1), Phase::Done);
    desk.told();
    desk.restart();
    desk.connect("a1", "a", "boot-a2", list(RunState::MovedOut));
    let generation = desk.generation(M1);
    let release = Order::ReleaseSource { migration: M1, generation, resume: false };
    assert_eq!(desk.move_orders(), [release]);
}

#[test]
fn what_is_left_of_a_target_is_removed_when_it_comes_back() {
    let (mut desk, a, b) = started();
    desk.handle(Event::Disconnected(b));
    desk.say(a, Said::Ended(M1, ended(Outcome::RolledBack)));
    desk.told();
    desk.connect("b1", "b", "boot-b", list(RunState::Loaded));
    let told = desk.move_orders();
    assert!(matches!(&told[..], [Order::DiscardTarget(M1, _)]), "{told:?}");
    // The second attempt waits until it is gone.
    desk.pass(2 * SECOND);
    let wait = desk.fleet.migration(MigrationId(2)).and_then(|view| view.wait).expect("it waits");
    assert_eq!(wait.code, rackferry_fleet::WaitCode::TargetDiscard);
}

#[test]
fn a_copy_that_died_is_removed_so_that_its_name_is_free() {
    // At the target, after the move was rolled back while its agent was away.
    let (mut desk, a, b) = started();
    desk.handle(Event::Disconnected(b));
    desk.say(a, Said::Ended(M1, ended(Outcome::RolledBack)));
    desk.told();
    desk.connect("b1", "b", "boot-b", list(RunState::Dead));
    let told = desk.move_orders();
    assert!(told.iter().any(|order| matches!(order, Order::DiscardTarget(M1, _))), "{told:?}");
    // At the source, after the move.
    let (mut desk, a, b) = committed();
    desk.say(a, Said::SourceStopped(M1));
    desk.say(b, Said::TargetRunning(M1));
    desk.told();
    desk.connect("a1", "a", "boot-a", list(RunState::Dead));
    let release =
        Order::ReleaseSource { migration: M1, generation: desk.generation(M1), resume: false };
    assert_eq!(desk.move_orders(), [release]);
}

#[test]
fn a_vm_that_died_where_it_belongs_is_left_to_its_user() {
    let (mut desk, a, _) = started();
    desk.say(a, Said::Ended(M1, ended(Outcome::VmLost)));
    desk.told();
    desk.report(a, list(RunState::Dead));
    assert_eq!(desk.move_orders(), []);
}

#[test]
fn a_target_that_cannot_prepare_is_given_up_though_the_source_is_silent() {
    let (mut desk, a, b) = two_hosts(vec![vm("web", RunState::Running)]);
    desk.evacuate("a", "b");
    desk.handle(Event::Disconnected(a));
    desk.say(b, Said::Ended(M1, ended(Outcome::RolledBack)));
    // Its copy answers again later; no order would ask it to prepare once more.
    desk.report(b, list(RunState::Incoming));
    assert_stays(&desk);
}

#[test]
fn a_target_whose_word_was_lost_is_asked_again() {
    let (mut desk, _, b) = two_hosts(vec![vm("web", RunState::Running)]);
    desk.evacuate("a", "b");
    desk.told();
    desk.report(b, list(RunState::Incoming));
    assert_eq!(desk.move_orders(), []);
    desk.pass(crate::common::SECOND);
    let told = desk.move_orders();
    assert!(
        matches!(&told[..], [Order::PrepareTarget(PrepareTarget { migration: M1, .. })]),
        "{told:?}"
    );
    desk.say(b, Said::TargetReady(M1));
    assert!(matches!(&desk.move_orders()[..], [Order::StartSource { .. }]));
    desk.pass(crate::common::SECOND);
    assert_eq!(desk.move_orders(), []);
}

#[test]
fn an_unreachable_qemu_is_not_gone() {
    let (mut desk, _, b) = committed();
    desk.connect("a1", "a", "boot-a2", list(RunState::Unknown));
    assert_eq!(desk.move_orders(), []);
    assert_eq!(desk.vm("web").owner.as_str(), "b1");
    desk.report(b, list(RunState::Unknown));
    assert_eq!(desk.move_orders(), []);
}

#[test]
fn a_vm_that_its_host_lists_no_more_is_forgotten_and_comes_back_with_a_higher_generation() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "1", vec![vm("web", RunState::Running)]);
    let before = desk.vm("web").generation;
    desk.report(a, vec![]);
    assert!(desk.fleet.vm(&"web".into()).is_none());
    desk.report(a, vec![vm("web", RunState::Running)]);
    assert!(desk.vm("web").generation > before);
}
