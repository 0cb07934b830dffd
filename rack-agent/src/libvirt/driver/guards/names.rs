//! The guard of a domain that arrives. If the agent dies before Finish, libvirt kills the domain, and
//! its source may go on. The guard then notes that durably, because the host may boot before the next
//! agent starts (decision 188). Copied disks get their names just before Finish, so it also hides them
//! again: no outdated one may have the name of its disk (decision 148).
//!
//! If libvirt's daemon dies before that kill, the guard ends the domain itself (decision 202). It
//! also notes each daemon that cannot resume the domain. After any other, the domain may have run.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_agent_core::domain::Shown;
use rackferry_agent_core::domain::unrun::{Exposed, outlasts_boot};
use rackferry_libvirt::status::state_without_arrival;
use rackferry_libvirt::wire::Domain;
use rustix::process::Signal;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

use super::super::withdrawal::is_arriving;
use super::{Guard, Kind, NAME};
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{QemuProcess, VmDir};

const KIND: Kind = Kind { name: "names", failure: Fallback::NamesNotKept, is_needed };
/// A daemon keeps a domain locked from dropping its job until it has signalled its QEMU. So only the
/// next daemon could resume it, and that takes longer to start.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The last thread of a QEMU that ends is gone within this, unless its storage hangs.
const GONE_WITHIN: Duration = Duration::from_secs(2);
/// Each daemon writes this file beside the status files, before it reads those.
const PID_FILE: &str = "driver.pid";

/// Whether the guard has signalled a QEMU that has lost libvirt's job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Signalled {
    No,
    /// No daemon that could resume the domain had started by then.
    InTime,
    /// A daemon may have resumed the domain, for it saves that only afterwards.
    Late,
}

pub(in super::super) fn start(domain: &Domain, dir: &VmDir) {
    let guard = Guard::new(KIND, domain, dir);
    // This daemon has prepared the domain, or else the arrival fails before its commit.
    if let Some(daemon) = note::daemon(&guard.status.with_file_name(PID_FILE))
        && let Err(error) = note::mark_harmless(dir, &daemon)
    {
        Fallback::NamesNotKept.report(&domain.name, error);
    }
    let spawned = guard.spawn(Stdio::null());
    tokio::spawn(guard.supervise(spawned));
}

fn is_needed(dir: &VmDir, file: &Path) -> bool {
    // The guard of the monitor writes the note again before it ends the arrival.
    is_arriving(file).unwrap_or(true) || note::never_resumed(dir)
}

/// The process that guards an arrival, for a VM's folder and libvirt's status file.
pub async fn keep_names(folder: PathBuf, file: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let mut noted = Ok(());
    if let Some(qemu) = dir.process()? {
        let (mut was_resumable, mut signalled) = (false, Signalled::No);
        while !qemu.has_ended() {
            match look(&dir, &file, &qemu, &mut signalled) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(error) if !std::mem::replace(&mut was_resumable, true) => {
                    let (vm, error) = (dir.path().display(), format!("{error:#}"));
                    warn!(%vm, error, "nothing may keep virsh resume from the arriving domain");
                }
                Err(_) => {}
            }
            timeout(LOOK_EVERY, qemu.gone()).await.unwrap_or(Ok(()))?;
        }
        if outlasts_boot(note::never_resumed(&dir), was_resumable) {
            noted = note::mark_ended_unrun(&dir, qemu.id());
        }
        // A thread may still write while its process shows as ended.
        if matches!(timeout(GONE_WITHIN, qemu.gone()).await, Ok(Ok(())))
            && let Err(error) = dir.copies().seal_at_end()
        {
            warn!(vm = %dir.path().display(), %error, "the copies of its disks may stay");
        }
    }
    // A living agent may have removed the folder meanwhile.
    if !note::never_resumed(&dir) {
        return Ok(());
    }
    spawn_blocking(move || dir.copies().take_names_back()).await?.context("cannot hide a copy")?;
    noted.context("cannot note that the domain has not run")
}

/// Keeps the note true that a domain has never run. False once the guard is not needed.
fn look(dir: &VmDir, file: &Path, qemu: &QemuProcess, signalled: &mut Signalled) -> Result<bool> {
    // This comes before the status, which says nothing of a daemon that starts later.
    let daemon = note::daemon(&file.with_file_name(PID_FILE));
    // This comes before the note, which Finish voids before libvirt ends its job.
    let status = match fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(note::never_resumed(dir)),
        status => status?,
    };
    let is_needed = end_if_exposed(dir, &status, qemu, signalled)?;
    if is_needed && let Some(daemon) = daemon {
        note_daemon(dir, &daemon, &status, qemu, *signalled)?;
    }
    Ok(is_needed)
}

/// Ends a QEMU that has lost its job, unless it was told to run or has run. False in these cases.
fn end_if_exposed(
    dir: &VmDir,
    status: &str,
    qemu: &QemuProcess,
    signalled: &mut Signalled,
) -> Result<bool> {
    // The status of a later QEMU says nothing of this one.
    let Some(state) = state_without_arrival(status).filter(|_| !qemu.has_ended()) else {
        return Ok(true);
    };
    if !note::never_resumed(dir) {
        return Ok(false);
    }
    match Exposed::of(shown(state)) {
        // libvirt sends the same signal, by which QEMU closes its disks.
        Some(Exposed::End) if *signalled == Signalled::No => {
            *signalled = Signalled::Late;
            qemu.signal(Signal::TERM)?;
            if note::has_harmless_daemon(dir) {
                *signalled = Signalled::InTime;
            }
        }
        Some(Exposed::HasRun) => {
            warn!(vm = %dir.path().display(), "somebody has resumed the arriving domain");
            note::remove(dir)?;
            return Ok(false);
        }
        Some(Exposed::End) | None => {}
    }
    Ok(true)
}

