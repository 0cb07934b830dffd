//! Restarts of the VMs of a dead host.

use rackferry_fleet::{
    Connection, Event, Fleet, Limits, PairStage,
    RecoveryAnswer::{self, Done, Locked, Refused, Saved, Unknown},
    RecoveryLimits, RecoveryStep, RecoveryTask, Refusal,
    RunState::{Dead, Running},
    Said, SavedDefinition,
};
use rackferry_model::protection::{ProtectionMode, ReplicaState, ReplicaTask, RestartState};

use crate::common::{Desk, SECOND, domain, shut_off, vm};
use crate::protection::{
    db, duties, fail_over, hand_over, join, pair, protected, refused, say, unprotect,
};

pub fn answer(desk: &mut Desk, task: &RecoveryTask, answer: RecoveryAnswer) {
    desk.ask(|fleet, now, out| fleet.recovery_answered(task, answer, now, out));
}

/// The one task that is due. Definitions are saved on the way.
pub fn task(desk: &mut Desk) -> Option<RecoveryTask> {
    let mut all = desk.ask(Fleet::recovery_tasks);
    all.retain(|task| {
        let RecoveryStep::Save(vms) = &task.step else { return true };
        let saved = SavedDefinition { packed: "disks".into(), ..Default::default() };
        answer(desk, task, Saved(vms.keys().map(|vm| (vm.clone(), saved.clone())).collect()));
        false
    });
    assert!(all.len() <= 1, "{all:?}");
    all.pop()
}

#[track_caller]
pub fn obey(desk: &mut Desk, host: &str, with: RecoveryAnswer) -> RecoveryStep {
    let task = task(desk).expect("a task is due");
    assert_eq!(task.host.as_str(), host);
    answer(desk, &task, with);
    task.step
}

pub fn recover(desk: &mut Desk, force: bool) -> Result<(), Refusal> {
    desk.ask(|fleet, now, out| fleet.recover(&"a1".into(), vec![], force, now, out))
}

/// The restart of a domain waits so long for reports of other copies.
pub const COPY_SEEN: u64 = 5 * SECOND;

pub fn recover_domain(desk: &mut Desk) {
    recover(desk, true).unwrap();
    desk.pass(COPY_SEEN);
}

pub fn state(desk: &Desk) -> RestartState {
    desk.fleet.recovery(&"a1".into()).expect("it is recovered").restarts[&"db".into()].state
}

/// a1 has just died with `db`. Returns the connection of b1.
fn site(recovery: RecoveryLimits) -> (Desk, Connection) {
    let mut desk = Desk::with(Limits { recovery, ..Limits::default() });
    let (a1, b1) = (join(&mut desk, "a1", db(Running)), join(&mut desk, "b1", vec![]));
    join(&mut desk, "b2", vec![]);
    assert_eq!(task(&mut desk), None);
    refused(recover(&mut desk, true), "connected");
    desk.handle(Event::Disconnected(a1));
    (desk, b1)
}

pub const POLICY: RecoveryLimits =
    RecoveryLimits { fences: true, after_ns: 60 * SECOND, max_hosts: 1, reserve_hosts: 0 };

#[test]
fn nothing_starts_before_the_host_is_fenced() {
    refused(recover(&mut site(RecoveryLimits::default()).0, false), "may still run");
    let (mut desk, b1) = site(POLICY);
    desk.pass(SECOND);
    recover(&mut desk, false).unwrap();
    obey(&mut desk, "a1", Refused("no route".into()));
    assert_eq!(task(&mut desk), None);
    recover(&mut desk, false).unwrap();
    obey(&mut desk, "a1", Done);
    obey(&mut desk, "b1", Done);
    assert_eq!(state(&desk), RestartState::Starting, "until ownership has passed");
    desk.report(b1, db(Running));
    obey(&mut desk, "b1", Done);
    assert_eq!(state(&desk), RestartState::Started);
}

