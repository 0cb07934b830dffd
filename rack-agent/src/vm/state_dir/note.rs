//! Notes in the folder of a VM, of what QEMU and libvirt do not know after its agent has ended.
//!
//! For a VM that moves paused, a note says that it is to stay so.
//!
//! For a domain that arrives, a note says that libvirt was not told to let it run. libvirt kills
//! such a one when its agent ends. Without the note the next agent would take it for one that may
//! have run, whose source must not go on. That note holds for one boot, so a second one says for good
//! that such a domain's QEMU has ended.
//!
//! For a domain that leaves, a note says that its stream is sent. If its user or its guest has
//! stopped it, libvirt reports the same state before and after. A guard holds the domain's lock for
//! as long as this note lasts.
//!
//! Before that: its stream is incomplete. A `virsh migrate` that is cut before its end leaves the
//! domain paused just as our own stream would. With neither note and no guard, nothing tells the two
//! apart, so the next agent notes the stream as incomplete.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rackferry_agent_core::domain::leaving::Noted;
use rackferry_receipt::{Receipt, may_be_sent};

use super::{STATUS, remove_if_there};
use crate::host::BOOT_ID;
use crate::host::note::{Note, kinds};
use crate::vm::{LocalRole, MigrationId, ProcessId, VmDir};

/// Holds the id of the host's boot.
const NEVER_RESUMED: Note<String> = Note::text(&kinds::NEVER_RESUMED);
/// Holds the QEMU that has ended, because the next arrival gets a folder of the same name.
const ENDED_UNRUN: Note<ProcessId> = Note::json(&kinds::ENDED_UNRUN);
const RECEIPT: &str = "finish-sent";
/// Names the last daemon of libvirt that is known not to let anybody resume the arriving domain.
const DAEMON: Note<String> = Note::text(&kinds::HARMLESS_DAEMON);
/// The lock of an arrival's guard. Agents that start that guard also bar the definition.
pub(crate) const ARRIVAL_GUARD: &str = "names-keeper.lock";
/// Holds the number of the migration that has sent the domain.
const SENT: Note<String> = Note::text(&kinds::STREAM_SENT);
/// Holds the number of the migration whose stream is not known to have stopped the domain.
const INCOMPLETE: Note<String> = Note::text(&kinds::STREAM_INCOMPLETE);
/// Holds the number of the migration that leaves the VM paused.
pub(in crate::vm) const PAUSED: Note<String> = Note::text(&kinds::PAUSED);

/// The note holds until the host boots again: its removal may not have reached the disk by then.
pub fn mark_never_resumed(dir: &VmDir) -> io::Result<()> {
    NEVER_RESUMED.at(dir).write(&fs::read_to_string(BOOT_ID)?)?;
    DAEMON.at(dir).remove()?;
    remove_if_there(&dir.path().join(RECEIPT))
}

/// Tells one start of libvirt's daemon from every other, by the pid file that each writes anew.
pub(crate) fn daemon(pid_file: &Path) -> Option<String> {
    let written = fs::metadata(pid_file).ok()?;
    let (inode, seconds, nanos) = (written.ino(), written.mtime(), written.mtime_nsec());
    Some(format!("{inode} {seconds} {nanos}\n{}", pid_file.display()))
}

/// Notes that nobody has resumed the arriving domain, and that nobody can through this [`daemon`].
pub(crate) fn mark_harmless(dir: &VmDir, daemon: &str) -> io::Result<()> {
    let file = DAEMON.at(dir);
    if file.read().is_ok_and(|noted| noted.as_deref() == Some(daemon)) {
        return Ok(());
    }
    Ok(file.write(&daemon.to_owned())?)
}

