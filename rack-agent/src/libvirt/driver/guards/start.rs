//! The guard of a primary whose backup takes over by itself (decision 219). Its host does not hear of
//! a failover while its agent is down or cut off, and `virsh start` or `virsh migrate` would then run a
//! second copy.
//!
//! [`StartGuard`] has the rule. **Invariant:** the guard acts on the domain only while it has locked its
//! note, and that note has not been removed.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rackferry_agent_core::protection::start_guard::{Look, Qemu, QemuState, StartGuard};
use rackferry_libvirt::status::{cards, outgoing_job, state_without_arrival};
use rackferry_libvirt::wire::{Domain, call};
use rustix::process::{Pid, getppid};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{DONE_WITHIN, Guard, Kind, NAME, definition, find, within};
use crate::disks::replica::REPLICA;
use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteFile, kinds};
use crate::libvirt::definitions::{bar_file, defined};
use crate::libvirt::{bar, pid};
use crate::metrics::Fallback;
use crate::vm::VmDir;

const KIND: Kind = Kind { name: "start", failure: Fallback::GuardMissing, is_needed };
/// It is not in the VM's folder, which is made anew when the domain is started again.
const WANTED: Note<()> = Note::mark(&kinds::START_GUARDED);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Between two attempts to reach libvirt.
const AGAIN: Duration = Duration::from_millis(500);
/// While libvirt hangs, the guard has its note locked for three steps: bar, suspension and cancellation.
const UNLOCKED_WITHIN: Duration = DONE_WITHIN.saturating_mul(3).saturating_add(AGAIN);

/// Starts the guard. Gives the socket to which the agent writes after each checkpoint.
pub(crate) fn start(domain: &Domain, dir: &VmDir) -> Result<UnixStream> {
    note(dir)?.write(&())?;
    let (ours, its) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    its.set_nonblocking(true)?;
    let guard = Guard { connection: Some(Arc::new(its.into())), ..Guard::new(KIND, domain, dir) };
    tokio::spawn(guard.clone().supervise(guard.spawn_again()));
    Ok(ours)
}

/// Ends the guard of this agent or of an earlier one, after a last step. The guard does nothing during
/// that step, but acts if the agent dies in it. It resumes what it has suspended only if the backup
/// `is_revoked`, because restored coordinators release a primary even after its failover.
pub(crate) async fn end(
    dir: &VmDir,
    last_step: impl Future<Output = ()>,
    is_revoked: bool,
) -> Result<()> {
    let locked = timeout(UNLOCKED_WITHIN, lock(dir)).await.context("its guard hangs").flatten();
    last_step.await;
    let told = locked.and_then(|mut file| {
        if let Some(file) = file.as_mut().filter(|_| is_revoked) {
            file.write_all(b"revoked\n")?;
        }
        Ok(file)
    });
    // Also after a failure, or the guard would suspend every later start.
    note(dir)?.remove()?;
    told.map(drop)
}

/// None if there is no note.
async fn lock(dir: &VmDir) -> Result<Option<File>> {
    let Some(file) = open(&note(dir)?)? else { return Ok(None) };
    Ok(spawn_blocking(move || file.lock().map(|()| Some(file))).await??)
}

fn note(dir: &VmDir) -> Result<NoteFile<()>> {
    let (state_dir, name) = definition::place(dir)?;
    Ok(WANTED.of(state_dir, name))
}

fn open(note: &NoteFile<()>) -> io::Result<Option<File>> {
    unless_missing(File::options().append(true).open(note.path()))
}

fn is_needed(dir: &VmDir, _: &Path) -> bool {
    note(dir).is_ok_and(|note| note.exists())
}

