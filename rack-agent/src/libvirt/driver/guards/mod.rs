//! Guards shield a migrating or protected domain from libvirt's next daemon (decision 113), and from
//! other clients. They are processes, to outlive the agent, and the agent replaces one that dies.
//!
//! A guard's standard output is a locked file in its VM's folder. So there is at most one of each
//! kind, and every agent can see whether it lives.

pub(super) mod definition;
pub mod lock;
pub mod monitor;
pub mod names;
pub mod start;
pub mod status;

use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, call};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::host::process::OWN_PROGRAM;
use crate::host::scope;
use crate::libvirt::status_file;
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{LocalRole, Side, VmDir};

const NAME: &std::ffi::CStr = c"rackferry-keep";
/// The holders of a guard's two lock files: its process, and an agent that has adopted it. Released
/// agents use these names too.
const PROCESS: &str = "keeper";
const WATCHER: &str = "watcher";
/// Between two attempts to start a guard. Each failure doubles it.
const AGAIN: Duration = Duration::from_millis(50);
const AGAIN_MAX: Duration = Duration::from_secs(10);
/// A step that libvirt has not done by then is given up.
const DONE_WITHIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
struct Kind {
    name: &'static str,
    failure: Fallback,
    /// By the VM's folder and libvirt's status file. True if that is unknown.
    is_needed: fn(&VmDir, &Path) -> bool,
}

/// The guard of one kind for one domain, whether its process lives or not.
#[derive(Clone, Debug)]
pub struct Guard {
    kind: Kind,
    vm: String,
    dir: VmDir,
    status: PathBuf,
    /// One of its processes has given up, so the next may do so too.
    has_failed: Arc<AtomicBool>,
    /// The connection, to libvirt or to the agent, that each of its processes gets, if any.
    connection: Option<Arc<OwnedFd>>,
}

/// Watches the guards of an earlier agent.
pub(super) fn adopt(domain: &Domain, dir: &VmDir, standing: &LocalRole) -> io::Result<()> {
    let guard = match standing.mark.map(|mark| mark.side) {
        _ if dir.lacks_pages() => Guard::new(monitor::KIND, domain, dir),
        Some(Side::Source) => {
            let guard = Guard::new(status::KIND, domain, dir);
            // This comes first, because a new guard would hide that there was none.
            if note::mark_if_unproven(dir, standing, guard.runs())? {
                let why = "neither a note nor a guard proves how far its migration has come";
                Fallback::SourceUnproven.report(&domain.name, why);
            }
            guard
        }
        _ => return Ok(()),
    };
    tokio::spawn(async move {
        // An adoption is repeated for as long as its domain does not answer.
        match guard.lock(WATCHER) {
            Ok(Some(_lock)) => guard.supervise(Ok(None)).await,
            Ok(None) => {}
            Err(error) => guard.kind.failure.report(&guard.vm, error),
        }
    });
    Ok(())
}

async fn within(step: impl Future<Output = Result<()>>) -> Result<()> {
    timeout(DONE_WITHIN, step).await.context("libvirt does not answer")?
}

/// Connects anew, because libvirt may have restarted since the last step of a guard.
async fn find(name: &str) -> Result<(Client, Domain)> {
    let client = Client::connect_here().await?;
    let domain = client.call(call::lookup(name)).await?;
    Ok((client, domain))
}

impl Guard {
    fn new(kind: Kind, domain: &Domain, dir: &VmDir) -> Self {
        Self {
            kind,
            vm: domain.name.clone(),
            dir: dir.clone(),
            status: status_file(domain),
            has_failed: Arc::default(),
            connection: None,
        }
    }

    /// Whether its process is known to live, and can be relied on.
    pub(super) fn runs(&self) -> bool {
        !self.has_failed.load(Ordering::SeqCst) && matches!(self.lock(PROCESS), Ok(None))
    }

    /// None if such a holder has the lock already.
    fn lock(&self, holder: &str) -> io::Result<Option<File>> {
        let path = self.dir.path().join(format!("{}-{holder}.lock", self.kind.name));
        let file = File::options().create(true).append(true).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// None if it runs already.
    fn spawn(&self, input: Stdio) -> io::Result<Option<Child>> {
        let Some(lock) = self.lock(PROCESS)? else { return Ok(None) };
        let of = self.kind.name;
        // An upgrade may have replaced the program's file.
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("rackferry-keep").arg(format!("keep-{of}"));
        command.arg(self.dir.path()).arg(&self.status);
        let child = command.stdin(input).stdout(lock).process_group(0).spawn()?;
        if let Some(pid) = child.id() {
            info!(vm = self.vm, of, pid, "a guard is started");
            tokio::spawn(scope::for_guard(of, pid));
        }
        Ok(Some(child))
    }

    fn spawn_again(&self) -> io::Result<Option<Child>> {
        let connection = self.connection.as_deref().map(OwnedFd::try_clone).transpose()?;
        self.spawn(connection.map_or_else(Stdio::null, Stdio::from))
    }

    /// Starts it again whenever it is missing, until it is not needed or QEMU has ended.
    async fn supervise(self, mut spawned: io::Result<Option<Child>>) {
        let Kind { failure, is_needed, .. } = self.kind;
        let qemu = match self.dir.process() {
            Ok(Some(qemu)) => qemu,
            Ok(None) => return,
            Err(error) => return failure.report(&self.vm, error),
        };
        let mut pause = AGAIN;
        loop {
            if let Err(error) = self.ended(spawned).await {
                failure.report(&self.vm, error);
                pause = AGAIN_MAX.min(2 * pause);
            }
            sleep(pause).await;
            // A detached domain has no folder.
            if qemu.has_ended() || !self.dir.may_exist() || !is_needed(&self.dir, &self.status) {
                return;
            }
            if self.connection.as_ref().is_some_and(|it| !lock::is_open(it.as_fd())) {
                return;
            }
            spawned = self.spawn_again();
        }
    }

    async fn ended(&self, spawned: io::Result<Option<Child>>) -> Result<()> {
        if let Some(mut child) = spawned? {
            let end = child.wait().await?;
            self.has_failed.fetch_or(matches!(end.code(), Some(1..)), Ordering::SeqCst);
            ensure!(end.success(), "its guard has ended with {end}");
        }
        Ok(())
    }
}