#[test]
fn a_definition_is_saved_as_soon_as_its_agent_says_that_it_has_changed() {
    let mut desk = Desk::with(Limits::default());
    join(&mut desk, "a1", db(Running));
    assert_eq!(task(&mut desk), None);
    assert_eq!(desk.ask(Fleet::recovery_tasks), []);
    desk.ask(|fleet, _, _| fleet.redefined(vec!["db".into()]));
    let [RecoveryTask { step: RecoveryStep::Save(vms), .. }] = &desk.ask(Fleet::recovery_tasks)[..]
    else {
        panic!("no definition is asked for")
    };
    assert!(vms.contains_key(&"db".into()));
}

#[test]
fn a_restart_on_disks_that_were_not_compared_says_so() {
    let (mut desk, b1) = site(POLICY);
    recover(&mut desk, true).unwrap();
    let warned = || RecoveryAnswer::Warned("vda is not compared".into());
    obey(&mut desk, "b1", warned());
    desk.report(b1, db(Running));
    obey(&mut desk, "b1", warned());
    let restart = &desk.fleet.recovery(&"a1".into()).unwrap().restarts[&"db".into()];
    assert_eq!((restart.state, &*restart.reason), (RestartState::Started, "vda is not compared"));
}

#[test]
fn a_second_host_is_ordered_only_after_the_first_has_refused_its_last_order() {
    let (mut desk, _) = site(POLICY);
    recover(&mut desk, true).unwrap();
    obey(&mut desk, "b1", Unknown("silent".into()));
    let old = task(&mut desk).unwrap();
    desk.restart();
    join(&mut desk, "b2", vec![]);
    desk.pass(600 * SECOND);
    recover(&mut desk, true).unwrap();
    assert_eq!(task(&mut desk), None);
    join(&mut desk, "b1", vec![]);
    let new = task(&mut desk).unwrap();
    answer(&mut desk, &old, Refused("late".into()));
    assert_eq!(task(&mut desk), None);
    answer(&mut desk, &new, Refused("no disk".into()));
    obey(&mut desk, "b2", Refused("no disk".into()));
    assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Failed));
}

#[test]
fn a_host_that_returns_removes_what_was_restarted() {
    let (mut desk, b1) = site(POLICY);
    recover(&mut desk, true).unwrap();
    obey(&mut desk, "b1", Done);
    desk.report(b1, db(Running));
    obey(&mut desk, "b1", Done);
    join(&mut desk, "a1", db(Running));
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Remove { .. }));
    assert_eq!(task(&mut desk), None);
}

#[test]
fn the_policy_spares_hosts_that_are_cordoned_or_too_many() {
    let (mut desk, b1) = site(POLICY);
    desk.pass(59 * SECOND);
    desk.report(b1, vec![vm("web", Running)]);
    assert_eq!(task(&mut desk), None);
    desk.handle(Event::Disconnected(b1));
    desk.pass(100 * SECOND);
    assert_eq!(task(&mut desk), None);
    desk.cordon("b1", true);
    desk.pass(61 * SECOND);
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Fence(_)));
}

#[test]
fn a_protected_vm_continues_from_its_backup() {
    let (mut desk, a1, b1) = protected(ProtectionMode::Standby);
    desk.handle(Event::Disconnected(a1));
    desk.pass(600 * SECOND);
    say(&mut desk, b1, ReplicaState::Ready, 600_000);
    recover(&mut desk, true).unwrap();
    assert_eq!(task(&mut desk), None);
    say(&mut desk, b1, ReplicaState::Loaded, 600_000);
    assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Started));
    assert!(reason(&desk, "a1").contains("10 min ago; any later writes are only on a1"));
}