/// The process that guards the domain while no checkpoints are reported on its standard input.
pub async fn keep_start(folder: PathBuf, status: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let pid = getppid();
    let dir = VmDir::at(folder);
    let name = status.file_stem().and_then(|it| it.to_str()).context("the domain has no name")?;
    // Only its name is needed to find its files.
    let named = Domain::new(name.to_owned(), [0; 16]);
    let Some(note) = open(&note(&dir)?)? else { return Ok(()) };
    let reports = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let agent = Agent { pid, reports, watched_since: Instant::now() };
    let cards = cards(&read_status(&status)?);
    let rule =
        StartGuard::new(dir.process()?.map(|qemu| qemu.id().pid), has_shared_disk(&dir), cards);
    let mut guarded = Guarded {
        named,
        dir,
        status: status.clone(),
        agent,
        is_barred: None,
        cancelled: None,
        rule,
    };
    let mut is_logged = false;
    // A domain that libvirt has forgotten may come back in ways that are not this guard's matter.
    while note.metadata()?.nlink() > 0 && guarded.exists() {
        let look = guarded.agent.look()?;
        // An agent of 0.5 ends the pair without this guard, and gives the definition back. A later
        // migration holds that again, and must not be cancelled.
        if !look.has_agent && matches!(definition::held(&guarded.dir), Ok(None)) {
            break;
        }
        let bars = guarded.rule.bars(look);
        note.lock()?;
        let kept = if note.metadata()?.nlink() > 0 { guarded.keep(bars).await } else { Ok(()) };
        note.unlock()?;
        let was_logged = std::mem::replace(&mut is_logged, kept.is_err());
        match kept {
            Ok(()) => {}
            Err(_) if was_logged => sleep(AGAIN).await,
            // No pause follows, because a cancellation also fails if libvirt has just ended the
            // migration, and resumed the domain.
            Err(error) => warn!(domain = name, error = format!("{error:#}"), "its guard must wait"),
        }
        sleep(LOOK_EVERY).await;
    }
    guarded.resume(note.metadata()?.len() > 0).await
}

/// A note that cannot be read gives the careful answer.
fn has_shared_disk(dir: &VmDir) -> bool {
    let note = definition::place(dir).and_then(|(state, vm)| Ok(REPLICA.of(state, vm).read()?));
    note.is_ok_and(|note| note.is_some_and(|it| !it.shared.is_empty() || !it.devices.is_empty()))
}

/// The text of libvirt's status file, which is empty while the domain is shut off.
fn read_status(file: &Path) -> io::Result<String> {
    Ok(unless_missing(fs::read_to_string(file))?.unwrap_or_default())
}

/// The agent that has started the guard.
struct Agent {
    pid: Option<Pid>,
    reports: UnixStream,
    watched_since: Instant,
}

impl Agent {
    fn look(&mut self) -> io::Result<Look> {
        let has_checkpoint = has_checkpoint(&mut self.reports)?;
        let has_agent = getppid() == self.pid;
        Ok(Look { at: self.watched_since.elapsed(), has_checkpoint, has_agent })
    }
}

/// Reads all that the agent has written. No checkpoint counts once no further one can come.
fn has_checkpoint(reports: &mut UnixStream) -> io::Result<bool> {
    let mut has_one = false;
    loop {
        match reports.read(&mut [0; 256]) {
            Ok(0) => return Ok(false),
            Ok(_) => has_one = true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(has_one),
            Err(error) => return Err(error),
        }
    }
}

async fn set_bar(name: &str, dir: &VmDir, is_due: bool) -> Result<()> {
    let (client, domain) = find(name).await?;
    if definition::change_bar(&client, &domain, dir, is_due, |xml| bar::set(xml, is_due)).await? {
        info!(domain = name, is_due, "its bar follows its checkpoints");
        // libvirt has written its file anew, and this guard would not outlive a power cut.
        bar_file(&domain).await?;
    }
    Ok(())
}

/// What the process knows of its domain.
struct Guarded {
    named: Domain,
    dir: VmDir,
    status: PathBuf,
    agent: Agent,
    /// None if an earlier guard, or a call that has failed, may have left the definition either way.
    is_barred: Option<bool>,
    /// When the migration that libvirt still lists was last cancelled.
    cancelled: Option<Instant>,
    rule: StartGuard,
}

impl Guarded {
    fn exists(&self) -> bool {
        defined(&self.named).is_some() || pid(&self.named).is_some()
    }

    fn qemu(&self) -> io::Result<Option<Qemu>> {
        let Some(pid) = pid(&self.named) else { return Ok(None) };
        let state = match state_without_arrival(&read_status(&self.status)?) {
            Some(("running", "migrated")) => QemuState::Migrated,
            Some(("running", "unpaused")) => QemuState::Resumed,
            Some(("running", _)) => QemuState::Running,
            Some(("paused", "user")) => QemuState::Suspended,
            _ => QemuState::Other,
        };
        Ok(Some(Qemu { pid, state }))
    }

