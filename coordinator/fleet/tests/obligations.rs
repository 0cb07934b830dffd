//! No command calls a host empty while a VM needs it.

use rackferry_fleet::{
    Connection, DefinitionMove, DefinitionStage, EvacuationRequest, EvacuationState, Event, Key,
    MigrationId, Numbers, Outcome, Plan, PostCopyPart, Record, Refusal, RunState, Said, Strangers,
    VmReport,
};
use rackferry_model::carrier::{CarriedVm, CarrierReport};
use rackferry_model::protection::{
    ProtectionMode::Standby, ReplicaOrigin, ReplicaReport, ReplicaRole, ReplicaState,
};

use crate::common::{
    Desk, M1, SECOND, ended, moving, progress, request, running, shut_off, two_hosts, vm,
};
use crate::protection::{db, fail_over, join, protected, say};

/// `web` moves from a1 to b1 and is committed. The list of a1 stays as it was before.
fn committed(post_copy: bool) -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = two_hosts(running(&["web"]));
    let mut asked = request("a", "b");
    (asked.options.post_copy, asked.evacuation_options.no_cordon) = (Some(post_copy), true);
    desk.try_evacuate(&asked).unwrap();
    desk.say(b, Said::TargetReady(M1));
    desk.report(b, vec![moving("web", RunState::Incoming, 1)]);
    desk.request_commit(a, M1);
    (desk, a, b)
}

fn handed_over(post_copy: bool) -> Desk {
    let (mut desk, a, b) = committed(post_copy);
    desk.say(a, Said::SourceStopped(M1));
    desk.say(b, Said::TargetRunning(M1));
    desk
}

fn stopped_before_its_target_runs() -> Desk {
    let (mut desk, a, _) = committed(false);
    desk.report(a, vec![moving("web", RunState::MovedOut, 1)]);
    desk
}

/// The target may have run, so the copy on a1 waits for a person.
fn lost_on_its_target() -> Desk {
    let (mut desk, a, b) = committed(false);
    desk.say(a, Said::SourceStopped(M1));
    desk.report(a, vec![moving("web", RunState::MovedOut, 1)]);
    desk.report(b, vec![VmReport { may_have_run: true, ..moving("web", RunState::Dead, 1) }]);
    desk
}

fn unrecorded(run_state: RunState, post_copy: Option<PostCopyPart>) -> Desk {
    two_hosts(vec![VmReport { post_copy, ..moving("web", run_state, 7) }]).0
}

fn carrying() -> Desk {
    let (mut desk, a, _) = two_hosts(vec![]);
    desk.fleet.set_log_version(rackferry_fleet::log_version::MANAGERS);
    let (name, uuid, target, reason) = ("web".into(), "u0".into(), "b1".into(), String::new());
    let (session, migration, memory_bytes, outcome) = Default::default();
    let progress = progress(0.5);
    let one = CarriedVm {
        session,
        migration,
        name,
        uuid,
        target,
        memory_bytes,
        progress,
        outcome,
        reason,
        is_encrypted: false,
        is_unparsed: false,
    };
    desk.say(a, Said::Carrier(CarrierReport { vms: vec![one], ..CarrierReport::default() }));
    desk
}

/// a1 has removed the definition, and has not confirmed that.
fn sending_a_definition() -> Desk {
    let (mut desk, a, b) = two_hosts(vec![]);
    let moves = |off| Said::Strangers(Strangers { moves_definitions: true, ..off });
    desk.say(a, moves(shut_off("web", "1")));
    desk.say(b, moves(Strangers::default()));
    let mut asked = request("a", "b");
    asked.evacuation_options.no_cordon = true;
    desk.try_evacuate(&asked).unwrap();
    let (which, task) = desk.fleet.definitions_due().remove(0);
    let stage = DefinitionStage::Committed { autostart: true, digests: Default::default() };
    let next = DefinitionMove { stage, target: Some("b1".into()), ..task.of.clone() };
    desk.ask(|fleet, now, out| fleet.advance_definition(which, &task.of.stage, next, now, out));
    desk.say(a, moves(Strangers::default()));
    desk
}

