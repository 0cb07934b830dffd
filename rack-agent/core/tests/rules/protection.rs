//! The cases of primaries and backups that the simulation's hosts do not produce.

use std::time::{Duration, SystemTime};

use rackferry_agent_core::protection::custody::{self, Custody, Doubt, Lock, Look, Reading, Stamp};
use rackferry_agent_core::protection::primary::{
    Effect, Ending, Event, Findings, Monitor, Note, Primary,
};
use rackferry_agent_core::protection::rollback::{self, Seals, Write};
use rackferry_agent_core::protection::{Wanted, backup};
use rackferry_agent_core::{MigrationId, VmState};
use rackferry_model::protection::ReplicaState::{Died, Done, Failed, Hung};
use rackferry_model::protection::{ProtectionMode, ReplicaTask};

const PAIR: MigrationId = MigrationId(7);

#[test]
fn only_a_crash_is_reported_as_death_and_only_a_healthy_primary_is_resumed() {
    let table = [
        (None, Monitor::Silent, Note::Paired, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Destroyed, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Absent, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Overwritten, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Paired, Died, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::Unreadable, Died, Effect::Sleep),
        (Some(VmState::Unknown), Monitor::Healthy, Note::Paired, Hung, Effect::Sleep),
        (Some(VmState::Running), Monitor::Silent, Note::Paired, Hung, Effect::Sleep),
        (Some(VmState::Paused), Monitor::DiskError, Note::Paired, Hung, Effect::Sleep),
        (Some(VmState::Paused), Monitor::Healthy, Note::HandedOver, Failed, Effect::Sleep),
        (Some(VmState::Paused), Monitor::Healthy, Note::MuteOnDevices, Failed, Effect::Sleep),
        (Some(VmState::Dead), Monitor::Silent, Note::MuteOnDevices, Died, Effect::Sleep),
        (Some(VmState::Paused), Monitor::Healthy, Note::Unreadable, Failed, Effect::Sleep),
        (Some(VmState::Paused), Monitor::Healthy, Note::Paired, Failed, Effect::EndPause),
    ];
    for (vm, monitor, note, state, effect) in table {
        let found = Findings { vm, monitor, note };
        let mut primary = Primary::new(PAIR, false);
        let report = primary.handle(Event::Examined(found)).unwrap();
        assert_eq!((report.state, primary.effect()), (state, effect), "{found:?}");
        let is_over = state == Failed && matches!(vm, None | Some(VmState::Dead));
        assert_eq!(found.outdate_backup(), is_over, "{found:?}");
    }
}

#[test]
fn a_primary_that_has_outrun_its_checkpoints_ends_its_pair_but_revokes_no_order_to_run() {
    let found = Findings { vm: Some(VmState::Dead), monitor: Monitor::Silent, note: Note::Outrun };
    let mut primary = Primary::new(PAIR, false);
    let report = primary.handle(Event::Examined(found)).unwrap();
    assert_eq!((report.state, primary.effect()), (Failed, Effect::Sleep));
    assert!(!found.outdate_backup());
}

