//! How many pipelines a leaving VM gets, and those that wait for their sessions at a target.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::thread::available_parallelism;

use parking_lot::Mutex;
use procfs::{Current, LoadAverage};
use rackferry_agent_core::MigrationId;
use rackferry_migrator::conn::{self, ConnError, Framed};
use rackferry_migrator_protocol::session::pipelines::{CORES, MOST, count};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Bytes per second of a network card that reports no speed: 10 Gbit/s.
const USUAL_CARD: f64 = 1.25e9;
/// Pipelines of all leaving VMs together: half of `admission.connections_per_identity`.
const PER_HOST: u32 = 64;

/// By migration and number: where to ask for the connection.
type Parked = BTreeMap<(MigrationId, u8), oneshot::Sender<oneshot::Sender<Framed>>>;

#[derive(Debug)]
pub struct Pipelines {
    /// Cores that no pipeline has. The load average shows new ones too late.
    unused: Arc<Semaphore>,
    parked: Mutex<Parked>,
}

impl Default for Pipelines {
    fn default() -> Self {
        let unused = Arc::new(Semaphore::new(cores().min(PER_HOST * CORES) as usize));
        Self { unused, parked: Mutex::default() }
    }
}

impl Pipelines {
    /// The number for a VM on its way to `target`, within a `limit` of bytes per second; with their cores.
    pub fn reserve(
        &self,
        memory_bytes: u64,
        target: &str,
        limit: Option<u64>,
    ) -> (u8, Option<OwnedSemaphorePermit>) {
        let load = LoadAverage::current().map_or(0, |load| load.one as u32);
        let free = cores().saturating_sub(load).min(self.unused.available_permits() as u32);
        if count(memory_bytes, free, f64::INFINITY) == 0 {
            return (0, None);
        }
        let link = card_rate(target).unwrap_or(USUAL_CARD).min(limit.unwrap_or(u64::MAX) as f64);
        let count = count(memory_bytes, free, link);
        let cores = self.unused.clone().try_acquire_many_owned(u32::from(count) * CORES);
        cores.map_or((0, None), |cores| (count, Some(cores)))
    }

    /// Keeps a connection until its session begins, or its source closes it.
    pub async fn park(
        &self,
        key: (MigrationId, u8),
        mut framed: Framed,
        own_host: u32,
    ) -> Result<(), ConnError> {
        let (ask, asked) = oneshot::channel();
        let mut payload = Vec::new();
        self.parked.lock().retain(|_, ask| !ask.is_closed());
        // First: the session may begin as soon as the source has the answer.
        self.parked.lock().insert(key, ask);
        conn::accept(&mut framed.1, own_host).await?;
        tokio::select! {
            // No frame is lost: the source sends none before its session is accepted.
            early = framed.0.next(&mut payload) => early.map(drop),
            Ok(session) = asked => session.send(framed).map_err(|_| ConnError::Closed),
        }
    }

    /// To be called before the session is accepted.
    pub async fn take(&self, id: MigrationId) -> Vec<(u8, Framed)> {
        let mut all = Vec::new();
        for number in 1..=MOST {
            let Some(ask) = self.parked.lock().remove(&(id, number)) else { continue };
            let (session, framed) = oneshot::channel();
            // The source notices one that has closed.
            if ask.send(session).is_ok()
                && let Ok(framed) = framed.await
            {
                all.push((number, framed));
            }
        }
        all
    }
}

fn cores() -> u32 {
    available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// Bytes per second of the device whose address is used towards `target`. Sends nothing.
fn card_rate(target: &str) -> Option<f64> {
    let target: std::net::SocketAddr = target.parse().ok()?;
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    let own = socket.connect(target).and_then(|()| socket.local_addr()).ok()?.ip();
    let device = nix::ifaddrs::getifaddrs().ok()?.find(|device| {
        device.address.is_some_and(|address| match own {
            IpAddr::V4(own) => address.as_sockaddr_in().is_some_and(|it| it.ip() == own),
            IpAddr::V6(own) => address.as_sockaddr_in6().is_some_and(|it| it.ip() == own),
        })
    })?;
    let speed =
        fs::read_to_string(format!("/sys/class/net/{}/speed", device.interface_name)).ok()?;
    Some(f64::from(speed.trim().parse::<std::num::NonZeroU32>().ok()?.get()) * 1e6 / 8.0)
}
