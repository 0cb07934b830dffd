//! The keeper of the monitor of a domain that may lack pages (decision 113).
//!
//! Invariant: no daemon of libvirt gets the answer to a command of an earlier one, for it would kill
//! QEMU. The monitor serves its callers one by one. The keeper always waits behind the present
//! daemon, and lets the next one in once QEMU answers. It is a process, to outlive the agent.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::qmp::Qmp;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::withdrawal::{is_arriving, never_ran, status};
use crate::host::scope;
use crate::libvirt::status_file;
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{QemuProcess, VmDir};

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// While no daemon runs, each turn follows the last one at once.
const TURN: Duration = Duration::from_millis(50);
const QUEUE_AGAIN: Duration = Duration::from_millis(1);
/// A QEMU that has closed its monitor ends within this.
const ENDS_WITHIN: Duration = Duration::from_secs(30);

/// Starts a keeper. It has its place in the monitor's queue when this returns.
pub(super) async fn start(domain: &Domain, dir: &VmDir) -> Result<()> {
    let file = status_file(domain);
    let place = UnixStream::connect(status(&file)?.monitor()).await?;
    // An upgrade may have replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("rackferry-monitor").arg("keep-monitor").arg(dir.path()).arg(file);
    command.stdin(OwnedFd::from(place.into_std()?)).stdout(Stdio::null());
    let mut keeper = command.process_group(0).spawn()?;
    let name = domain.name.clone();
    tokio::spawn(async move {
        if let Some(pid) = keeper.id() {
            scope::for_keeper("monitor", pid).await;
        }
        match keeper.wait().await {
            Ok(end) if end.success() => {}
            Ok(end) => Fallback::MonitorNotKept.report(&name, end),
            Err(error) => Fallback::MonitorNotKept.report(&name, error),
        }
    });
    Ok(())
}

/// Waits for the outcome of a Finish whose daemon is lost. True if the guest never ran.
pub(super) async fn has_withdrawn(domain: &Domain, dir: &VmDir) -> bool {
    while is_arriving(&status_file(domain)) && !note::holds(dir) {
        sleep(TURN).await;
    }
    note::holds(dir)
}

/// The keeper's process, for a VM's folder and libvirt's status file. Its standard input is its
/// place in the queue.
pub async fn keep_monitor(folder: PathBuf, file: PathBuf) -> Result<()> {
    rustix::thread::set_name(c"rackferry-keep")?;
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