/// Notes a daemon if it cannot resume the domain: one that has or finds the job ends the domain, and
/// a QEMU that was signalled before such a daemon started ends by itself.
fn note_daemon(
    dir: &VmDir,
    daemon: &str,
    status: &str,
    qemu: &QemuProcess,
    signalled: Signalled,
) -> Result<()> {
    let is_harmless = match state_without_arrival(status) {
        Some(state) => signalled == Signalled::InTime && shown(state) == Shown::PausedByMigration,
        None => status.contains(" async='migration in'"),
    };
    // The status of a later QEMU says nothing of this one.
    if is_harmless && status.contains(&format!(" pid='{}'", qemu.id().pid)) {
        match note::mark_harmless(dir, daemon) {
            // A living agent may have removed the folder meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            noted => noted?,
        }
    }
    Ok(())
}

fn shown(state: (&str, &str)) -> Shown {
    match state {
        ("running", _) => Shown::Running,
        ("paused", "migration" | "starting up") => Shown::PausedByMigration,
        ("shutdown" | "shutoff", _) | ("paused", "shutdown") => Shown::Off,
        _ => Shown::Stopped,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;
    use crate::vm::{LocalRole, Mark, MigrationId, Side, Status};

    #[test]
    fn the_guard_leaves_the_file_that_tells_its_arrival_from_one_of_an_old_agent() {
        let folder = tempfile::tempdir().unwrap();
        let dir = VmDir::at(folder.path().to_owned());
        assert!(!Guard::new(KIND, &Domain::new("web".into(), [0; 16]), &dir).runs());
        assert!(dir.path().join(note::ARRIVAL_GUARD).exists());
    }

    #[tokio::test]
    async fn a_daemon_that_has_started_before_the_signal_may_have_resumed_the_domain() {
        for is_late in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let (dir, file) = (VmDir::at(folder.path().to_owned()), folder.path().join("web.xml"));
            let pid_file = file.with_file_name(PID_FILE);
            let start_daemon = |second| {
                let time = std::time::UNIX_EPOCH + Duration::from_secs(second);
                fs::File::create(&pid_file).unwrap().set_modified(time).unwrap();
                note::daemon(&pid_file).unwrap()
            };
            note::mark_never_resumed(&dir).unwrap();
            note::mark_harmless(&dir, &start_daemon(1)).unwrap();
            let mut child = Command::new("sleep").arg("600").spawn().unwrap();
            let qemu = QemuProcess::of_pid(child.id()).unwrap().unwrap();
            while qemu.has_ended() {
                tokio::task::yield_now().await;
            }
            let pid = child.id();
            let status = format!(
                "<domstatus state='paused' reason='migration' pid='{pid}'><domain type='kvm'>"
            );
            fs::write(&file, &status).unwrap();
            // A folder that names its living QEMU keeps the note under any daemon.
            let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };
            let own = Status {
                standing: LocalRole::incoming(mark),
                process: Some(qemu.id().clone()),
                memfd: None,
                attached: true,
                uid: None,
                powered_off: false,
                devices: Vec::new(),
            };
            dir.write_status(&own).unwrap();
            if is_late {
                start_daemon(2);
            }
            let mut signalled = Signalled::No;
            let stays = look(&dir, &file, &qemu, &mut signalled);
            child.kill().unwrap();
            child.wait().unwrap();
            assert!(stays.unwrap());
            assert_eq!(note::never_resumed(&dir), !is_late);
            note_daemon(&dir, &start_daemon(3), &status, &qemu, signalled).unwrap();
            assert_eq!(note::never_resumed(&dir), !is_late);
        }
    }

    #[tokio::test]
    async fn a_copy_that_has_lost_its_job_is_ended_or_counts_as_run() {
        const JOB: &str = "<job type='none' async='migration in' phase='prepare'/>";
        // Its status, whether it was told to run, and whether its guard stays and ends it.
        for (state, reason, job, is_told, stays, is_ended) in [
            ("paused", "migration", JOB, false, true, false),
            ("paused", "migration", JOB, true, true, false),
            ("paused", "migration", "", false, true, true),
            ("paused", "migration", "", true, false, false),
            ("shutdown", "unknown", "", false, true, false),
            ("running", "unpaused", "", false, false, false),
            ("paused", "user", "", false, false, false),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let (dir, file) = (VmDir::at(folder.path().to_owned()), folder.path().join("web.xml"));
            let status = format!(
                "<domstatus state='{state}' reason='{reason}' pid='7'>{job}<domain type='kvm'>{JOB}"
            );
            fs::write(&file, &status).unwrap();
            if !is_told {
                note::mark_never_resumed(&dir).unwrap();
            }
            let mut child = Command::new("sleep").arg("600").spawn().unwrap();
            let qemu = QemuProcess::of_pid(child.id()).unwrap().unwrap();
            // A process has no arguments for a moment after its start.
            while qemu.has_ended() {
                tokio::task::yield_now().await;
            }
            let found = look(&dir, &file, &qemu, &mut Signalled::No);
            // The first deadly signal decides how a process ends.
            child.kill().unwrap();
            let by = child.wait().unwrap().signal();
            assert_eq!(found.unwrap(), stays, "{status}");
            assert_eq!(by == Some(Signal::TERM.as_raw()), is_ended, "{status}");
            assert_eq!(note::never_resumed(&dir), stays && !is_told, "{status}");
        }
    }
}