/// The backup on b1 has taken over, and a1 lists nothing. `is_listed`: b1 lists the VM.
fn failed_over(is_listed: bool) -> Desk {
    let (mut desk, a1, b1) = protected(Standby);
    fail_over(&mut desk, false).unwrap();
    say(&mut desk, a1, ReplicaState::HandedOver, 0);
    say(&mut desk, b1, ReplicaState::Loaded, 0);
    desk.report(a1, vec![]);
    if is_listed {
        desk.report(b1, db(RunState::Running));
        say(&mut desk, b1, ReplicaState::Done, 0);
    }
    desk
}

/// b1 has lost its part as the backup, and then a1 falls silent.
fn keeping_a_copy() -> Desk {
    let (mut desk, a1, b1) = protected(Standby);
    say(&mut desk, b1, ReplicaState::Failed, 0);
    desk.handle(Event::Disconnected(a1));
    desk
}

fn keeping_an_orphan() -> Desk {
    let mut desk = Desk::new();
    let mut numbers = Numbers::default();
    numbers.jump(1);
    desk.log.insert(Key::Numbers, Record::Numbers(numbers));
    desk.restart();
    let a1 = join(&mut desk, "a1", db(RunState::Paused));
    let role = ReplicaRole::Primary;
    let origin = Some(ReplicaOrigin { incarnation: 0, peer: "b1".into(), role });
    let (reason, cause, figures, age_ms, has_devices) = Default::default();
    let (vm, session, state) = ("db".into(), MigrationId(7), ReplicaState::HandedOver);
    let report =
        ReplicaReport { vm, session, state, has_devices, origin, reason, cause, age_ms, figures };
    desk.say(a1, Said::Replicas(vec![report]));
    join(&mut desk, "b1", vec![]);
    desk
}

fn restarting() -> Desk {
    let mut desk = Desk::new();
    let a1 = join(&mut desk, "a1", db(RunState::Running));
    join(&mut desk, "b1", vec![]);
    assert_eq!(crate::recovery::task(&mut desk), None);
    desk.handle(Event::Disconnected(a1));
    desk.ask(|fleet, now, out| fleet.recover(&"a1".into(), vec![], true, now, out)).unwrap();
    crate::recovery::task(&mut desk).unwrap();
    desk
}

/// What `plan`, `evacuate` and `apply` answer.
fn answers(desk: &mut Desk, asked: &EvacuationRequest) -> [Result<(), Refusal>; 3] {
    [
        desk.fleet.new_plan(asked).map(drop),
        desk.try_evacuate(asked).map(drop),
        desk.ask(|fleet, now, out| fleet.start_evacuation(asked, &Plan::default(), now, out))
            .map(drop),
    ]
}