#[test]
fn only_a_primary_that_could_confirm_writes_unseen_has_outrun_its_checkpoints() {
    let unseen = Ending { is_inherited: true, was_mute: false, has_host_booted: false };
    assert!(unseen.is_outrun());
    assert!(!Ending { is_inherited: false, ..unseen }.is_outrun());
    assert!(!Ending { was_mute: true, ..unseen }.is_outrun());
    assert!(!Ending { has_host_booted: true, ..unseen }.is_outrun());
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

#[test]
fn only_the_primarys_own_writes_leave_a_checkpoint_valid() {
    use Doubt::{Opened, Written};
    use Lock::{Free, Marked, Unmarked};
    // Each look has its second, that of the last checkpoint, the lock, and the image's version.
    type Looks = &'static [(u64, u64, Lock, i64)];
    let table: [(&str, Looks, Option<Doubt>); 14] = [
        ("power cut", &[(1, 1, Marked, 1), (2, 1, Free, 2), (900, 1, Free, 2)], None),
        ("mute primary", &[(1, 1, Marked, 1), (900, 1, Marked, 2), (901, 1, Free, 3)], None),
        ("quick restart, or migration", &[(1, 1, Marked, 1), (2, 1, Unmarked, 1)], Some(Opened)),
        (
            "restart that has ended",
            &[(1, 1, Marked, 1), (2, 1, Free, 1), (3, 1, Unmarked, 1), (4, 1, Free, 1)],
            Some(Opened),
        ),
        ("cp", &[(1, 1, Marked, 1), (2, 1, Free, 1), (3, 1, Free, 2)], Some(Written)),
        ("cp -p beside a mark", &[(1, 1, Marked, 5), (2, 1, Marked, 2)], Some(Written)),
        ("change between two late looks", &[(1, 1, Marked, 1), (9, 1, Free, 2)], Some(Written)),
        ("no change between them", &[(1, 1, Marked, 1), (9, 1, Free, 1)], None),
        (
            "last checkpoint arrives late",
            &[(2, 1, Marked, 1), (3, 1, Unmarked, 1), (4, 2, Free, 1)],
            Some(Opened),
        ),
        (
            "QEMU has lost its mark",
            &[(1, 1, Marked, 1), (2, 1, Unmarked, 2), (4, 3, Unmarked, 3)],
            None,
        ),
        ("no locks, power cut", &[(1, 1, Free, 1), (5, 1, Free, 2), (900, 1, Free, 2)], None),
        ("no locks, later write", &[(1, 1, Free, 1), (9, 1, Free, 2)], Some(Written)),
        ("older primary, idle", &[(1, 1, Unmarked, 1), (900, 1, Unmarked, 1)], None),
        (
            "older primary, restarted",
            &[(1, 1, Unmarked, 1), (2, 1, Free, 1), (3, 1, Unmarked, 1)],
            Some(Opened),
        ),
    ];
    for (case, looks, doubt) in table {
        let mut custody = Custody::default();
        for &(at, checkpoint, lock, version) in looks {
            let [at, checkpoint] = [at, checkpoint].map(Duration::from_secs);
            let stamp = Stamp { inode: 1, bytes: 1, modified: (version, 0) };
            custody.see(Look { at, checkpoint: Some(checkpoint), lock, stamp });
        }
        assert_eq!(custody.doubt(), doubt, "{case}");
    }
}

#[test]
fn a_device_is_read_once_its_primary_has_missed_its_checkpoints() {
    use ProtectionMode::{Full, Standby};
    for (mode, quiet, ended, reading) in [
        (Full, 5, None, Reading::Early),
        (Full, 7, None, Reading::Due),
        (Standby, 7, None, Reading::Early),
        (Standby, 13, None, Reading::Due),
        (Standby, 2, Some(1), Reading::Early),
        (Standby, 4, Some(3), Reading::Due),
        (Full, 21, Some(3), Reading::Late),
    ] {
        let found = Reading::of(mode, Duration::from_secs(quiet), ended.map(Duration::from_secs));
        assert_eq!(found, reading, "{mode} {quiet} {ended:?}");
    }
}

#[test]
fn an_image_that_gets_shorter_is_not_the_primarys_until_the_next_checkpoint() {
    let mut custody = Custody::default();
    for (at, checkpoint, bytes, doubt) in [
        (1, 1, 9, None),
        (2, 1, 0, Some(Doubt::Written)),
        (3, 1, 9, Some(Doubt::Written)),
        (4, 4, 9, None),
    ] {
        let stamp = Stamp { inode: 1, bytes, modified: (at as i64, 0) };
        let [at, checkpoint] = [at, checkpoint].map(Duration::from_secs);
        custody.see(Look { at, checkpoint: Some(checkpoint), lock: Lock::Marked, stamp });
        assert_eq!(custody.doubt(), doubt, "{at:?}");
    }
}

#[test]
fn writes_may_be_another_qemus_once_there_was_time_to_start_one() {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let found = [39, 40, 102, 104].map(|time| custody::is_unwitnessed(at(time), at(40)..=at(100)));
    assert_eq!(found, [true, false, false, true]);
    let rollbacks =
        [(ProtectionMode::Full, 2), (ProtectionMode::Full, 6), (ProtectionMode::Standby, 2)];
    let found =
        rollbacks.map(|(mode, age)| custody::may_undo_confirmed(mode, Duration::from_secs(age)));
    assert_eq!(found, [false, true, true]);
}

#[test]
fn an_image_that_changes_under_its_mark_without_checkpoints_is_kept() {
    let mut custody = Custody::default();
    for (at, checkpoint, version, is_kept) in [
        (1, 1, 1, false),
        (5, 1, 2, false),
        (20, 1, 2, false),
        (21, 1, 3, true),
        (22, 22, 3, false),
    ] {
        let stamp = Stamp { inode: 1, bytes: 1, modified: (version, 0) };
        let [at, checkpoint] = [at, checkpoint].map(Duration::from_secs);
        custody.see(Look { at, checkpoint: Some(checkpoint), lock: Lock::Marked, stamp });
        assert_eq!((custody.doubt(), custody.may_be_ahead()), (None, is_kept), "{at:?}");
    }
}

#[test]
fn all_devices_are_sealed_while_any_disk_changes() {
    use Write::{Restore, Seal, SwapFiles, Unseal};
    let expected = [Seal(0), Seal(1), Restore(0), Restore(1), SwapFiles, Unseal(1), Unseal(0)];
    assert_eq!(rollback::writes(2, true), expected);
    assert_eq!(rollback::writes(2, false), [SwapFiles]);
}

#[test]
fn the_rollback_of_a_dead_backup_goes_on_only_as_far_as_its_seals_allow() {
    let table: [(&[bool], _); 4] = [
        (&[true, true], [true, true]),
        (&[true, false], [true, false]),
        (&[false, false], [false, false]),
        (&[], [true, false]),
    ];
    for (sealed, expected) in table {
        let seals = Seals::of(sealed);
        let found = [seals.let_owner_go_on(false), seals.let_leaver_finish(false, false)];
        assert_eq!(found, expected, "{sealed:?}");
        assert!(seals.let_owner_go_on(true) && seals.let_leaver_finish(true, false));
        assert_eq!(seals.let_leaver_finish(true, true), seals == Seals::All);
    }
}
