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
use rackferry_agent_core::Moment;
use rackferry_agent_core::domain::leaving::Handover;
use rackferry_libvirt::status::{
    is_leaving, is_running, outgoing_job, undecided, was_resumed_by_rollback,
};
use rackferry_libvirt::wire::{Domain, DomainState, call};
use rustix::process::{Pid, getppid};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::super::limits;
use super::{DONE_WITHIN, Guard, Kind, NAME, definition, find, lock, within};
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{LocalRole, VmDir, precedence};

pub(super) const KIND: Kind = Kind { name: "status", failure: Fallback::StatusNotKept, is_needed };
/// A new daemon takes longer to reach its status files.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A file that was not replaced is read again after so many looks.
const LOOKS: u32 = 25;
/// Between two attempts to bar a definition.
const BAR_AGAIN: Duration = Duration::from_secs(2);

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
    let tasks = [
        tokio::spawn(source.clone().bar_when_due()),
        tokio::spawn(source.clone().keep_lender_locked()),
    ];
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
    if let Err(error) = source.note_rollback(&path) {
        warn!(domain = name, error = format!("{error:#}"), "it is not noted that it runs again");
    }
    // A domain that its operator had paused stays so when it is sent, and still needs its bar.
    if source.has_note(note::is_sent) && !qemu.has_ended() {
        Handle::current().block_on(source.bar());
    }
    tasks.iter().for_each(JoinHandle::abort);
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

    fn end_precedence(&self) {
        if self.has_lost_agent() {
            precedence::of(&self.name, &self.dir, Some(self.qemu)).end_of_before();
        }
    }

    /// Bars the definition of a domain whose handover lasts, in case its agent could not, or somebody
    /// has defined it anew.
    async fn bar_when_due(self) {
        while !self.has_note(note::is_sent) {
            tokio::time::sleep(2 * LOOK_EVERY).await;
        }
        let (sent, lends_pages) = (Instant::now(), self.dir.lends_pages());
        let is_due = || {
            let has_agent = !self.has_lost_agent();
            let handover = Handover { sent_at: Moment(0), lends_pages, has_agent };
            handover.is_bar_due(Moment(0).after(sent.elapsed()))
        };
        while !is_due() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        self.end_precedence();
        while !self.bar().await {
            tokio::time::sleep(BAR_AGAIN).await;
        }
    }

    /// Locks a lender again whenever libvirt has restarted while no agent runs. `virsh reset` would
    /// spoil the pages that its target still needs.
    async fn keep_lender_locked(self) {
        let mut is_logged = false;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if self.has_lost_agent()
                && self.dir.lends_pages()
                && self.has_note(note::is_sent)
                && let Err(error) = within(self.lock_again()).await
                && !std::mem::replace(&mut is_logged, true)
            {
                warn!(domain = self.name, error = format!("{error:#}"), "it is not locked for now");
            }
        }
    }

    async fn lock_again(&self) -> Result<()> {
        // Only its name is needed to find its guards.
        let named = Domain::new(self.name.clone(), [0; 16]);
        if lock::holds(&named, &self.dir) {
            return Ok(());
        }
        // An agent that has adopted the domain has this file locked, and sees to libvirt's lock.
        let Some(_alone) = Guard::new(KIND, &named, &self.dir).lock(super::WATCHER)? else {
            return Ok(());
        };
        let (client, domain) = find(&self.name).await?;
        lock::take_again(client, &domain, &self.dir).await?;
        info!(domain = self.name, "it lends pages, and is locked again");
        Ok(())
    }

    /// Notes that no later pause is our migration's, if the domain runs again.
    fn note_rollback(&self, status: &Path) -> Result<()> {
        // libvirt removes the file when the domain ends.
        if fs::read_to_string(status).is_ok_and(|text| is_running(&text))
            && let Some(mark) = self.dir.read_status()?.standing.mark
        {
            note::mark_stream_incomplete(&self.dir, mark.migration)?;
        }
        Ok(())
    }

    /// Bars the definition now. False if that has failed.
    async fn bar(&self) -> bool {
        let barred = within(async {
            let (client, domain) = find(&self.name).await?;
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
            let (client, domain) = find(&self.name).await?;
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
