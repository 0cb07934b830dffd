//! What a primary's host knows of the VM's last pair, also after somebody has started the VM anew
//! (decision 124). The record is `primaries/NAME.json` in the state directory. Its time of
//! modification says when an agent last saw the pair's QEMU alive. That time is flushed, or the QEMU's
//! own last writes would look like somebody else's after a power cut.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result};
use rackferry_agent_core::protection::custody::WITNESS_EVERY;
use rackferry_model::control::Member;
use rackferry_model::{MigrationId, VmName};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::session::Session;
use crate::host::boot_id;
use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteError, NoteFile, kinds};
use crate::host::storage::users::permitted;
use crate::host::storage::version::ImageMark;
use crate::metrics::Fallback;
use crate::vm::VmManager;

const NOTE: Note<Record> = Note::json(&kinds::LAST_PRIMARY);

#[derive(Serialize, Deserialize)]
pub struct Record {
    session: MigrationId,
    /// None once the log has decided between the two copies.
    pub backup: Option<Route>,
    /// The primary confirms no write that its backup lacks.
    pub is_mute: bool,
    /// The primary's writable disks that are local files.
    pub images: Vec<(PathBuf, ImageMark)>,
    /// The oldest time of modification among `images` when the pair began.
    #[serde(default)]
    pub oldest_write: Option<SystemTime>,
    /// The boot ID of this host when the pair began.
    #[serde(default)]
    boot: String,
    /// The process of libvirt when the pair began.
    #[serde(default)]
    pub daemon: Option<u32>,
}

impl Record {
    /// Whether the host has booted since the pair began, or may have. A power cut loses the last
    /// times of modification, even of writes that were flushed.
    pub fn predates_boot(&self) -> bool {
        !boot_id().is_ok_and(|boot| boot == self.boot)
    }
}

/// What an agent needs to call the backup before any coordinator has welcomed it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Route {
    pub own_host: u32,
    pub host: String,
    pub page_addr: String,
}

impl Route {
    pub fn to(session: &Session, backup: &Member) -> Result<Self> {
        let (host, page_addr) = (backup.host.to_string(), backup.page_addr.clone());
        Ok(Self { own_host: session.rack()?.own_host, host, page_addr })
    }
}

fn file(session: &Session) -> NoteFile<Record> {
    NOTE.of(&session.context.vms.supervisor().config.state_dir, &session.vm)
}

/// The pairs whose backups may still take over.
pub fn undecided(vms: &VmManager) -> io::Result<Vec<(VmName, MigrationId)>> {
    let all = NOTE.read_all(&vms.supervisor().config.state_dir)?.into_iter();
    let undecided = all.filter(|(_, record)| record.backup.is_some());
    Ok(undecided.map(|(vm, record)| (vm.as_str().into(), record.session)).collect())
}

/// The record of the last pair in which the VM had its primary here.
pub fn last(session: &Session) -> Option<Record> {
    file(session).read().inspect_err(|error| report(session, error)).ok()?
}

pub fn of_pair(session: &Session) -> Option<Record> {
    last(session).filter(|record| record.session == session.id)
}

/// Precedes the first checkpoint.
pub async fn begin(session: &Session, backup: &Member) -> Result<()> {
    let note = session.note()?.context("the VM was started anew")?;
    let vms = &session.context.vms;
    let mut times = Vec::new();
    for path in &note.images {
        times.push(vms.on_storage(path, |it| permitted(|| fs::metadata(it))?.modified()).await?);
    }
    let record = Record {
        session: session.id,
        backup: Some(Route::to(session, backup)?),
        is_mute: false,
        images: note.images.into_iter().zip(note.marks).collect(),
        oldest_write: times.into_iter().min(),
        boot: boot_id()?,
        daemon: vms.supervisor().daemon(),
    };
    write(session, record).await;
    Ok(())
}

pub async fn note_mute(session: &Session) {
    if let Some(record) = of_pair(session) {
        write(session, Record { is_mute: true, ..record }).await;
    }
}

/// The record of the images stays, because the VM may yet boot elsewhere from an older copy.
pub async fn note_decided(session: &Session) {
    let Some(record) = of_pair(session) else { return };
    if !record.images.is_empty() {
        write(session, Record { backup: None, ..record }).await;
    } else if let Err(error) = file(session).remove() {
        report(session, &error);
    }
}

/// A full disk must not end a pair. Without a record, a replaced primary's images count as newer.
async fn write(session: &Session, record: Record) {
    if let Err(error) = file(session).save(&record).await {
        report(session, &error);
    }
}

fn report(session: &Session, error: &NoteError) {
    Fallback::GuardMissing.report(session.vm.as_str(), rackferry_text::causes(error));
}

/// Notes that a primary with local disks lives, until this is dropped.
pub struct Witness {
    /// A slow disk must not make this agent doubt what it has seen itself.
    seen: watch::Receiver<SystemTime>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

impl Witness {
    pub fn start(session: &Arc<Session>) -> Self {
        let (sees, seen) = watch::channel(SystemTime::UNIX_EPOCH);
        let tasks = [
            tokio::spawn(observe(session.clone(), sees)),
            tokio::spawn(store(session.clone(), seen.clone())),
        ];
        Self { seen, _tasks: tasks.map(AbortOnDropHandle::new) }
    }

    /// When this agent or an earlier one last saw the pair's QEMU alive.
    pub fn last_seen(&self, session: &Session) -> io::Result<SystemTime> {
        Ok(fs::metadata(file(session).path())?.modified()?.max(*self.seen.borrow()))
    }
}

/// Whether the VM has a QEMU here. It is the pair's as long as the pair's note is there.
pub fn lives(session: &Session) -> bool {
    let vm = session.context.vms.get(session.vm.as_str());
    vm.is_ok_and(|vm| vm.process().is_some_and(|process| !process.has_ended()))
}

async fn observe(session: Arc<Session>, seen: watch::Sender<SystemTime>) {
    loop {
        let now = SystemTime::now();
        // The primary reports a note that cannot be read.
        let has_images = || session.note().ok().flatten().is_some_and(|it| !it.images.is_empty());
        if lives(&session) && has_images() {
            seen.send_replace(now);
        }
        sleep(WITNESS_EVERY).await;
    }
}

async fn store(session: Arc<Session>, mut seen: watch::Receiver<SystemTime>) {
    let mut has_failed = false;
    while seen.changed().await.is_ok() {
        let (path, at) = (file(&session).path().to_owned(), *seen.borrow_and_update());
        let touch = move || {
            let Some(record) = unless_missing(File::open(path))? else { return Ok(()) };
            record.set_modified(at).and_then(|()| record.sync_all())
        };
        let touched = spawn_blocking(touch).await.unwrap_or_else(|error| Err(error.into()));
        let had_failed = std::mem::replace(&mut has_failed, touched.is_err());
        if let Some(source) = touched.err().filter(|_| !had_failed) {
            report(&session, &NoteError { path: file(&session).path().to_owned(), source });
        }
    }
}
