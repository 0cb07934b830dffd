//! Driver for QEMU's machine protocol (QMP), from QEMU 7.2 on.
//!
//! One task owns the socket, [`Qmp`] is a handle to it that may be cloned and given up at any time:
//! a caller that stops waiting (a QEMU in its completion phase holds its big lock and answers no
//! command) leaves the connection intact, its late answer is dropped.
//!
//! Commands and their arguments are types of the crate `qapi`, listed in `commands`. The connection,
//! the errors and the answers are our own: `qapi` knows only those of one QEMU, closes its connection
//! on an unknown event or value, and breaks it when a command is given up.

mod answers;
mod checkpoint;
mod commands;
mod connection;
mod cpu;
mod devices;
mod error;
mod event;
mod give;
mod hardware;
mod hold;
mod images;
mod latch;
mod mirror;
mod names;
mod notes;
mod redirect;
mod relay;
mod rollback;
mod settings;
mod source;
mod target;
mod types;
mod write_limit;

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::TryFutureExt;
use qapi::qmp::qmp_capabilities;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub use checkpoint::LentFile;
pub use cpu::{CpuDefinition, Expansion, cpu_questions};
pub use error::{Obstacle, QmpError};
pub use event::Event;
pub use hardware::Topology;
pub use hold::{Accelerator, Rest};
pub use images::{Bitmap, ImageFacts};
pub use latch::Latch;
pub use mirror::WritableDisk;
pub use names::FdSets;
pub use redirect::Netdev;
pub use settings::MigrationSettings;
pub use source::{SourceCaps, SourceFacts};
pub use types::{MigrationInfo, MigrationStatus, QemuVersion, RamInfo, RunState, Valve};

use commands::Command;
use connection::{Connection, Ends, Request};

/// How long a command may take unless [`Qmp::within`] says otherwise.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two looks when events do not tell: the first after an event, and the longest.
const FIRST_POLL: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Longest wait for one answer while polling, so that one hung query does not eat the whole
/// deadline.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Handle to one QEMU's monitor. Clones share the connection, which closes with the last of them.
#[derive(Clone, Debug)]
pub struct Qmp {
    shared: Arc<Shared>,
    timeout: Duration,
    files: FdSets,
}

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    version: QemuVersion,
    peer_pid: Option<u32>,
    next_id: AtomicU64,
    ends: Ends,
}

impl Qmp {
    /// Connects to the QMP unix socket and negotiates, within [`DEFAULT_TIMEOUT`].
    ///
    /// Cancel safe: nothing is left behind.
    ///
    /// # Errors
    /// The socket is not there, another client holds the monitor, or it does not speak QMP.
    pub async fn connect(path: impl AsRef<Path>) -> Result<Self, QmpError> {
        let path = path.as_ref();
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        let failed = |source| QmpError::Connect { path: path.to_owned(), source };
        let stream = UnixStream::connect(path).await.map_err(failed)?;
        let peer_pid =
            stream.peer_cred().ok().and_then(|peer| peer.pid()).and_then(|pid| pid.try_into().ok());
        let greeted = timeout_at(deadline, Connection::greet(stream)).await;
        let (connection, version) = greeted.map_err(|_| QmpError::NoGreeting {
            path: path.to_owned(),
            waited: DEFAULT_TIMEOUT,
        })??;
        let qmp = Self::new(path.to_owned(), version, peer_pid, connection.spawn());
        qmp.execute(qmp_capabilities { enable: None }).await?;
        Ok(qmp)
    }

    /// Negotiates on a monitor that libvirt may have left in mid-command, which has ended when this
    /// returns. Nothing has a time limit.
    pub async fn take_over(stream: UnixStream, path: &Path) -> Result<Self, QmpError> {
        let (connection, version) = Connection::greet(stream).await?;
        let qmp =
            Self::new(path.to_owned(), version, None, connection.spawn()).within(Duration::MAX);
        match qmp.execute(qmp_capabilities { enable: None }).await {
            // The command that libvirt has left may have been this one.
            Ok(()) | Err(QmpError::Refused { .. }) => Ok(qmp),
            Err(error) => Err(error),
        }
    }

    fn new(path: PathBuf, version: QemuVersion, peer_pid: Option<u32>, ends: Ends) -> Self {
        let shared = Arc::new(Shared { path, version, peer_pid, next_id: AtomicU64::new(0), ends });
        Self { shared, timeout: DEFAULT_TIMEOUT, files: FdSets::default() }
    }

    /// Like [`Qmp::connect`], trying again until `timeout` is over: for a QEMU that is starting.
    ///
    /// Cancel safe.
    pub async fn connect_within(
        path: impl AsRef<Path>,
        timeout: Duration,
    ) -> Result<Self, QmpError> {
        let deadline = Instant::now() + timeout;
        let path = path.as_ref();
        loop {
            let attempt = timeout_at(deadline, Self::connect(path)).await.unwrap_or_else(|_| {
                Err(QmpError::NoGreeting { path: path.to_owned(), waited: timeout })
            });
            match attempt {
                Ok(qmp) => return Ok(qmp),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => sleep(Duration::from_millis(10)).await,
            }
        }
    }