#[test]
fn the_policy_continues_a_vm_only_from_a_checkpoint_that_its_host_has_not_long_outlived() {
    // The seconds without a leader, and whether the host has another VM that is worth a fence.
    for (outage, has_other, continues) in [(5, false, true), (60, false, false), (60, true, false)]
    {
        for mode in [ProtectionMode::Standby, ProtectionMode::Full] {
            let mut desk = Desk::with(Limits { recovery: POLICY, ..Limits::default() });
            let (a1, _) = crate::protection::protect_in(&mut desk, mode);
            if has_other {
                desk.report(a1, vec![vm("db", Running), vm("web", Running)]);
                assert_eq!(task(&mut desk), None);
            }
            desk.restart();
            let b1 = join(&mut desk, "b1", vec![]);
            desk.pass(61 * SECOND);
            let age_ms = (outage + 61) * 1000;
            say(&mut desk, b1, ReplicaState::Ready, age_ms);
            let fence = task(&mut desk);
            assert_eq!(fence.is_some(), continues || has_other, "{outage} {mode}");
            fence.iter().for_each(|fence| answer(&mut desk, fence, Done));
            desk.ask(Fleet::recovery_tasks);
            say(&mut desk, b1, ReplicaState::Ready, age_ms);
            let is_loading = |desk: &Desk| pair(desk).unwrap().stage == PairStage::Loading;
            assert_eq!(is_loading(&desk), continues, "{outage} {mode}");
            if has_other {
                assert!(reason(&desk, "a1").contains("may be much newer"));
            }
            recover(&mut desk, true).unwrap();
            desk.ask(Fleet::recovery_tasks);
            assert!(is_loading(&desk), "{outage} {mode}");
        }
    }
}

/// Obeys all tasks until none is due, and returns them.
fn obey_all(desk: &mut Desk) -> Vec<RecoveryTask> {
    let mut done = Vec::new();
    for _ in 0..5 {
        for task in desk.ask(Fleet::recovery_tasks) {
            answer(desk, &task, Done);
            done.push(task);
        }
    }
    done
}

fn starts(tasks: &[RecoveryTask]) -> bool {
    tasks.iter().any(|task| matches!(task.step, RecoveryStep::Start { .. }))
}

#[test]
fn a_start_that_its_host_has_not_reported_is_repeated_when_that_dies_too() {
    let (mut desk, b1) = site(POLICY);
    recover(&mut desk, true).unwrap();
    obey(&mut desk, "b1", Done);
    desk.handle(Event::Disconnected(b1));
    desk.ask(|fleet, now, out| fleet.recover(&"b1".into(), vec![], true, now, out)).unwrap();
    desk.pass(61 * SECOND);
    recover(&mut desk, true).unwrap();
    assert!(starts(&obey_all(&mut desk)));
}

#[test]
fn a_vm_that_dies_before_it_is_listed_can_be_restarted_again() {
    let (mut desk, b1) = site(POLICY);
    recover(&mut desk, true).unwrap();
    let start = task(&mut desk).unwrap();
    desk.report(b1, db(Dead));
    answer(&mut desk, &start, Done);
    desk.pass(61 * SECOND);
    recover(&mut desk, true).unwrap();
    assert!(starts(&obey_all(&mut desk)));
}

#[test]
fn a_start_is_not_repeated_once_the_vm_has_moved_on() {
    let mut desk = Desk::new();
    let (a1, b1) = (join(&mut desk, "a1", db(Running)), join(&mut desk, "b1", vec![]));
    assert_eq!(task(&mut desk), None);
    desk.handle(Event::Disconnected(a1));
    recover(&mut desk, true).unwrap();
    let start = task(&mut desk).unwrap();
    desk.report(b1, db(Running));
    let c1 = join(&mut desk, "c1", vec![]);
    let id = desk.migrate("db", "c1").unwrap();
    desk.complete(b1, c1, id.0);
    desk.report(c1, db(Running));
    desk.report(b1, vec![]);
    answer(&mut desk, &start, Unknown("its agent does not answer".into()));
    assert!(!starts(&obey_all(&mut desk)));
}

