//! The cases of primaries and backups that the simulation's hosts do not produce.

use rackferry_agent_core::protection::primary::{Effect, Event, Findings, Monitor, Note, Primary};
use rackferry_agent_core::protection::{Wanted, backup};
use rackferry_agent_core::{MigrationId, VmState};
use rackferry_model::protection::ReplicaState::{Died, Done, Failed, Hung};
use rackferry_model::protection::ReplicaTask;

const PAIR: MigrationId = MigrationId(7);

#[test]
fn only_a_crash_is_reported_as_death_and_only_a_healthy_primary_is_resumed() {
    let table = [
        (None, Monitor::Silent, Note::Paired, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Destroyed, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Absent, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Paired, Died, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Unreadable, Died, Effect::Sleep),
        (Some(VmState::Unknown), Monitor::Healthy, Note::Paired, Hung, Effect::Sleep),
        (Some(VmState::Running), Monitor::Silent, Note::Paired, Hung, Effect::Sleep),
        (Some(VmState::Paused), Monitor::DiskError, Note::Paired, Hung, Effect::Sleep),
        (Some(VmState::Paused), Monitor::Healthy, Note::HandedOver, Failed, Effect::Sleep),
        (Some(VmState::Paused), Monitor::Healthy, Note::Unreadable, Failed, Effect::Sleep),
        (Some(VmState::Paused), Monitor::Healthy, Note::Paired, Failed, Effect::EndPause),
    ];
    for (vm, monitor, note, state, effect) in table {
        let found = Findings { vm, monitor, note };
        let mut primary = Primary::new(PAIR, false);
        let report = primary.handle(Event::Examined(found)).unwrap();
        assert_eq!((report.state, primary.effect()), (state, effect), "{found:?}");
    }
}

#[test]
fn a_removal_is_reported_after_the_list_and_only_for_its_own_duty() {
    let removed_for = |session| {
        let mut primary = Primary::new(PAIR, true);
        let wanted = Wanted { task: Some(ReplicaTask::Remove), session, ..Wanted::default() };
        assert_eq!(primary.handle(Event::Interrupted(wanted)), None);
        assert!(!primary.effect().is_interrupted_by(PAIR, Wanted::default()));
        assert_eq!(primary.handle(Event::Done), None);
        primary
    };
    assert_eq!(removed_for(MigrationId(8)).effect(), Effect::Exit);
    let mut primary = removed_for(PAIR);
    assert_eq!(primary.effect(), Effect::SendList);
    assert_eq!(primary.handle(Event::Done).unwrap().state, Done);
}

#[test]
fn a_backup_that_fails_to_load_stays_until_the_log_decides() {
    let mut backup = backup::Backup::new(Some(ReplicaTask::StandBy));
    let load = Wanted { task: Some(ReplicaTask::Load), ..Wanted::default() };
    assert_eq!(backup.handle(backup::Event::Interrupted(load)), None);
    assert_eq!(backup.handle(backup::Event::Failed("refused".into())).unwrap().state, Failed);
    assert_eq!(backup.effect(), backup::Effect::AwaitDecision);
    assert!(!backup.effect().is_interrupted_by(load.task));
    assert_eq!(backup.handle(backup::Event::Interrupted(Wanted::default())), None);
    assert_eq!(backup.effect(), backup::Effect::Remove);
}

#[test]
fn a_removal_that_was_reported_gives_way_to_the_next_one() {
    let is_interrupted = |session| {
        let wanted = Wanted { task: Some(ReplicaTask::Remove), session, ..Wanted::default() };
        Effect::AwaitWithdrawal.is_interrupted_by(PAIR, wanted)
    };
    assert_eq!([PAIR, MigrationId(8)].map(is_interrupted), [false, true]);
}
