//! The guard of a target's monitor, while that may lack pages: no daemon gets the answer to a
//! command of an earlier one, for it would kill QEMU.
//!
//! The monitor serves its callers one by one. The guard always waits behind the present daemon, and
//! lets the next one in once QEMU answers.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::qmp::Qmp;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::super::withdrawal::{is_arriving, never_ran, status};
use super::{Guard, Kind, NAME};
use crate::libvirt::status_file;
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{QemuProcess, VmDir};

pub(super) const KIND: Kind =
    Kind { name: "monitor", failure: Fallback::MonitorNotKept, is_needed };
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// While no daemon runs, each turn follows the last one at once.
const TURN: Duration = Duration::from_millis(50);
const QUEUE_AGAIN: Duration = Duration::from_millis(1);
/// A QEMU that has closed its monitor ends within this.
const ENDS_WITHIN: Duration = Duration::from_secs(30);

/// Starts the guard. It has its place in the monitor's queue when this returns.
pub(in super::super) async fn start(domain: &Domain, dir: &VmDir) -> Result<()> {
    let guard = Guard::new(KIND, domain, dir);
    let place = UnixStream::connect(status(&guard.status)?.monitor()).await?;
    let child = guard.spawn(OwnedFd::from(place.into_std()?).into())?;
    tokio::spawn(guard.supervise(Ok(child)));
    Ok(())
}

fn is_needed(dir: &VmDir, file: &Path) -> bool {
    // In the order in which these end.
    note::never_resumed(dir) || is_arriving(file).unwrap_or(true) || dir.lacks_pages()
}

/// Waits for the outcome of a Finish whose daemon is lost. True if the guest never ran.
pub(in super::super) async fn has_withdrawn(domain: &Domain, dir: &VmDir) -> bool {
    while !note::never_resumed(dir) {
        match is_arriving(&status_file(domain)) {
            Ok(true) => sleep(TURN).await,
            Ok(false) => break,
            Err(error) => {
                Fallback::ArrivalUnknown.report(&domain.name, format!("{error:#}"));
                break;
            }
        }
    }
    note::never_resumed(dir)
}

/// The process that keeps a monitor, for a VM's folder and libvirt's status file. Its standard
/// input is its place in the queue, unless it replaces another guard.
pub async fn keep_monitor(folder: PathBuf, file: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let Some(qemu) = dir.process()? else { return Ok(()) };
    let kept = MonitorGuard { dir: &dir, file: &file, qemu: &qemu }.keep().await;
    if kept.is_err() && timeout(ENDS_WITHIN, qemu.gone()).await.is_ok() {
        return Ok(());
    }
    kept.with_context(|| format!("cannot keep the monitor of {}", dir.path().display()))
}

/// What the process that guards a monitor knows of its domain.
struct MonitorGuard<'a> {
    dir: &'a VmDir,
    /// libvirt's status file.
    file: &'a Path,
    qemu: &'a QemuProcess,
}

impl MonitorGuard<'_> {
    async fn keep(self) -> Result<()> {
        let Self { dir, file, qemu } = self;
        let socket = status(file)?.monitor().to_owned();
        let input = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut place =
            input.local_addr().is_ok().then(|| UnixStream::from_std(input)).transpose()?;
        while !qemu.has_ended() && is_needed(dir, file) {
            let Ok(stream) = timeout(LOOK_EVERY, turn(&mut place, &socket)).await else { continue };
            let monitor = Qmp::take_over(stream?, &socket).await?;
            if never_ran(&monitor, file).await? {
                warn!(vm = %dir.path().display(), "libvirt has ended before the domain ran; it is killed");
                note::mark_never_resumed(dir)?;
                return Ok(qemu.kill().await?);
            }
            sleep(TURN).await;
        }
        Ok(())
    }
}

/// Waits until the monitor serves the guard. Cancel safe: `place` keeps its place in the queue.
async fn turn(place: &mut Option<UnixStream>, socket: &Path) -> io::Result<UnixStream> {
    loop {
        if let Some(stream) = place {
            stream.readable().await?;
        }
        if let Some(stream) = place.take() {
            return Ok(stream);
        }
        match UnixStream::connect(socket).await {
            // The queue is full of daemons and guards that have ended. They have sent nothing.
            Err(error) if error.kind() == ErrorKind::WouldBlock => sleep(QUEUE_AGAIN).await,
            stream => *place = Some(stream?),
        }
    }
}