#[test]
fn a_start_is_not_repeated_beside_a_copy_that_an_operator_has_started() {
    let (mut desk, _) = site(POLICY);
    recover(&mut desk, true).unwrap();
    obey(&mut desk, "b1", Unknown("its libvirt is down".into()));
    desk.pass(61 * SECOND);
    join(&mut desk, "c1", db(Running));
    assert!(!starts(&obey_all(&mut desk)));
}

#[test]
fn a_new_leader_does_not_fence_a_host_before_its_agent_could_connect() {
    let (mut desk, _) = site(POLICY);
    desk.pass(61 * SECOND);
    assert!(matches!(task(&mut desk).unwrap().step, RecoveryStep::Fence(_)));
    desk.restart();
    assert_eq!(task(&mut desk), None);
}

#[test]
fn the_policy_spares_a_host_while_all_others_are_silent_too() {
    let (mut desk, _) = site(POLICY);
    desk.restart();
    desk.pass(61 * SECOND);
    assert_eq!(task(&mut desk), None);
}

#[test]
fn the_policy_spares_the_last_host_to_reconnect_after_an_outage() {
    let (mut desk, b1) = site(POLICY);
    desk.report(b1, vec![vm("web", Running)]);
    desk.handle(Event::Disconnected(b1));
    desk.pass(600 * SECOND);
    assert_eq!(task(&mut desk), None);
    join(&mut desk, "b1", vec![vm("web", Running)]);
    desk.pass(SECOND);
    assert_eq!(task(&mut desk), None);
}

#[test]
fn the_policy_spares_a_host_of_which_nothing_could_be_restarted() {
    let mut desk = Desk::with(Limits { recovery: POLICY, ..Limits::default() });
    let older = desk.connect("a1", "a", "a1", db(Running));
    join(&mut desk, "b1", vec![]);
    desk.handle(Event::Disconnected(older));
    desk.pass(61 * SECOND);
    assert_eq!(task(&mut desk), None);
}

#[test]
fn a_recovery_ends_if_the_backups_host_falls_silent_while_it_loads() {
    let (mut desk, a1, b1) = protected(ProtectionMode::Standby);
    desk.handle(Event::Disconnected(a1));
    recover(&mut desk, true).unwrap();
    assert_eq!(task(&mut desk), None);
    desk.handle(Event::Disconnected(b1));
    desk.pass(3600 * SECOND);
    assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Failed));
}

#[test]
fn a_domain_that_is_shut_off_on_its_new_host_is_removed_where_autostart_has_booted_it() {
    let running = || vec![domain("db", "u", Running)];
    let mut desk = Desk::new();
    let (a1, b1) = (join(&mut desk, "a1", running()), join(&mut desk, "b1", vec![]));
    assert_eq!(task(&mut desk), None);
    desk.handle(Event::Disconnected(a1));
    recover_domain(&mut desk);
    let start = task(&mut desk).unwrap();
    desk.report(b1, running());
    answer(&mut desk, &start, Done);
    assert_eq!(task(&mut desk), None);
    desk.say(b1, Said::Strangers(shut_off("db", "u")));
    desk.report(b1, vec![]);
    join(&mut desk, "a1", running());
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Remove { .. }));
}

#[test]
fn a_returning_host_is_told_whether_its_vm_may_run_elsewhere() {
    for (there, is_silent, expected) in
        [(Running, false, false), (Dead, true, false), (Dead, false, true)]
    {
        let (mut desk, b1) = site(POLICY);
        recover(&mut desk, true).unwrap();
        obey(&mut desk, "b1", Done);
        desk.report(b1, db(Running));
        obey(&mut desk, "b1", Done);
        desk.pass(SECOND);
        desk.report(b1, db(there));
        if is_silent {
            desk.handle(Event::Disconnected(b1));
        }
        join(&mut desk, "a1", db(Running));
        let told = obey_all(&mut desk).into_iter().find_map(|task| match task.step {
            RecoveryStep::Remove { runs_nowhere_else, age_ms, .. } => {
                Some((runs_nowhere_else, age_ms >= 1000))
            }
            _ => None,
        });
        assert_eq!(told, Some((expected, true)), "{there:?}, {is_silent}");
    }
}