    /// `bars`: whether the backup may take over; none leaves the bar as it is. The bar waits for the
    /// host's disk, and the other measures for QEMU, so neither must hold up the other.
    async fn keep(&mut self, bars: Option<bool>) -> Result<()> {
        let is_due = bars == Some(true);
        if bars.is_none() || self.is_barred == bars {
            return self.restrain(is_due).await;
        }
        let (name, dir) = (self.named.name.clone(), self.dir.clone());
        let bar = tokio::spawn(async move { within(set_bar(&name, &dir, is_due)).await });
        let mut restrained = self.restrain(is_due).await;
        while !bar.is_finished() {
            sleep(LOOK_EVERY).await;
            // The agent may also fall silent while a bar is being lifted.
            let is_due_now = self.rule.bars(self.agent.look()?) == Some(true);
            restrained = restrained.and(self.restrain(is_due_now).await);
        }
        let barred = bar.await?;
        self.is_barred = barred.is_ok().then_some(is_due);
        barred.and(restrained)
    }

    /// Keeps the domain's QEMU from answering clients, here or on another host.
    async fn restrain(&mut self, is_due: bool) -> Result<()> {
        let status = read_status(&self.status)?;
        if let Some(pid) = pid(&self.named).filter(|_| !status.is_empty()) {
            self.rule.see_cards(pid, cards(&status));
        }
        let suspended = if is_due { within(self.suspend_newcomer()).await } else { Ok(()) };
        // The second measure is taken also if the first one fails.
        suspended.and(within(self.cancel_migration(is_due)).await)
    }

    async fn cancel_migration(&mut self, is_due: bool) -> Result<()> {
        let must_stay = pid(&self.named).is_some_and(|it| self.rule.cancels_migration(it, is_due));
        if !must_stay || outgoing_job(&read_status(&self.status)?).is_none() {
            self.cancelled = None;
        } else if self.cancelled.is_none_or(|at| at.elapsed() >= AGAIN) {
            let (client, domain) = find(&self.named.name).await?;
            client.call(call::abort_job(&domain)).await?;
            if self.cancelled.replace(Instant::now()).is_none() {
                warn!(
                    domain = domain.name,
                    "libvirt is told to cancel its migration, because its backup may take over"
                );
            }
        }
        Ok(())
    }

    async fn suspend_newcomer(&mut self) -> Result<()> {
        if self.qemu()?.is_some_and(|qemu| self.rule.suspends(qemu)) {
            let (client, domain) = find(&self.named.name).await?;
            client.call(call::suspend(&domain)).await?;
            self.rule.has_suspended();
            warn!(
                domain = domain.name,
                "it was started or has got a network card while its backup may take over, and is suspended"
            );
        }
        Ok(())
    }

    async fn resume(&self, is_revoked: bool) -> Result<()> {
        if self.qemu()?.is_some_and(|qemu| self.rule.resumes(qemu, is_revoked)) {
            within(async {
                let (client, domain) = find(&self.named.name).await?;
                Ok(client.call(call::resume(&domain)).await?)
            })
            .await
            .with_context(|| format!("cannot resume {}: run virsh resume", self.named.name))?;
            info!(domain = self.named.name, "its backup does not take over, so it is resumed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_counts_only_while_further_ones_may_come() {
        let (mut agent, mut guard) = UnixStream::pair().unwrap();
        guard.set_nonblocking(true).unwrap();
        assert!(!has_checkpoint(&mut guard).unwrap());
        agent.write_all(&[0; 1000]).unwrap();
        assert!(has_checkpoint(&mut guard).unwrap());
        assert!(!has_checkpoint(&mut guard).unwrap());
        agent.write_all(&[0]).unwrap();
        agent.shutdown(std::net::Shutdown::Both).unwrap();
        assert!(!has_checkpoint(&mut guard).unwrap());
    }

    #[tokio::test]
    async fn a_guard_outlasts_a_removal_and_hears_only_of_a_revocation() {
        let folder = tempfile::tempdir().unwrap();
        let dir = VmDir::at(folder.path().join("vms/db"));
        let begin = || {
            note(&dir).unwrap().write(&()).unwrap();
            open(&note(&dir).unwrap()).unwrap().unwrap()
        };
        let ended = |file: File| file.metadata().map(|it| (it.nlink(), it.len() > 0)).unwrap();
        end(&dir, async {}, true).await.unwrap();

        let guards = begin();
        let removal = async { assert!(is_needed(&dir, "".as_ref()) && guards.try_lock().is_err()) };
        end(&dir, removal, false).await.unwrap();
        assert_eq!(ended(guards), (0, false));

        let guards = begin();
        end(&dir, async {}, true).await.unwrap();
        assert_eq!(ended(guards), (0, true));
    }
}
