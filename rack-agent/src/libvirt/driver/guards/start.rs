//! The guard of a primary whose backup takes over by itself (decision 219). Its host does not hear of
//! a failover while its agent is down or cut off, and `virsh start` would then run a second copy.
//!
//! **Invariant:** the definition is barred while the agent is gone or a checkpoint is overdue. The
//! guard changes it only while it has locked [`WANTED`], and that file is not empty.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rackferry_agent_core::protection::custody::OVERDUE_AFTER;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, call};
use rustix::process::getppid;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{info, warn};

use super::{DONE_WITHIN, Guard, Kind, NAME, definition, within};
use crate::host::files::unless_missing;
use crate::libvirt::bar;
use crate::metrics::Fallback;
use crate::vm::VmDir;

const KIND: Kind = Kind { name: "start", failure: Fallback::GuardMissing, is_needed };
/// A file in the VM's folder.
const WANTED: &str = "start-guarded";
/// `virsh destroy` takes longer.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Between two attempts to change the definition.
const AGAIN: Duration = Duration::from_millis(500);

/// Starts the guard. Gives the socket to which the agent writes after each checkpoint.
pub(crate) fn start(domain: &Domain, dir: &VmDir) -> io::Result<UnixStream> {
    fs::write(dir.path().join(WANTED), "yes\n")?;
    let (ours, its) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    its.set_nonblocking(true)?;
    let guard = Guard { connection: Some(Arc::new(its.into())), ..Guard::new(KIND, domain, dir) };
    tokio::spawn(guard.clone().supervise(guard.spawn_again()));
    Ok(ours)
}

/// Ends the guard of this agent or of an earlier one, after a last step. The guard changes nothing
/// during that step, but still bars the definition if the agent dies in it.
pub(crate) async fn end(dir: VmDir, last_step: impl Future<Output = ()>) -> Result<()> {
    let locked = timeout(2 * DONE_WITHIN, spawn_blocking(move || lock(&dir))).await;
    last_step.await;
    let file = locked.context("the guard of its start does not end")???;
    Ok(file.map_or(Ok(()), |file| file.set_len(0))?)
}

fn is_needed(dir: &VmDir, _: &Path) -> bool {
    let about = unless_missing(fs::metadata(dir.path().join(WANTED)));
    about.map_or(true, |about| about.is_some_and(|it| it.len() > 0))
}

/// None unless the guard is wanted.
fn lock(dir: &VmDir) -> io::Result<Option<File>> {
    let file = unless_missing(File::options().write(true).open(dir.path().join(WANTED)))?;
    let Some(file) = file else { return Ok(None) };
    file.lock()?;
    Ok((file.metadata()?.len() > 0).then_some(file))
}

/// The process that bars the definition while no checkpoints are reported on its standard input.
pub fn keep_start(folder: PathBuf, status: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let name = status.file_stem().and_then(|it| it.to_str()).context("the domain has no name")?;
    let mut reports = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let agent = getppid();
    let mut last = Instant::now();
    // An earlier guard, or a call that has failed, may have left the definition either way.
    let (mut is_barred, mut is_logged) = (None, false);
    while is_needed(&dir, &status) {
        let heard = hear(&mut reports)?;
        if heard == Heard::Checkpoint {
            last = Instant::now();
        }
        let is_due = getppid() != agent || last.elapsed() >= OVERDUE_AFTER;
        if (is_due || heard == Heard::Checkpoint) && is_barred != Some(is_due) {
            match set(name, &dir, is_due) {
                Ok(()) => (is_barred, is_logged) = (Some(is_due), false),
                Err(error) => {
                    is_barred = None;
                    if !std::mem::replace(&mut is_logged, true) {
                        let error = format!("{error:#}");
                        warn!(domain = name, error, is_due, "its bar is not changed yet");
                    }
                    sleep(AGAIN);
                }
            }
        }
        if is_barred == Some(true) && heard == Heard::End {
            break;
        }
        sleep(LOOK_EVERY);
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Heard {
    Nothing,
    Checkpoint,
    /// No further checkpoint will come, so earlier ones lift no bar.
    End,
}

/// Reads all that the agent has written.
fn hear(reports: &mut UnixStream) -> io::Result<Heard> {
    let mut heard = Heard::Nothing;
    loop {
        match reports.read(&mut [0; 256]) {
            Ok(0) => return Ok(Heard::End),
            Ok(_) => heard = Heard::Checkpoint,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(heard),
            Err(error) => return Err(error),
        }
    }
}

/// Durable when this returns.
fn set(name: &str, dir: &VmDir, is_barred: bool) -> Result<()> {
    let Some(_lock) = lock(dir)? else { return Ok(()) };
    Handle::current().block_on(within(async {
        let client = Client::connect_here().await?;
        let domain = match client.call(call::lookup(name)).await {
            Err(error) if error.is_no_domain() => return Ok(()),
            domain => domain?,
        };
        if definition::change_bar(&client, &domain, dir, is_barred, |xml| bar::set(xml, is_barred))
            .await?
        {
            info!(domain = name, is_barred, "its bar follows its checkpoints");
        }
        Ok(())
    }))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_checkpoint_counts_only_while_further_ones_may_come() {
        let (mut agent, mut guard) = UnixStream::pair().unwrap();
        guard.set_nonblocking(true).unwrap();
        assert_eq!(hear(&mut guard).unwrap(), Heard::Nothing);
        agent.write_all(&[0; 1000]).unwrap();
        assert_eq!(hear(&mut guard).unwrap(), Heard::Checkpoint);
        assert_eq!(hear(&mut guard).unwrap(), Heard::Nothing);
        agent.write_all(&[0]).unwrap();
        agent.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(hear(&mut guard).unwrap(), Heard::End);
    }

    #[tokio::test]
    async fn a_guard_that_was_ended_changes_nothing_more() {
        let folder = tempfile::tempdir().unwrap();
        let dir = VmDir::at(folder.path().to_owned());
        end(dir.clone(), async {}).await.unwrap();
        fs::write(dir.path().join(WANTED), "yes").unwrap();
        assert!(is_needed(&dir, "".as_ref()) && lock(&dir).unwrap().is_some());
        let is_still_wanted = async {
            let file = File::open(dir.path().join(WANTED)).unwrap();
            assert!(is_needed(&dir, "".as_ref()) && file.try_lock().is_err());
        };
        end(dir.clone(), is_still_wanted).await.unwrap();
        assert!(!is_needed(&dir, "".as_ref()) && lock(&dir).unwrap().is_none());
    }
}