fn reason(desk: &Desk, host: &str) -> String {
    desk.fleet.recovery(&host.into()).expect("it is recovered").restarts[&"db".into()]
        .reason
        .clone()
}

fn advice(desk: &Desk) -> String {
    let all = desk.fleet.problems("0.1.0").into_iter().filter(|one| one.vm.is_some());
    all.map(|one| format!("{}: {}", one.cause, one.fix)).collect()
}

#[test]
fn a_start_waits_for_the_lease_of_a_lock() {
    let (mut desk, _) = site(POLICY);
    recover(&mut desk, true).unwrap();
    for _ in 0..20 {
        obey(&mut desk, "b1", Locked("in use".into()));
        assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Waiting));
        desk.pass(6 * SECOND);
    }
    assert!(advice(&desk).contains("a disk is locked"), "{}", advice(&desk));
    desk.pass(600 * SECOND);
    obey(&mut desk, "b1", Locked("in use".into()));
    assert!(state(&desk) == RestartState::Failed && reason(&desk, "a1").contains("still locked"));
    assert!(advice(&desk).contains("NFS 3 never expire: release those of a1"), "{}", advice(&desk));
}

/// a1 has died with `db`, and then the agent of its backup on b1 was restarted.
fn both_lost() -> (Desk, Connection) {
    let (mut desk, a1, b1) = protected(ProtectionMode::Standby);
    desk.handle(Event::Disconnected(a1));
    desk.pass(9 * SECOND);
    say(&mut desk, b1, ReplicaState::Failed, 8000);
    assert_eq!(pair(&desk), None);
    (desk, b1)
}

#[test]
fn a_vm_boots_from_the_disks_of_a_lost_backup_and_its_old_host_is_fenced() {
    let (mut desk, _) = both_lost();
    assert!(advice(&desk).contains("on b1, which is 8 s old: if a1 is lost"), "{}", advice(&desk));
    refused(fail_over(&mut desk, true), "rackferry recover a1 --force");
    refused(unprotect(&mut desk, false), "rackferry recover a1 --force");
    desk.restart();
    let b1 = join(&mut desk, "b1", vec![]);
    join(&mut desk, "c1", vec![]);
    recover(&mut desk, true).unwrap();
    assert!(matches!(obey(&mut desk, "b1", Done), RecoveryStep::Start { copy: Some(_), .. }));
    unprotect(&mut desk, true).unwrap();
    desk.report(b1, db(Running));
    assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Started));
    assert!(reason(&desk, "a1").starts_with("booted from the copy"));
    desk.pass(SECOND);
    let a1 = join(&mut desk, "a1", db(Dead));
    assert_eq!(duties(&desk, a1).unwrap()[0].task, ReplicaTask::Remove);
}

#[test]
fn no_other_host_is_ordered_to_start_a_copy() {
    let (mut desk, _) = both_lost();
    join(&mut desk, "c1", vec![]);
    recover(&mut desk, true).unwrap();
    obey(&mut desk, "b1", Refused("it was deleted".into()));
    assert_eq!((task(&mut desk), reason(&desk, "a1").as_str()), (None, "on b1: it was deleted"));
    assert!(!advice(&desk).contains("can boot"), "{}", advice(&desk));
}

#[test]
fn a_vm_boots_from_its_replaced_primary_if_its_new_host_dies_before_the_next_backup() {
    let (mut desk, a1, b1) = protected(ProtectionMode::Full);
    fail_over(&mut desk, false).unwrap();
    hand_over(&mut desk, a1, b1);
    desk.handle(Event::Disconnected(b1));
    desk.ask(|fleet, now, out| fleet.recover(&"b1".into(), vec![], true, now, out)).unwrap();
    desk.pass(SECOND);
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Start { copy: Some(_), .. }));
}