/// Whether no daemon has started since the last one that is known to be harmless.
pub(crate) fn has_harmless_daemon(dir: &VmDir) -> bool {
    match DAEMON.at(dir).read() {
        Ok(Some(noted)) => noted
            .split_once('\n')
            .and_then(|(_, pid_file)| daemon(Path::new(pid_file)))
            .is_some_and(|now| now == noted),
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Whether the QEMU of an arrival has ended without Finish, and nobody has seen what a later daemon
/// did with it. A QEMU that lives shows by itself whether it was resumed.
pub(crate) fn has_ended_unseen(dir: &VmDir) -> bool {
    let is_harmless = has_harmless_daemon(dir);
    let lives = || {
        let status = STATUS.at(dir).require();
        status.is_ok_and(|status| status.process.is_some_and(|qemu| !qemu.has_ended()))
    };
    !(is_harmless || lives() || may_be_sent(&dir.path().join(RECEIPT)) || has_ended_unrun(dir))
}

/// Notes durably that this QEMU has ended before its guest ran. Nothing can void that.
pub fn mark_ended_unrun(dir: &VmDir, qemu: &ProcessId) -> io::Result<()> {
    Ok(ENDED_UNRUN.at(dir).write(qemu)?)
}

fn has_ended_unrun(dir: &VmDir) -> bool {
    let Ok(Some(ended)) = ENDED_UNRUN.at(dir).read() else { return false };
    STATUS.at(dir).require().is_ok_and(|status| status.process == Some(ended))
}

/// Voids the note in the system call that sends Finish.
pub fn receipt(dir: &VmDir) -> io::Result<Receipt> {
    Receipt::create(&dir.path().join(RECEIPT))
}

/// Removes a void note, for agents of earlier releases do not read its receipt.
pub fn remove(dir: &VmDir) -> io::Result<()> {
    Ok(NEVER_RESUMED.at(dir).remove().map(drop)?)
}

/// Voids the note of a dead copy that an agent of 0.5 has received. Its definition has had no bar, so
/// somebody may have started the domain here since. A backup has had its bar in that release too.
pub(crate) fn void_if_unbarred(dir: &VmDir, standing: &LocalRole) -> io::Result<()> {
    match standing.is_backup() || dir.path().join(ARRIVAL_GUARD).try_exists()? {
        true => Ok(()),
        false => remove(dir),
    }
}

/// Whether a note proves that libvirt was not told to resume the domain.
#[must_use]
pub fn never_resumed(dir: &VmDir) -> bool {
    fs::read_to_string(BOOT_ID).is_ok_and(|boot| NEVER_RESUMED.at(dir).says(&boot))
        && !has_ended_unseen(dir)
        && !may_be_sent(&dir.path().join(RECEIPT))
        || has_ended_unrun(dir)
}

/// Notes that the stream of a domain is sent. No flush: a power cut ends its QEMU too.
pub(crate) async fn mark_stream_sent(dir: &VmDir) -> anyhow::Result<()> {
    INCOMPLETE.at(dir).remove()?;
    name_migration(dir, SENT).await
}

/// Notes that a migration has not stopped the domain for good.
pub(crate) fn mark_stream_incomplete(dir: &VmDir, migration: MigrationId) -> io::Result<()> {
    Ok(INCOMPLETE.at(dir).write(&migration.to_string())?)
}

/// QEMU is about to be told that the domain's target has everything.
pub(crate) async fn clear_stream_incomplete(dir: &VmDir) -> io::Result<()> {
    Ok(INCOMPLETE.at(dir).discard().await.map(drop)?)
}

/// What is noted about the stream of the migration that a domain takes part in.
pub(crate) fn of_stream(dir: &VmDir, standing: &LocalRole) -> Noted {
    if names_migration(dir, INCOMPLETE, standing) {
        Noted::Incomplete
    } else if is_sent(dir, standing) {
        Noted::Sent
    } else {
        Noted::Nothing
    }
}

/// Notes the stream of an adopted source as incomplete if nothing proves which migration has stopped
/// it, so that its target does not run. `has_guard`: the guard of its status file has outlived the
/// last agent. True if this call has noted that.
pub(crate) fn mark_if_unproven(
    dir: &VmDir,
    standing: &LocalRole,
    has_guard: bool,
) -> io::Result<bool> {
    match migration(standing).filter(|_| of_stream(dir, standing).is_unproven(has_guard)) {
        Some(migration) => Ok(INCOMPLETE.at(dir).write(&migration).map(|()| true)?),
        None => Ok(false),
    }
}

/// Notes that somebody has paused a domain that leaves: it is to stay so if it does not move.
pub(crate) async fn pause(dir: &VmDir) -> anyhow::Result<()> {
    name_migration(dir, PAUSED).await
}

async fn name_migration(dir: &VmDir, note: Note<String>) -> anyhow::Result<()> {
    let migration = migration(&dir.read_status()?.standing).unwrap_or_default();
    Ok(note.at(dir).save(&migration).await?)
}

/// The domain's migration is taken back.
pub(crate) fn clear_stream_sent(dir: &VmDir) -> io::Result<()> {
    Ok(SENT.at(dir).remove().map(drop)?)
}

/// Whether the stream of the migration that a domain takes part in is sent.
pub(crate) fn is_sent(dir: &VmDir, standing: &LocalRole) -> bool {
    names_migration(dir, SENT, standing)
}

/// Whether the VM stays paused in the migration that it takes part in.
pub(crate) fn is_paused(dir: &VmDir, standing: &LocalRole) -> bool {
    names_migration(dir, PAUSED, standing)
}

/// How notes name the migration that a VM takes part in.
pub(crate) fn migration(standing: &LocalRole) -> Option<String> {
    standing.mark.map(|mark| mark.migration.to_string())
}

fn names_migration(dir: &VmDir, note: Note<String>, standing: &LocalRole) -> bool {
    migration(standing).is_some_and(|migration| note.at(dir).says(&migration))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::{Mark, MigrationId, Side, StateDir, Status};

    #[test]
    fn notes_that_cannot_be_read_keep_a_domain_stopped_and_prove_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let dir = VmDir::at(temp.path().to_owned());
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Source };
        let standing = LocalRole { mark: Some(mark), ..LocalRole::owned(1) };
        let found = || [is_sent(&dir, &standing), is_paused(&dir, &standing), never_resumed(&dir)];
        assert_eq!(found(), [false; 3]);
        for note in [SENT, PAUSED, NEVER_RESUMED] {
            fs::create_dir(note.at(&dir).path()).unwrap();
        }
        assert_eq!(found(), [true, true, false]);
    }

    #[test]
    fn a_pause_without_a_note_or_a_guard_is_another_migrations_for_later_agents_too() {
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Source };
        let standing = LocalRole { mark: Some(mark), ..LocalRole::owned(1) };
        let (this, other) = (mark.migration.to_string(), MigrationId(2).to_string());
        for (note, names, has_guard, expected) in [
            (SENT, &other, false, Noted::Incomplete),
            (SENT, &other, true, Noted::Nothing),
            (SENT, &this, false, Noted::Sent),
            (INCOMPLETE, &this, false, Noted::Incomplete),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let dir = VmDir::at(temp.path().to_owned());
            note.at(&dir).write(names).unwrap();
            let is_unproven = mark_if_unproven(&dir, &standing, has_guard).unwrap();
            assert_eq!(is_unproven, *names == other && !has_guard);
            // The agent that adopts the domain starts a guard.
            mark_if_unproven(&dir, &standing, true).unwrap();
            assert_eq!(of_stream(&dir, &standing), expected, "{note:?} {names} {has_guard}");
        }
    }

    #[test]
    fn the_note_of_a_dead_copy_counts_only_if_its_definition_was_barred() {
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };
        for (standing, was_guarded, holds) in [
            (LocalRole::incoming(mark), true, true),
            (LocalRole::incoming(mark), false, false),
            (LocalRole::BACKUP, false, true),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let dir = VmDir::at(temp.path().to_owned());
            mark_never_resumed(&dir).unwrap();
            if was_guarded {
                fs::write(dir.path().join(ARRIVAL_GUARD), "").unwrap();
            }
            void_if_unbarred(&dir, &standing).unwrap();
            assert_eq!(never_resumed(&dir), holds, "{standing:?} {was_guarded}");
        }
    }

    #[test]
    fn the_note_of_a_dead_copy_does_not_outlast_a_daemon_that_nobody_has_seen() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, pid_file) = (VmDir::at(temp.path().to_owned()), temp.path().join("driver.pid"));
        let start_daemon = |second| {
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(second);
            fs::File::create(&pid_file).unwrap().set_modified(time).unwrap();
            daemon(&pid_file).unwrap()
        };
        mark_never_resumed(&dir).unwrap();
        mark_harmless(&dir, &start_daemon(1)).unwrap();
        assert!(never_resumed(&dir));
        let later = start_daemon(2);
        assert!(!never_resumed(&dir));
        mark_harmless(&dir, &later).unwrap();
        assert!(never_resumed(&dir));
        fs::remove_file(&pid_file).unwrap();
        assert!(!never_resumed(&dir), "a later daemon may have come and gone");
        mark_never_resumed(&dir).unwrap();
        assert!(never_resumed(&dir), "QEMU's own answer needs no daemon");
    }

    #[test]
    fn a_domain_that_libvirt_was_not_told_to_let_run_has_not_run() {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(temp.path()).unwrap();
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };
        let qemu = ProcessId { pid: 7, start_time: 1, boot_id: "another boot".into() };
        let status = Status {
            standing: LocalRole { about_to_run: true, ..LocalRole::incoming(mark) },
            process: Some(qemu.clone()),
            memfd: None,
            attached: true,
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        };
        let dir = state.create("web", "", &status).unwrap();
        let may_have_run = || dir.read_status().unwrap().standing.may_have_run(true);
        assert!(may_have_run());
        mark_never_resumed(&dir).unwrap();
        assert!(!may_have_run());
        fs::write(NEVER_RESUMED.at(&dir).path(), "another boot").unwrap();
        assert!(may_have_run());
        mark_never_resumed(&dir).unwrap();
        let mut finish = receipt(&dir).unwrap();
        finish.queue(b"Finish").unwrap();
        assert!(!may_have_run());
        let (ours, _libvirt) = std::os::unix::net::UnixStream::pair().unwrap();
        finish.send(ours).unwrap();
        assert!(may_have_run());
        mark_never_resumed(&dir).unwrap();
        assert!(!may_have_run());
        remove(&dir).unwrap();
        remove(&dir).unwrap();
        assert!(may_have_run());
        mark_ended_unrun(&dir, &ProcessId { pid: 6, ..qemu.clone() }).unwrap();
        assert!(may_have_run(), "the guard of an earlier arrival proves nothing");
        mark_ended_unrun(&dir, &qemu).unwrap();
        assert!(!may_have_run());
    }
}
