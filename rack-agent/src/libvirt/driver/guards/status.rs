//! The guard of a source's status file: no daemon finds the migration saved as cancelled, for it
//! would resume the domain.
//!
//! This guard lives for as long as libvirt migrates the domain, so it also stands in for an agent
//! that dies meanwhile (decision 129).

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::status::{is_leaving, outgoing_job, undecided, was_resumed_by_rollback};
use rackferry_libvirt::wire::{Domain, DomainState, call};
use rustix::process::{Pid, getppid};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::{info, warn};

use super::super::limits;
use super::{Guard, Kind, NAME, definition};
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{LocalRole, VmDir, precedence};

pub(super) const KIND: Kind = Kind { name: "status", failure: Fallback::StatusNotKept, is_needed };
/// A new daemon takes longer to reach its status files.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A file that was not replaced is read again after so many looks.
const LOOKS: u32 = 25;
/// Most handovers are confirmed by then, and their definitions are never barred.
const BARRED_AFTER: Duration = Duration::from_secs(2);
/// A post-copy lasts, so its source is barred as soon as that is unlikely to lengthen the downtime.
const RESUMED_WITHIN: Duration = Duration::from_millis(300);
/// A guard gives up a step that libvirt has not done by then.
const DONE_WITHIN: Duration = Duration::from_secs(10);

/// Starts the guard of a locked source.
pub(in super::super) fn start(domain: &Domain, dir: &VmDir) -> Guard {
    let guard = Guard::new(KIND, domain, dir);
    tokio::spawn(guard.clone().supervise(guard.spawn(Stdio::null())));
    guard
}

/// Waits until an earlier guard has ended, unless libvirt still has its migration.
pub(in super::super) async fn await_end(domain: &Domain, dir: &VmDir) {
    let guard = Guard::new(KIND, domain, dir);
    let until = Instant::now() + 2 * DONE_WITHIN;
    while guard.runs() && !is_needed(dir, &guard.status) && Instant::now() < until {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn is_needed(_: &VmDir, path: &Path) -> bool {
    match fs::read_to_string(path) {
        Ok(text) => is_leaving(&text),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// The process that keeps libvirt's status file, until the domain stays or its QEMU has ended.
pub fn keep_status(folder: PathBuf, path: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let Some(qemu) = dir.process()? else { return Ok(()) };
    let name = path.file_stem().and_then(|name| name.to_str()).context("the domain has no name")?;
    let source = StatusGuard { name: name.to_owned(), dir, qemu: qemu.id().pid, agent: getppid() };
    let guard = tokio::spawn(source.clone().guard());
    let mut is_suspended = false;
    let mut kept = correct(&path).with_context(|| format!("cannot keep {}", path.display()))?;
    while let Some(file) = kept.as_ref().filter(|_| !qemu.has_ended()) {
        for _ in 0..LOOKS {
            sleep(LOOK_EVERY);
            if !file.metadata().is_ok_and(|it| it.nlink() > 0) {
                break;
            }
        }
        // The next agent voids this note when it finds that the domain has stayed.
        is_suspended |= source.has_note(note::is_paused);
        // The agent relies on this process by now.
        match correct(&path) {
            Ok(found) => kept = found,
            Err(error) => warn!(status = %path.display(), %error, "cannot read or write it"),
        }
    }
    // A domain that its operator had paused stays so when it is sent, and still needs its bar.
    if source.has_note(note::is_sent) && !qemu.has_ended() {
        Handle::current().block_on(source.bar());
    }
    guard.abort();
    source.end_precedence();
    if !qemu.has_ended()
        && let Err(error) = Handle::current().block_on(source.stays(&path, is_suspended))
    {
        warn!(domain = name, error = format!("{error:#}"), "its rollback is left to the agent");
    }
    Ok(())
}

/// What the process that guards a status file knows of its domain.
#[derive(Clone)]
struct StatusGuard {
    name: String,
    dir: VmDir,
    qemu: u32,
    /// The parent of this process at its start.
    agent: Option<Pid>,
}

impl StatusGuard {
    fn has_lost_agent(&self) -> bool {
        getppid() != self.agent
    }

    fn has_note(&self, is_there: fn(&VmDir, &LocalRole) -> bool) -> bool {
        self.dir.read_status().is_ok_and(|status| is_there(&self.dir, &status.standing))
    }

    async fn find(&self) -> Result<(Client, Domain)> {
        let client = Client::connect_here().await?;
        let domain = client.call(call::lookup(&self.name)).await?;
        Ok((client, domain))
    }

    fn end_precedence(&self) {
        if self.has_lost_agent() {
            precedence::of(&self.name, &self.dir, Some(self.qemu)).end_of_before();
        }
    }

    /// Bars the definition of a domain that was sent, as soon as its handover is known to last.
    async fn guard(self) {
        while !self.has_note(note::is_sent) {
            tokio::time::sleep(2 * LOOK_EVERY).await;
        }
        let due =
            Instant::now() + if self.dir.lends_pages() { RESUMED_WITHIN } else { BARRED_AFTER };
        while Instant::now() < due && !self.has_lost_agent() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        self.end_precedence();
        while !self.bar().await {
            tokio::time::sleep(BARRED_AFTER).await;
        }
    }

    /// False if that has failed.
    async fn bar(&self) -> bool {
        let barred = within(async {
            let (client, domain) = self.find().await?;
            definition::bar(&client, &domain, &self.dir).await
        });
        let failed = |error: &anyhow::Error| {
            warn!(domain = self.name, error = format!("{error:#}"), "its definition is not barred");
        };
        barred.await.inspect_err(failed).is_ok()
    }

    /// Undoes what libvirt leaves of a migration that it has ended. `status` is its status file.
    async fn stays(&self, status: &Path, is_suspended: bool) -> Result<()> {
        let is_alone = self.has_lost_agent();
        if !is_alone && !limits::are_set(&self.dir) {
            return Ok(());
        }
        within(async {
            let (client, domain) = self.find().await?;
            // In any other state it may have been sent.
            let runs = client.call(call::state(&domain)).await? == DomainState::Running;
            if is_alone && is_suspended && was_resumed_by_rollback(&fs::read_to_string(status)?) {
                client.call(call::suspend(&domain)).await?;
                info!(domain = self.name, "it is suspended again, as during its migration");
            }
            if is_alone && runs && !self.has_note(note::is_sent) {
                definition::give_back(&client, &domain, &self.dir).await?;
            }
            limits::lift_all(client, &domain, &self.dir).await
        })
        .await
    }
}

async fn within(step: impl Future<Output = Result<()>>) -> Result<()> {
    timeout(DONE_WITHIN, step).await.context("libvirt does not answer")?
}

/// Gives the file, if the domain is leaving.
fn correct(path: &Path) -> io::Result<Option<File>> {
    let file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let text = io::read_to_string(&file)?;
    if let Some((at, job)) = outgoing_job(&text)
        && let Some(job) = undecided(job)
    {
        // libvirt replaces the file by another, so this overwrites nothing newer.
        file.write_all_at(job.as_bytes(), at as u64)?;
        info!(status = %path.display(), "libvirt's next daemon will not resume the domain");
    }
    Ok(is_leaving(&text).then_some(file))
}