#[test]
fn only_an_operator_falls_back_to_a_copy_that_the_vm_has_long_outlived() {
    for (outlived, is_automatic) in [(1, true), (600, false)] {
        let mut desk = Desk::with(Limits { recovery: POLICY, ..Limits::default() });
        let (a1, b1) = crate::protection::protect_in(&mut desk, ProtectionMode::Full);
        say(&mut desk, b1, ReplicaState::Failed, 0);
        desk.cordon("b1", true);
        desk.pass(outlived * SECOND);
        assert_eq!(task(&mut desk), None);
        desk.handle(Event::Disconnected(a1));
        desk.pass(61 * SECOND);
        obey(&mut desk, "a1", Done);
        if !is_automatic {
            assert_eq!((task(&mut desk), state(&desk)), (None, RestartState::Failed));
            assert!(reason(&desk, "a1").contains("are newer"));
            recover(&mut desk, false).unwrap();
        }
        assert!(matches!(obey(&mut desk, "b1", Done), RecoveryStep::Start { copy: Some(_), .. }));
    }
}

fn recover_b1(desk: &mut Desk) {
    desk.ask(|fleet, now, out| fleet.recover(&"b1".into(), vec![], true, now, out)).unwrap();
}

#[test]
fn a_vm_boots_from_the_disks_of_a_backup_whose_host_was_recovered_and_has_returned() {
    let (mut desk, a1, b1) = protected(ProtectionMode::Standby);
    desk.handle(Event::Disconnected(a1));
    desk.handle(Event::Disconnected(b1));
    desk.pass(600 * SECOND);
    recover_b1(&mut desk);
    desk.pass(SECOND);
    assert_eq!(pair(&desk), None);
    join(&mut desk, "b1", vec![]);
    assert!(advice(&desk).contains("on b1, which is 10 min old"), "{}", advice(&desk));
    recover(&mut desk, true).unwrap();
    assert!(matches!(obey(&mut desk, "b1", Done), RecoveryStep::Start { copy: Some(_), .. }));
}

#[test]
fn a_kept_copy_is_given_up_only_by_force_while_the_next_backup_is_seeded() {
    let (mut desk, a1, b1) = protected(ProtectionMode::Full);
    say(&mut desk, b1, ReplicaState::Failed, 0);
    desk.pass(3 * SECOND);
    assert!(pair(&desk).is_some());
    desk.handle(Event::Disconnected(a1));
    refused(unprotect(&mut desk, false), "rackferry recover a1 --force");
}

/// b1 owns `db`, but has not listed it yet. a1 has not removed its copy yet.
fn taken_over() -> (Desk, Connection, Connection) {
    let (mut desk, a1, b1) = protected(ProtectionMode::Full);
    fail_over(&mut desk, false).unwrap();
    say(&mut desk, a1, ReplicaState::HandedOver, 0);
    say(&mut desk, b1, ReplicaState::Loaded, 0);
    desk.report(a1, vec![]);
    (desk, a1, b1)
}

#[test]
fn a_vm_boots_from_its_replaced_primary_if_its_new_host_dies_in_the_failover() {
    let (mut desk, a1, b1) = taken_over();
    say(&mut desk, a1, ReplicaState::Done, 0);
    desk.handle(Event::Disconnected(b1));
    recover_b1(&mut desk);
    assert_eq!(task(&mut desk), None, "its pair ends with the next tick");
    desk.pass(SECOND);
    assert!(matches!(obey(&mut desk, "a1", Done), RecoveryStep::Start { copy: Some(_), .. }));
}

