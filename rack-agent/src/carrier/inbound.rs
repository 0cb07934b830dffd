//! Connects another agent to a QEMU of this host that awaits a migration, and to nothing else.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_migrator::carrier::Inbound;
use rackferry_migrator::conn::Framed;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::Placed;
use rackferry_migrator_protocol::frame::{FromTarget, Kind, Listener};
use rackferry_model::Side;
use rackferry_model::carrier::CARRIED;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::info;

use super::refusal::{self, NoMigration};
use super::shared::Shared;
use super::sockets;
use crate::host::addresses::own_addresses;
use crate::metrics::{Fallback, Meter};
use crate::peer::Call;
use crate::rack::Guest;
use crate::rack::images::{Arrival, OfferedDisks};
use crate::vm::foreign::ForeignQemu;

const ANSWER: Duration = Duration::from_secs(10);

/// A connection to a QEMU, whose network disks serve their blocks as long as it lasts.
type Connected = (Listener, TcpStream, Option<Placed>, Option<Arc<OfferedDisks>>);

pub(super) async fn receive(
    shared: &Shared,
    rack: Arc<Rack>,
    session: u64,
    to: SocketAddr,
    framed: Framed,
) -> Result<()> {
    let mut call = shared.peers.accept(framed).await?;
    let (Listener { name: vm, pid, .. }, stream, placed, _disks) =
        match connect(shared, &rack, session, to, &mut call).await {
            Ok(connected) => connected,
            Err(why) => {
                return send(&mut call, &refusal::encode(&why)).await.and(Err(why));
            }
        };
    let _moving = shared.memories.traffic.begin();
    let mut meter = Meter::new(Side::Target);
    let memory = placed.as_ref().map(|placed| placed.id);
    let mut inbound = Inbound::start(call.into_framed(), rack.clone(), session, placed);
    shared.peers.tenancy().arrives(&vm, inbound.watch_dedup());
    let arrival = Arrival { rack: rack.clone(), vm: vm.clone(), pid, session };
    shared.images.follow(arrival, &mut inbound, sockets::connect(to));
    let result = inbound.run(stream).await;
    meter.read(&inbound.counters().totals());
    memory.into_iter().for_each(|id| rack.store.runs(id));
    let checksum = result?;
    info!(vm, session, checksum, "carried");
    if inbound.is_unlocated() {
        Fallback::CarriedMemoryUnread.report(&vm, "its pages were not found in QEMU's memory");
    }
    Ok(())
}

async fn connect(
    shared: &Shared,
    rack: &Arc<Rack>,
    session: u64,
    to: SocketAddr,
    call: &mut Call,
) -> Result<Connected> {
    // It may belong to a migration that is under way.
    ensure!(!shared.connections.is_closed() || shared.connections.len() > 1, "it is stopping");
    ensure!(session / CARRIED == 1, "{session} is not the session of a carrier");
    ensure!(shared.settings.ports.contains(&to.port()), "carrier.ports lacks port {}", to.port());
    ensure!(own_addresses()?.contains(&to.ip()), "its host does not have this address");
    let memories = shared.memories.clone();
    let find = move || {
        let qemu = ForeignQemu::listening(to)?.context(NoMigration)?;
        let listener =
            Listener { pid: qemu.pid(), name: qemu.name.clone(), uuid: qemu.uuid.clone() };
        anyhow::Ok((listener, memories.of_foreign(qemu, Some(session))))
    };
    let (listener, placed) = spawn_blocking(find).await??;
    send(call, &FromTarget::Listener(listener.clone())).await?;
    // Until then the source may go the stock way, and QEMU takes any connection for the migration.
    call.receive(Kind::Go, ANSWER).await?;
    let guest = Guest::foreign(&listener.name, &listener.uuid);
    let disks = shared.images.offer_network_disks(rack, guest, &listener.uuid);
    let stream =
        timeout(ANSWER, sockets::connect_here(to)).await?.context("cannot connect to QEMU")?;
    send(call, &FromTarget::Running).await?;
    Ok((listener, stream, placed, disks))
}

async fn send(call: &mut Call, frame: &FromTarget) -> Result<()> {
    let mut payload = Vec::new();
    call.send(frame.encode(&mut payload), &payload).await?;
    Ok(())
}
