//! Keepers guard a migrating domain against libvirt's next daemon (decision 113). They are
//! processes, to outlive the agent.
//!
//! * **Of the monitor**, while a target may lack pages: no daemon gets the answer to a command of an
//!   earlier one, for it would kill QEMU. The monitor serves its callers one by one. The keeper always
//!   waits behind the present daemon, and lets the next one in once QEMU answers.
//! * **Of the status file**, at a source: no daemon finds the migration saved as cancelled, for it
//!   would resume the domain.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::status::{outgoing_job, undecided};
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::qmp::Qmp;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::withdrawal::{is_arriving, never_ran, status};
use crate::host::scope;
use crate::libvirt::status_file;
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{QemuProcess, VmDir};

const NAME: &std::ffi::CStr = c"rackferry-keep";
/// A new daemon takes longer to reach its status files.
const READ_EVERY: Duration = Duration::from_millis(20);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// While no daemon runs, each turn follows the last one at once.
const TURN: Duration = Duration::from_millis(50);
const QUEUE_AGAIN: Duration = Duration::from_millis(1);
/// A QEMU that has closed its monitor ends within this.
const ENDS_WITHIN: Duration = Duration::from_secs(30);

/// Starts the keeper of a target's monitor. It has its place in the monitor's queue when this returns.
pub(super) async fn start(domain: &Domain, dir: &VmDir) -> Result<()> {
    let place = UnixStream::connect(status(&status_file(domain))?.monitor()).await?;
    let place = OwnedFd::from(place.into_std()?).into();
    spawn("monitor", Fallback::MonitorNotKept, domain, dir, place)?;
    Ok(())
}

/// Starts the keeper of a locked source's status file. The task ends with it.
pub(super) fn start_at_source(domain: &Domain, dir: &VmDir) -> Option<JoinHandle<()>> {
    let kind = Fallback::StatusNotKept;
    let keeper = spawn("status", kind, domain, dir, Stdio::null());
    keeper.map_err(|error| kind.report(&domain.name, error)).ok()
}

fn spawn(
    of: &'static str,
    failure: Fallback,
    domain: &Domain,
    dir: &VmDir,
    input: Stdio,
) -> io::Result<JoinHandle<()>> {
    // An upgrade may have replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("rackferry-keep")
        .arg(format!("keep-{of}"))
        .arg(dir.path())
        .arg(status_file(domain));
    let mut keeper = command.stdin(input).stdout(Stdio::null()).process_group(0).spawn()?;
    if let Some(pid) = keeper.id() {
        tokio::spawn(scope::for_keeper(of, pid));
    }
    let name = domain.name.clone();
    Ok(tokio::spawn(async move {
        match keeper.wait().await {
            Ok(end) if end.success() => {}
            Ok(end) => failure.report(&name, end),
            Err(error) => failure.report(&name, error),
        }
    }))
}

/// The process that keeps libvirt's status file, until the migration or QEMU has ended.
pub async fn keep_status(folder: PathBuf, path: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let Some(qemu) = VmDir::at(folder).process()? else { return Ok(()) };
    let mut has_job = correct(&path).with_context(|| format!("cannot keep {}", path.display()))?;
    while has_job && !qemu.has_ended() {
        sleep(READ_EVERY).await;
        // The agent relies on this process by now.
        match correct(&path) {
            Ok(found) => has_job = found,
            Err(error) => warn!(status = %path.display(), %error, "cannot read or write it"),
        }
    }
    Ok(())
}

/// False if the status file has no outgoing migration.
fn correct(path: &Path) -> io::Result<bool> {
    let file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        file => file?,
    };
    let text = io::read_to_string(&file)?;
    let Some((at, job)) = outgoing_job(&text) else { return Ok(false) };
    if let Some(job) = undecided(job) {
        // libvirt replaces the file by another, so this overwrites nothing newer.
        file.write_all_at(job.as_bytes(), at as u64)?;
        info!(status = %path.display(), "libvirt's next daemon will not resume the domain");
    }
    Ok(true)
}

/// Waits for the outcome of a Finish whose daemon is lost. True if the guest never ran.
pub(super) async fn has_withdrawn(domain: &Domain, dir: &VmDir) -> bool {
    while is_arriving(&status_file(domain)) && !note::holds(dir) {
        sleep(TURN).await;
    }
    note::holds(dir)
}

/// The process that keeps a monitor, for a VM's folder and libvirt's status file. Its standard input is its
/// place in the queue.
pub async fn keep_monitor(folder: PathBuf, file: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let Some(qemu) = dir.process()? else { return Ok(()) };
    let kept = keep(&dir, &file, &qemu).await;
    if kept.is_err() && timeout(ENDS_WITHIN, qemu.gone()).await.is_ok() {
        return Ok(());
    }
    kept.with_context(|| format!("cannot keep the monitor of {}", dir.path().display()))
}

async fn keep(dir: &VmDir, file: &Path, qemu: &QemuProcess) -> Result<()> {
    let socket = status(file)?.monitor().to_owned();
    let mut place = UnixStream::from_std(io::stdin().as_fd().try_clone_to_owned()?.into())?;
    // In the order in which these end.
    while !qemu.has_ended() && (note::holds(dir) || is_arriving(file) || dir.lacks_pages()) {
        if timeout(LOOK_EVERY, place.readable()).await.is_err() {
            continue;
        }
        let monitor = Qmp::take_over(place, &socket).await?;
        if never_ran(&monitor, file).await? {
            warn!(vm = %dir.path().display(), "libvirt has ended before the domain ran; it is killed");
            note::make(dir)?;
            return Ok(qemu.kill().await?);
        }
        sleep(TURN).await;
        drop(monitor);
        place = queue(&socket).await?;
    }
    Ok(())
}

/// The queue may be full of daemons that have given up. They have sent nothing.
async fn queue(socket: &Path) -> io::Result<UnixStream> {
    loop {
        match UnixStream::connect(socket).await {
            Err(error) if error.kind() == ErrorKind::WouldBlock => sleep(QUEUE_AGAIN).await,
            place => return place,
        }
    }
}