#[test]
fn shared_disks_are_booted_unless_their_checkpoint_is_fresh() {
    for (age_ms, obstacle) in [(4000, ""), (16_000, ""), (4000, "TPM"), (16_000, "TPM")] {
        let (boots, is_shared) = (age_ms > 15_000, obstacle.is_empty());
        let (mut desk, a1, b1) = protected(ProtectionMode::Standby);
        let save = desk.ask(Fleet::recovery_tasks).pop().expect("its definition is asked for");
        let (packed, obstacle) = ("disks".into(), obstacle.into());
        let saved = SavedDefinition { packed, obstacle, is_shared, ..Default::default() };
        answer(&mut desk, &save, Saved([("db".into(), saved)].into()));
        say(&mut desk, b1, ReplicaState::Ready, age_ms);
        if boots {
            say(&mut desk, a1, ReplicaState::Died, age_ms);
            refused(fail_over(&mut desk, false), "much newer");
        }
        desk.handle(Event::Disconnected(a1));
        recover(&mut desk, true).unwrap();
        desk.pass(SECOND);
        let step = task(&mut desk).or_else(|| task(&mut desk)).map(|task| task.step);
        assert_eq!(
            matches!(step, Some(RecoveryStep::Start { copy, .. }) if copy.is_none() == is_shared),
            boots
        );
        assert_eq!(pair(&desk).is_none(), boots);
    }
}

#[test]
fn shared_files_are_not_booted_beside_a_primary_that_is_cut_off() {
    for is_unprotected in [false, true] {
        let (mut desk, a1, b1) = protected(ProtectionMode::Full);
        let save = desk.ask(Fleet::recovery_tasks).pop().expect("its definition is asked for");
        let saved =
            SavedDefinition { packed: "disks".into(), is_shared: true, ..Default::default() };
        answer(&mut desk, &save, Saved([("db".into(), saved)].into()));
        desk.handle(Event::Disconnected(a1));
        desk.pass(4 * SECOND);
        say(&mut desk, b1, ReplicaState::Ready, 4000);
        say(&mut desk, b1, ReplicaState::Loaded, 4000);
        desk.handle(Event::Disconnected(b1));
        if is_unprotected {
            unprotect(&mut desk, true).unwrap();
        }
        join(&mut desk, "c1", vec![]);
        recover_b1(&mut desk);
        desk.pass(SECOND);
        assert!(!starts(&obey_all(&mut desk)));
        let other =
            desk.ask(|fleet, now, out| fleet.begin_start(&"db".into(), &"c1".into(), now, out));
        assert_eq!(other.expect("it is refused").host.as_str(), "a1");
    }
}

#[test]
fn a_recovery_ends_if_a_replaced_primary_cannot_set_its_disks_aside() {
    let (mut desk, _, b1) = taken_over();
    desk.report(b1, db(Running));
    say(&mut desk, b1, ReplicaState::Done, 0);
    desk.handle(Event::Disconnected(b1));
    recover_b1(&mut desk);
    desk.pass(3600 * SECOND);
    assert_eq!(task(&mut desk), None);
    assert!(desk.fleet.recovery(&"b1".into()).expect("it is recovered").is_over());
}

#[test]
fn records_of_fb0f86e1_are_read_and_written_unchanged() {
    let protection = r#"{"vm":"db","is_wanted":true,"mode":"full","budget_percent":5,"places":[],"pair":null,"fenced":{"a1":3},"failure":{"why":"x","hosts":["b1"],"at":9}}"#;
    let read: rackferry_fleet::ProtectionRecord = serde_json::from_str(protection).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), protection);
    let recovery = r#"{"since":9,"stage":"fenced","places":[],"restarts":{"db":{"uuid":null,"state":"started","host":"b1","refused_by":[],"reason":""}}}"#;
    let read: rackferry_fleet::Recovery = serde_json::from_str(recovery).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), recovery);
}

#[test]
fn a_vm_that_has_booted_from_a_copy_can_go_back_to_the_disks_of_its_old_host() {
    let (mut desk, b1) = both_lost();
    recover(&mut desk, true).unwrap();
    obey(&mut desk, "b1", Done);
    desk.report(b1, db(Running));
    assert_eq!(task(&mut desk), None);
    desk.pass(SECOND);
    desk.handle(Event::Disconnected(b1));
    join(&mut desk, "a1", vec![]);
    assert!(advice(&desk).contains("the copy of its disks on a1"), "{}", advice(&desk));
}
