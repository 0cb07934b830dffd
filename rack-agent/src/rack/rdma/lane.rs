//! Sets up the lane of a session: a queue pair by which its target READs pages over the core link,
//! and a connection beside it.
//!
//! Each lane has a ring and a protection domain of its own at the source, so a target can read the
//! pages of its own VM only.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use parking_lot::Mutex;
use rackferry_agent_core::MigrationId;
use rackferry_migrator::conn::{self, Framed};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::lane::{Awaited, Lane as Incoming, RingReader};
use rackferry_migrator::sender::lane::{Lane as Outgoing, Ring};
use rackferry_migrator_protocol::frame::{ArenaRegion, Kind, RdmaOffer, RdmaReady, Role};
use rackferry_rdma::{FetchingSetup, RdmaError, Region, ServingSetup};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::holder::{checked, told};
use super::opened::Opened;
use super::reader::remote;
use super::ring::SourceRing;
use crate::metrics;
use crate::peer::{Address, CallError, Dialer};

/// A source that has no lane by then uses TCP.
const SET_UP: Duration = Duration::from_secs(5);
/// How long a target keeps a lane for a session that has not begun: longer than a source waits for
/// both.
const UNUSED: Duration = Duration::from_secs(30);

/// A migration and one of its pipelines or disks; 0 is the session's own connection.
type Key = (MigrationId, u8);

/// RdmaLanes whose sessions have not begun. Held for look-ups only.
#[derive(Debug, Default)]
pub(super) struct RdmaLanes(Mutex<HashMap<Key, oneshot::Receiver<Incoming>>>);

impl RdmaLanes {
    /// The lane of a session that begins.
    pub(super) fn take(&self, id: Key) -> Awaited {
        self.0.lock().remove(&id).map_or(Awaited::None, Awaited::Coming)
    }

    /// Sets up the lane that a source has called for, and keeps it for its session.
    pub(super) async fn accept(
        &self,
        opened: Arc<Opened>,
        id: Key,
        own_host: u32,
        mut control: Framed,
    ) {
        let (set_up, coming) = oneshot::channel();
        // Before the source hears anything: its session may begin as soon as it has answered.
        self.0.lock().insert(id, coming);
        let answered = timeout(UNUSED, offer(&opened, own_host, &mut control)).await;
        match answered.context("the source does not answer").flatten() {
            Ok((setup, ready)) => {
                // The source posts batches from now on. Without a queue pair it sends them again.
                let ring = connect(&opened, id.0, setup, ready);
                let ring = ring.inspect_err(|error| not_set_up(id.0, error)).ok();
                let _ = set_up.send(Incoming { ring, control });
            }
            Err(error) => {
                not_set_up(id.0, &error);
                drop((set_up, control));
            }
        }
        // The kernel removes no device that is still open.
        drop(opened);
        sleep(UNUSED).await;
        self.0.lock().remove(&id);
    }
}

async fn offer(
    opened: &Opened,
    own_host: u32,
    (reader, writer): &mut Framed,
) -> anyhow::Result<(FetchingSetup, RdmaReady)> {
    let setup = FetchingSetup::new(&opened.landing)?;
    conn::accept(writer, own_host).await?;
    let mut payload = Vec::new();
    RdmaOffer { request: 0, end: told(setup.local()) }.encode(&mut payload);
    writer.send(Kind::RdmaOffer, &[&payload]).await?;
    let got = reader.next(&mut payload).await?;
    ensure!(got == Kind::RdmaReady, "the source has sent {got:?}");
    Ok((setup, RdmaReady::decode(&payload)?))
}

fn connect(
    opened: &Opened,
    id: MigrationId,
    setup: FetchingSetup,
    ready: RdmaReady,
) -> anyhow::Result<Box<dyn RingReader>> {
    let (end, regions) = ready.arena.map_err(|why| anyhow!("the source refuses: {why}"))?;
    let fetching = setup.connect(&checked(&end)?, remote(&regions)?)?;
    Ok(Box::new(SourceRing::new(opened, id, fetching)?))
}

/// Sets up a lane to the target of a migration; none if the session has to use TCP. Cancel safe.
pub(super) async fn open(
    opened: Option<Arc<Opened>>,
    rack: &Rack,
    id: Key,
    target: Address<'_>,
) -> Option<Outgoing> {
    let lane = async { call(opened.context("this host has no device")?, rack, id, target).await };
    let lane = timeout(SET_UP, lane).await.context("the target does not answer").flatten();
    lane.inspect_err(|error| not_set_up(id.0, error)).ok()
}

async fn call(
    opened: Arc<Opened>,
    rack: &Rack,
    (id, pipeline): Key,
    to: Address<'_>,
) -> anyhow::Result<Outgoing> {
    let role = Role::Lane { migration_id: id.to_string(), pipeline };
    let dialer = Dialer { host_id: rack.own_host, tls: rack.tls.as_ref(), ..Dialer::default() };
    let (mut reader, mut writer) = match dialer.call(to, role).await {
        Err(CallError::Conn(error)) if error.is_hang_up() => {
            bail!("{} has no device, or no rdma.core in its settings", to.host)
        }
        call => call?.into_framed(),
    };
    let mut payload = Vec::new();
    let got = reader.next(&mut payload).await?;
    ensure!(got == Kind::RdmaOffer, "the target has sent {got:?}");
    let offer = RdmaOffer::decode(&payload)?;
    let ring = Arc::new(Ring::new()?);
    let device = opened.device.clone();
    let memory = ring.clone();
    let register = move || {
        let domain = device.domain()?;
        Ok::<_, RdmaError>((Region::of_file(&domain, memory.as_fd())?, ServingSetup::new(&domain)?))
    };
    let (region, setup) = spawn_blocking(register).await??;
    let end = told(setup.local());
    let place = setup.offer(&region)?;
    let serving = setup.connect(&checked(&offer.end)?)?;
    let place = ArenaRegion { base: place.base(), slots: place.slots(), key: place.rkey() };
    payload.clear();
    RdmaReady { request: offer.request, arena: Ok((end, vec![place])) }.encode(&mut payload);
    writer.send(Kind::RdmaReady, &[&payload]).await?;
    let readable = tokio::spawn(async move {
        serving.device().gone().await;
        drop((serving, region));
    });
    Ok(Outgoing { ring, control: (reader, writer), readable: AbortOnDropHandle::new(readable) })
}

fn not_set_up(id: MigrationId, error: &anyhow::Error) {
    info!(%id, why = format!("{error:#}"), "no RDMA over the core link; using TCP");
    metrics::rdma_core_fallback("not_set_up");
}
