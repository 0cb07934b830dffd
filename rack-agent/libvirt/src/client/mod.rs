//! A connection to libvirt's daemon on this host.

mod connection;
mod error;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, oneshot};
use tokio::time::timeout;

use crate::wire::{Call, Domain, DomainState, Event, Fault, Header, Kind, Packet, call};

pub use connection::Attachment;
pub use error::Error;

/// Where the daemon listens: the modular one, then the one for everything.
pub const SOCKETS: [&str; 2] = ["/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"];
/// The driver of system-wide QEMU domains.
const URI: &str = "qemu:///system";
const CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// A connection. Clones share it; it closes with the last of them, and libvirt ends what depends on
/// it.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    serial: AtomicU32,
    connection: connection::Connection,
}

impl Shared {
    /// A call's packet, and where its answer will come; none if the connection is lost.
    fn register<A>(&self, call: &Call<A>) -> Option<(Packet, oneshot::Receiver<Packet>)> {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        let Call { program, procedure, .. } = *call;
        let header = Header { program, procedure, kind: Kind::Call, serial, failed: false };
        Some((
            Packet { header, payload: call.arguments.clone() },
            self.connection.waiting.add(serial)?,
        ))
    }
}

impl Drop for Shared {
    /// libvirt logs an error for a connection that ends unannounced. With an abandoned call it still
    /// ends at once, so that the call is not sent late.
    fn drop(&mut self) {
        if self.connection.waiting.is_idle()
            && !self.connection.waiting.is_shared.load(Ordering::SeqCst)
            && let Ok(runtime) = Handle::try_current()
            && let Some((packet, answer)) = self.register(&call::close())
            && self.connection.packets.try_send((packet, None)).is_ok()
        {
            let open =
                (self.connection.packets.clone(), std::mem::take(&mut self.connection.tasks));
            runtime.spawn(async move {
                let _open = open;
                timeout(CLOSE_WITHIN, answer).await
            });
        }
    }
}

impl Client {
    /// Connects to the first daemon of [`SOCKETS`] that there is.
    pub async fn connect_here() -> Result<Self, Error> {
        let [modular, monolithic] = SOCKETS.map(Path::new);
        match Self::connect(modular).await {
            Err(Error::NoDaemon { .. }) => Self::connect(monolithic).await,
            connected => connected,
        }
    }

    /// Connects to the daemon behind a socket.
    pub async fn connect(path: &Path) -> Result<Self, Error> {
        let no_daemon =
            |source| Error::NoDaemon { path: path.to_owned(), source: Arc::new(source) };
        let stream = UnixStream::connect(path).await.map_err(no_daemon)?;
        let connection = connection::start(stream).map_err(no_daemon)?;
        let shared = Shared { path: path.to_owned(), serial: AtomicU32::new(1), connection };
        let client = Self { shared: Arc::new(shared) };
        // 0: no proof is asked for.
        if client.call(call::auth_list()).await?.iter().any(|way| *way != 0) {
            return Err(Error::Authentication { path: path.to_owned() });
        }
        client.call(call::open(URI)).await?;
        if client.call(call::supports_keep_alive()).await? {
            client.shared.connection.waiting.ask_for_life();
        }
        Ok(client)
    }

    /// Connects again to the same daemon, which may have been started anew.
    pub async fn again(&self) -> Result<Self, Error> {
        Self::connect(&self.shared.path).await
    }

    /// Gives the socket, for another process to keep open. The connection then outlives this client,
    /// unless it is lost before. That process must not read from the socket.
    pub fn share(&self) -> io::Result<OwnedFd> {
        let socket = self.shared.connection.socket.try_clone()?;
        self.shared.connection.waiting.is_shared.store(true, Ordering::SeqCst);
        Ok(socket)
    }

    /// Lets a shared connection close with this client again.
    pub fn unshare(&self) {
        self.shared.connection.waiting.is_shared.store(false, Ordering::SeqCst);
    }

    /// Has libvirt do something. Many calls may be under way at once; libvirt takes up to five of
    /// one connection.
    ///
    /// Cancel safe for the connection; libvirt may still carry the call out.
    pub async fn call<A>(&self, call: Call<A>) -> Result<A, Error> {
        self.call_with(call, None).await
    }

    /// Like [`Client::call`].
    pub async fn call_with<A>(
        &self,
        call: Call<A>,
        attachment: Option<Attachment>,
    ) -> Result<A, Error> {
        let shared = &self.shared;
        let lost = || self.lost(call.name);
        let (packet, answer) = shared.register(&call).ok_or_else(lost)?;
        shared.connection.packets.send((packet, attachment)).await.map_err(|_| lost())?;
        let Packet { header, payload } = answer.await.map_err(|_| lost())?;
        let unclear = |source| Error::Answer { call: call.name, source };
        if header.failed {
            let fault = Fault::read(&payload).map_err(unclear)?;
            return Err(Error::Refused { call: call.name, fault });
        }
        call.answer(&payload).map_err(unclear)
    }

    /// What a domain does; none if libvirt does not know it.
    pub async fn state(&self, domain: &Domain) -> Result<Option<DomainState>, Error> {
        match self.call(call::state(domain)).await {
            Err(error) if error.is_no_domain() => Ok(None),
            standing => standing.map(Some),
        }
    }

    /// Waits for what is under way and may change a domain's state: a command such as `virsh resume`,
    /// or the recovery by a new daemon.
    pub async fn wait_for_commands(&self, domain: &Domain) -> Result<(), Error> {
        match self.call(call::memory_statistics(domain)).await {
            // The domain is off, or its balloon has failed.
            Err(Error::Refused { fault, .. }) if !Fault::NO_TURN.contains(&fault.code) => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// What happens to domains from now on. Nothing comes before [`call::subscribe`] was called.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.shared.connection.events.resubscribe()
    }

    /// Waits until the connection is lost, and says why. Cancel safe.
    pub async fn closed(&self) -> Arc<str> {
        let mut closed = self.shared.connection.closed.clone();
        let why = closed.wait_for(Option::is_some).await;
        why.ok().and_then(|why| why.clone()).unwrap_or_else(|| "it was closed".into())
    }

    /// The connection is lost: every call fails from now on.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.shared.connection.closed.borrow().is_some()
    }

    fn lost(&self, call: &'static str) -> Error {
        let why = self.shared.connection.closed.borrow().clone();
        Error::Lost { call, why: why.unwrap_or_else(|| "it was closed".into()) }
    }
}
