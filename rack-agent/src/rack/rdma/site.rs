//! Lifecycle of the RDMA device: opens it, releases it when it is removed, and opens the next one.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use rackferry_agent_core::MigrationId;
use rackferry_dedup_index::{Digest, DomainId};
use rackferry_migrator::conn::{ConnError, Framed};
use rackferry_migrator::rack::{Fetched, Member, Rack, Reads};
use rackferry_migrator::receiver::lane::Awaited;
use rackferry_migrator::sender::lane::Lane;
use rackferry_rdma::RdmaError;
use rackferry_rdma::limits::PAGE_BYTES;
use rackferry_text::causes;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::{debug, info, warn};

use super::holder::Holder;
use super::lane::{self, RdmaLanes};
use super::opened::{OpenError, Opened};
use super::{Fabric, Settings};
use crate::metrics;
use crate::peer::Address;

/// Pause before a device is looked for again.
const REOPEN: Duration = Duration::from_secs(10);
/// How often a neighbour's right to read is looked at; [`Rack::may_fetch`] decides it.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The agent's RDMA. Without a device it does nothing, and neighbours are asked over their links.
#[derive(Debug, Default)]
pub struct Rdma {
    device: watch::Sender<Option<Arc<Opened>>>,
    /// Neighbours' connections so far.
    connections: AtomicU64,
    /// Queue pairs that neighbours read by.
    serving: AtomicU64,
    /// None unless RDMA may cross the core link.
    lanes: Option<RdmaLanes>,
    sends_disks: bool,
}

impl Rdma {
    /// Begins to use RDMA for the contents of this rack, unless it is off. `address` is the page
    /// server's. Must be called within a runtime.
    pub fn begin(settings: &Settings, address: IpAddr, rack: &Arc<Rack>) -> Option<Arc<Self>> {
        if settings.fabric == Fabric::Off {
            super::say_what_is_unused();
            return None;
        }
        let lanes = (settings.core != Fabric::Off).then(RdmaLanes::default);
        let rdma = Arc::new(Self { lanes, sends_disks: settings.core_disks, ..Self::default() });
        rack.set_reads(rdma.clone());
        tokio::spawn(keep(rdma.clone(), settings.clone(), address, rack.clone()));
        Some(rdma)
    }

    /// Whether disks may use a lane.
    pub fn sends_disks(&self) -> bool {
        self.sends_disks
    }

    /// The device, if there is one now.
    pub(super) fn opened(&self) -> Option<Arc<Opened>> {
        self.device.borrow().clone()
    }

    /// Waits until there is a device. Cancel safe.
    pub async fn ready(&self) {
        // The sender is `self`, so it cannot be gone.
        let _ = self.device.subscribe().wait_for(Option::is_some).await;
    }

    /// Serves a neighbour that reads, until its connection ends, the device is another, or VMs are
    /// no longer on their way to it.
    pub async fn serve(
        &self,
        rack: Arc<Rack>,
        host_id: u32,
        (reader, writer): Framed,
    ) -> Result<(), ConnError> {
        let mut device = self.device.subscribe();
        let opened = device.borrow_and_update().clone();
        let number = self.connections.fetch_add(1, Ordering::Relaxed);
        let holder = Holder::new(rack.clone(), host_id, number, opened, &self.serving);
        tokio::select! {
            ended = holder.run(reader, writer) => ended,
            _ = device.changed() => Ok(()),
            () = loses_its_right(&rack, host_id) => Ok(()),
        }
    }

    /// A lane for a session to `target`, its address and name; none if the session has to use TCP.
    /// Cancel safe.
    pub async fn open_lane(
        &self,
        rack: &Rack,
        id: (MigrationId, u8),
        target: Address<'_>,
    ) -> Option<Lane> {
        self.lanes.as_ref()?;
        lane::open(self.opened(), rack, id, target).await
    }

    /// Sets up the lane that the source of a migration has called for. Without RDMA over the core
    /// link it closes the connection.
    pub async fn accept_lane(&self, rack: &Rack, id: (MigrationId, u8), control: Framed) {
        if let (Some(lanes), Some(opened)) = (&self.lanes, self.opened()) {
            lanes.accept(opened, id, rack.own_host, control).await;
        }
    }

    /// The lane of a target session that begins.
    pub fn take_lane(&self, id: (MigrationId, u8)) -> Awaited {
        self.lanes.as_ref().map(|lanes| lanes.take(id)).unwrap_or_default()
    }

    /// Shows sizes to the metrics.
    pub fn sample(&self) {
        let opened = self.opened();
        let bytes = |pages: u32| u64::from(pages) * PAGE_BYTES as u64;
        let [arena, landing, fetching] = opened.map_or([0; 3], |opened| {
            let regions = [opened.arena.slots(), opened.ring.slots()].map(bytes);
            [regions[0], regions[1], opened.fetching() as u64]
        });
        metrics::rdma_sizes([arena, landing], [self.serving.load(Ordering::Relaxed), fetching]);
    }
}

/// Waits until no VM is on its way to a host, by the look at it now and then.
async fn loses_its_right(rack: &Rack, host_id: u32) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if !rack.may_fetch(host_id) {
            return;
        }
    }
}

impl Reads for Rdma {
    fn read<'a>(
        &'a self,
        rack: &'a Rack,
        holder: &'a Member,
        domain: DomainId,
        wanted: &'a mut Vec<(Digest, u64)>,
    ) -> BoxFuture<'a, Fetched> {
        Box::pin(async move {
            let Some(opened) = self.opened() else {
                metrics::rdma_fallback("no_device");
                return Fetched::default();
            };
            let reader = opened.reader(rack, holder);
            reader.read(&opened, rack, domain, wanted).await.unwrap_or_else(|why| {
                debug!(host = %holder.host, %why, "contents are fetched over the link");
                metrics::rdma_fallback(why.label());
                Fetched::default()
            })
        })
    }
}

/// Keeps a device open as long as there is one.
async fn keep(rdma: Arc<Rdma>, settings: Settings, address: IpAddr, rack: Arc<Rack>) {
    let mut said = false;
    loop {
        let with = settings.clone();
        let store = rack.clone();
        let opened = spawn_blocking(move || Opened::open(&with, address, &store)).await;
        match opened.map(|opened| opened.map(Arc::new)) {
            Ok(Ok(opened)) => {
                said = false;
                info!(
                    device = opened.device.name(),
                    address = %opened.device.gid(),
                    "contents of rack neighbours are read by RDMA"
                );
                rdma.device.send_replace(Some(opened.clone()));
                opened.device.gone().await;
                // The kernel waits until everything of it is closed.
                rdma.device.send_replace(None);
                warn!(
                    device = opened.device.name(),
                    "the RDMA device is gone; using TCP meanwhile"
                );
            }
            Ok(Err(error)) if !said => {
                said = true;
                match error {
                    OpenError::Rdma(error @ RdmaError::NoDevice { .. }) => {
                        info!(error = %causes(&error), "RDMA is not available: pages of rack neighbours come over TCP");
                    }
                    error => {
                        warn!(error = %causes(&error), "RDMA is not available: pages of rack neighbours come over TCP")
                    }
                }
            }
            Ok(Err(error)) => debug!(error = %causes(&error), "still no RDMA"),
            Err(error) => tracing::error!(%error, "opening an RDMA device"),
        }
        tokio::time::sleep(REOPEN).await;
    }
}