#[test]
fn a_host_that_a_vm_needs_is_not_empty() {
    let lends = Some(PostCopyPart::Lends);
    let mut wrong = Vec::new();
    for (mut desk, host, words) in [
        (handed_over(true), "a1", "may still need its pages from here"),
        (handed_over(false), "a1", "has not finished moving it"),
        (stopped_before_its_target_runs(), "a1", "has not finished moving it"),
        (unrecorded(RunState::MovedOut, lends), "a1", "may still need its pages"),
        (unrecorded(RunState::MovedOut, None), "a1", "may be the only copy"),
        (unrecorded(RunState::Loaded, None), "a1", "may be the only copy"),
        (lost_on_its_target(), "a1", "its target has died"),
        (carrying(), "a1", "has not finished moving it"),
        (carrying(), "b1", "brings it here"),
        (sending_a_definition(), "a1", "are being sent from here"),
        (sending_a_definition(), "b1", "its definition comes from a1"),
        (protected(Standby).0, "b1", "its backup is here"),
        (failed_over(false), "a1", "is not complete"),
        (failed_over(true), "a1", "its old copy is not removed yet"),
        (keeping_a_copy(), "b1", "a copy of its disks is here"),
        (keeping_an_orphan(), "b1", "before the coordinators' restore"),
        (restarting(), "b1", "it is being started here"),
    ] {
        desk.connect("c1", "c", "c1", vec![]);
        let mut asked = request(host, "c");
        asked.evacuation_options.no_cordon = true;
        for answer in answers(&mut desk, &asked) {
            let is_named = |left: &_| ToString::to_string(left).contains(words);
            let is_refused = matches!(&answer, Err(Refusal::NotEmpty(left)) if is_named(left));
            wrong.extend((!is_refused).then(|| format!("{host}, {words}: {answer:?}")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn an_evacuation_does_not_end_as_done_beside_the_migration_of_another() {
    for (post_copy, expected) in
        [(true, EvacuationState::Incomplete), (false, EvacuationState::Done)]
    {
        let (mut desk, a, b) = two_hosts(running(&["db", "web"]));
        let mut asked = request("a", "b");
        asked.options.post_copy = Some(post_copy);
        asked.evacuation_options.exclude = ["db".into()].into();
        desk.try_evacuate(&asked).unwrap();
        desk.say(b, Said::TargetReady(M1));
        desk.request_commit(a, M1);
        desk.say(a, Said::SourceStopped(M1));
        desk.say(b, Said::TargetRunning(M1));
        let second = desk.evacuate("a", "b");
        desk.complete(a, b, 2);
        if !post_copy {
            assert_eq!(desk.state(second), EvacuationState::Running);
            desk.say(a, Said::Ended(M1, ended(Outcome::Moved)));
        }
        assert_eq!(desk.state(second), expected);
    }
}

#[test]
fn an_evacuation_waits_until_the_definition_of_a_backup_is_gone() {
    let (mut desk, _, b1) = protected(Standby);
    join(&mut desk, "c1", vec![]);
    let id = desk.evacuate("b", "c");
    desk.pass(SECOND);
    desk.say(b1, Said::Strangers(shut_off("db", "1")));
    desk.say(b1, Said::Replicas(vec![]));
    desk.pass(SECOND);
    assert_eq!(desk.state(id), EvacuationState::Running);
    desk.say(b1, Said::Strangers(Strangers::default()));
    assert_eq!(desk.state(id), EvacuationState::Done);
}

#[test]
fn a_cordoned_host_is_not_empty_before_its_agent_has_listed_everything() {
    let (mut desk, ..) = two_hosts(vec![]);
    desk.cordon("a1", true);
    let a = desk.greet("a1", "a", "boot-a", vec![]);
    let id = desk.evacuate("a", "b");
    desk.say(a, Said::Strangers(crate::common::unmanaged("web", "1")));
    assert_eq!(desk.state(id), EvacuationState::Incomplete);
}

#[test]
fn what_comes_after_an_evacuation_is_named_but_a_host_that_is_switched_off_is_not() {
    let (mut desk, a, _) = two_hosts(vec![]);
    let id = desk.evacuate("a", "b");
    desk.handle(Event::Disconnected(a));
    assert!(desk.state(id) == EvacuationState::Done && desk.fleet.since_end(id).is_empty());
    desk.connect("a1", "a", "again", vec![vm("new", RunState::Running)]);
    assert_eq!(desk.fleet.since_end(id).vms[0].vm, "new".into());
}

#[test]
fn a_source_is_empty_only_by_its_second_list_after_an_answer() {
    let (mut desk, a, _) = two_hosts(vec![]);
    let id = desk.evacuate("a", "b");
    desk.pass(SECOND);
    desk.report(a, vec![]);
    desk.report(a, vec![]);
    let unanswered = desk.fleet.remains_after_roll_call(id, &[].into());
    assert_eq!(unanswered.vms[0].why, "its agent does not answer, so they are not known");
    let answered = desk.now;
    let answers = [("a1".into(), answered)].into();
    for _ in 0..2 {
        assert_eq!(desk.fleet.agent_to_ask(&"a1".into(), Some(answered)), Some(a));
        assert_eq!(desk.fleet.remains_after_roll_call(id, &answers), unanswered);
        desk.pass(SECOND);
        desk.report(a, vec![]);
    }
    assert_eq!(desk.fleet.agent_to_ask(&"a1".into(), Some(answered)), None);
    assert!(desk.fleet.remains_after_roll_call(id, &answers).is_empty());
}

#[test]
fn only_a_source_that_was_heard_after_the_end_may_have_been_switched_off() {
    for is_heard in [true, false] {
        let (mut desk, a, _) = two_hosts(vec![]);
        let id = desk.evacuate("a", "b");
        desk.pass(SECOND);
        if is_heard {
            desk.report(a, vec![]);
        }
        desk.handle(Event::Disconnected(a));
        let remains = desk.fleet.remains_after_roll_call(id, &[].into());
        let expected = if is_heard { (1, 0) } else { (0, 1) };
        assert_eq!((remains.silent.len(), remains.vms.len()), expected, "{remains}");
    }
}