    /// The same connection with another time limit for each command.
    #[must_use]
    pub fn within(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The same connection to a QEMU that knows these files by number: its errors name their paths.
    #[must_use]
    pub fn naming(self, files: FdSets) -> Self {
        Self { files, ..self }
    }

    /// The files that this QEMU knows by number.
    #[must_use]
    pub fn files(&self) -> &FdSets {
        &self.files
    }

    /// Version from the greeting.
    #[must_use]
    pub fn version(&self) -> QemuVersion {
        self.shared.version
    }

    /// Path this handle was connected to.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.shared.path
    }

    /// Process that listens at the socket, from the kernel: QEMU itself, or the process that gave
    /// it the socket.
    #[must_use]
    pub fn peer_pid(&self) -> Option<u32> {
        self.shared.peer_pid
    }

    /// Events from now on, closed with the connection. A receiver that falls behind by more than
    /// 256 is told so and must query.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.shared.ends.events.resubscribe()
    }

    /// True once the connection is lost; every command fails from then on.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.shared.ends.closed.borrow().is_some()
    }

    /// Waits until the connection is lost and says why. Cancel safe.
    pub async fn closed(&self) -> Arc<str> {
        let mut closed = self.shared.ends.closed.clone();
        let reason = closed.wait_for(Option::is_some).await;
        reason.ok().and_then(|reason| reason.clone()).unwrap_or_else(|| "task ended".into())
    }

    /// Runs a command that returns nothing.
    fn execute(&self, command: impl Into<Command>) -> impl Future<Output = Result<(), QmpError>> {
        self.call::<answers::Empty>(command).map_ok(drop)
    }

    /// Runs one command. This is no `async fn`, which would keep `qapi`'s large types in its future.
    ///
    /// Cancel safe for the connection; QEMU may still carry the command out.
    fn call<T: DeserializeOwned>(
        &self,
        command: impl Into<Command>,
    ) -> impl Future<Output = Result<T, QmpError>> {
        self.call_with(command.into(), None)
    }

    /// Runs one command, with which QEMU may be given a descriptor.
    async fn call_with<T: DeserializeOwned>(
        &self,
        command: Command,
        fd: Option<OwnedFd>,
    ) -> Result<T, QmpError> {
        let name = command.name();
        let value = self.exchange(command, fd).await?;
        serde_json::from_value(value).map_err(|source| QmpError::Answer { command: name, source })
    }

    /// Sends a command and waits for its answer. It is not generic, so that it is compiled once.
    async fn exchange(&self, command: Command, fd: Option<OwnedFd>) -> Result<Value, QmpError> {
        let id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
        let (command, line) = (command.name(), command.line(Some(id)).into_bytes());
        let (reply, answer) = oneshot::channel();
        let request = Request { id, line, fd, reply };
        self.shared.ends.requests.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => QmpError::Busy { command },
            mpsc::error::TrySendError::Closed(_) => self.lost(),
        })?;
        let answer = timeout(self.timeout, answer)
            .await
            .map_err(|_| QmpError::Timeout { what: command, waited: self.timeout })?;
        answer.map_err(|_| self.lost())?.map_err(|refusal| QmpError::Refused {
            command,
            class: refusal.class,
            desc: self.files.explain(&refusal.desc),
        })
    }

    fn lost(&self) -> QmpError {
        let reason = self.shared.ends.closed.borrow().clone();
        QmpError::Closed { reason: reason.unwrap_or_else(|| "connection task ended".into()) }
    }

    /// Calls `look` on every event, and after each of them again: 1 ms later at first, 50 ms in the
    /// end; not every state has an event, and a stopped VM waits. Queries that time out are
    /// repeated, so a QEMU that hangs for a while is waited for.
    async fn wait_until<T, F>(
        &self,
        what: &'static str,
        limit: Duration,
        look: impl Fn(Qmp) -> F,
    ) -> Result<T, QmpError>
    where
        F: Future<Output = Result<Option<T>, QmpError>>,
    {
        let deadline = Instant::now() + limit;
        let mut events = self.events();
        let short = self.within(POLL_TIMEOUT.min(limit));
        let waited = async {
            let mut pause = FIRST_POLL;
            loop {
                match look(short.clone()).await {
                    Ok(Some(found)) => return Ok(found),
                    Ok(None) | Err(QmpError::Timeout { .. } | QmpError::Busy { .. }) => {}
                    Err(error) => return Err(error),
                }
                pause = match timeout(pause, events.recv()).await {
                    Ok(Err(broadcast::error::RecvError::Closed)) => return Err(self.lost()),
                    Ok(_) => FIRST_POLL,
                    Err(_) => POLL_INTERVAL.min(pause * 2),
                };
            }
        };
        let result = timeout_at(deadline, waited).await;
        result.unwrap_or(Err(QmpError::Timeout { what, waited: limit }))
    }
}

#[cfg(test)]
pub(crate) mod tests;
