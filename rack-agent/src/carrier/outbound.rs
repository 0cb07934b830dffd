//! Takes diverted connections to the agent of their target, or else straight to where they were
//! going.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rackferry_migrator::carrier::{FREE_UNSENT_BYTES, Outbound};
use rackferry_migrator::rack::Rack;
use rackferry_migrator_protocol::frame::{FromTarget, Kind, Listener, Role};
use rackferry_model::carrier::CarrierPeer;
use rackferry_model::name::is_received_name;
use rackferry_model::session;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info, warn};

use super::migration::CarriedMigration;
use super::refusal::{self, NoMigration};
use super::shared::{CONNECTIONS, Shared};
use super::sockets::{self, UNSENT_BYTES};
use crate::config::Undiverted;
use crate::metrics::Fallback;
use crate::peer::{Address, Call, CallError};
use crate::vm::foreign::Callers;

const ANSWER: Duration = Duration::from_secs(10);
/// libvirt hands its connection to QEMU within this.
const HANDED_OVER: Duration = Duration::from_secs(15);
const FIRST_LOOK: Duration = Duration::from_millis(5);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// An ended migration is reported for so long: the coordinator may be changing.
const REPORTED: Duration = Duration::from_secs(15);
const COPIED_BYTES: usize = 128 << 10;

/// Dropped once the far side is connected.
type Turn = oneshot::Sender<()>;

pub(super) async fn accept(shared: Arc<Shared>, listener: TcpListener) {
    // QEMU 7.2 takes the first connection to its port for the main one.
    let mut last: HashMap<SocketAddr, oneshot::Receiver<()>> = HashMap::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) if shared.accepted.len() < CONNECTIONS => stream,
            refused => {
                warn!(error = ?refused.err(), limit = CONNECTIONS, "the carrier cannot take a connection");
                sleep(LOOK_EVERY).await;
                continue;
            }
        };
        let Some(to) = sockets::destination(&stream) else { continue };
        let (turn, done) = oneshot::channel();
        let carrier = shared.clone();
        last.retain(|_, done| done.try_recv() == Err(TryRecvError::Empty));
        let earlier = last.insert(to, done);
        shared.accepted.spawn(async move {
            if let Some(earlier) = earlier {
                let _ = earlier.await;
            }
            if let Err(error) = connection(&carrier, stream, to, turn).await {
                info!(%to, error = format!("{error:#}"), "a diverted connection has broken");
            }
        });
    }
}

struct Offer {
    rack: Arc<Rack>,
    session: u64,
    peer: CarrierPeer,
    listener: Listener,
}

async fn connection(
    shared: &Arc<Shared>,
    mut stream: TcpStream,
    to: SocketAddr,
    turn: Turn,
) -> Result<()> {
    let busy = shared.connections.token();
    let began = Instant::now();
    let (offer, mut call, callers) = match ask_target(shared, to).await {
        Ok(accepted) => accepted,
        // Nothing was read, and the target's QEMU has seen nothing.
        Err(why) => {
            Fallback::NotCarried.report("", format!("to {to}: {why:#}"));
            ensure!(
                shared.settings.undiverted == Undiverted::Allow,
                "carrier.undiverted rejects it"
            );
            // Another service may keep its connection for ever.
            let _busy = (!why.is::<NoMigration>()).then_some(busy);
            let mut direct = sockets::connect(to).await?;
            drop(turn);
            copy_bidirectional_with_sizes(&mut stream, &mut direct, COPIED_BYTES, COPIED_BYTES)
                .await?;
            return Ok(());
        }
    };
    call.send(Kind::Go, &[]).await?;
    ensure!(answer(&mut call).await? == FromTarget::Running, "an unexpected frame");
    let connected = began.elapsed();
    let session = offer.session;
    let migration = Open(join(shared, offer));
    drop(turn);
    let Open(migration) = &migration;
    let _finder = AbortOnDropHandle::new(tokio::spawn(tune_qemu(migration.clone(), callers)));
    let route = migration.route(session, shared.peers.tenancy()).await;
    let outbound = Outbound::start(call.into_framed(), route).without_yielding();
    debug!(session, ?connected, admitted = ?began.elapsed(), "carrying");
    migration.count(session, outbound.counters());
    let checksum = outbound
        .checking(Box::pin(migration.clone().check_mirrors()))
        .run(&mut migration.mirrors.writes.watch(stream), &migration.course)
        .await
        .inspect_err(|error| migration.broke(error.to_string()))?;
    info!(vm = migration.listener.name, session, checksum, "carried");
    Ok(())
}

/// Asks the target's agent which QEMU listens there.
async fn ask_target(shared: &Shared, to: SocketAddr) -> Result<(Offer, Call, Arc<Callers>)> {
    let peer = {
        let state = shared.state();
        state
            .peers
            .iter()
            .chain(state.targets())
            .find(|peer| peer.addresses.contains(&to.ip()))
            .cloned()
    };
    let (peer, rack) =
        peer.zip(shared.peers.rack().cloned()).context("no carrier has this address")?;
    let session = session::of_carrier(uuid::Uuid::new_v4().as_u64_pair().1);
    let callers = spawn_blocking(move || Callers::to(to));
    let role = Role::Carried { session, to };
    let mut call = shared.peers.call(Address::from(&peer.member), role).await?;
    let FromTarget::Listener(listener) = answer(&mut call).await? else {
        bail!("an unexpected frame")
    };
    ensure!(is_received_name(&listener.name), "its VM has an invalid name");
    let uuid = listener.uuid.clone();
    let callers = Arc::new(callers.await??);
    let checked = callers.clone();
    let is_its_source = spawn_blocking(move || checked.are_of(&uuid)).await??;
    ensure!(is_its_source, "the caller is neither root nor the QEMU of {}", listener.name);
    Ok((Offer { rack, session, peer, listener }, call, callers))
}

async fn answer(call: &mut Call) -> Result<FromTarget> {
    let (kind, payload) = match call.next(ANSWER).await {
        Err(CallError::Silent) => bail!("its agent does not answer"),
        frame => frame?,
    };
    match FromTarget::decode(kind, &payload)? {
        FromTarget::Abort(why) => Err(refusal::decode(why).context("its agent")),
        frame => Ok(frame),
    }
}

/// Counts as an open connection.
struct Open(Arc<CarriedMigration>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.send_modify(|open| *open -= 1);
    }
}

fn join(
    shared: &Arc<Shared>,
    Offer { rack, session, peer, listener }: Offer,
) -> Arc<CarriedMigration> {
    let mut state = shared.state();
    for known in
        state.migrations.iter().filter(|it| it.listener.name == listener.name && !it.has_ended())
    {
        if known.listener == listener && known.peer.member.host == peer.member.host {
            known.open.send_modify(|open| *open += 1);
            return known.clone();
        }
        if *known.open.borrow() == 0 {
            // The VM is still here, for another attempt.
            known.end(false);
        }
    }
    let storage = shared.vms.storage().clone();
    let migration = Arc::new(CarriedMigration::new(rack, session, peer, listener, storage));
    state.migrations.push(migration.clone());
    shared.changed.notify_one();
    let (shared, followed, busy) = (shared.clone(), migration.clone(), shared.connections.token());
    tokio::spawn(async move {
        let moving = shared.memories.traffic.begin();
        followed.follow().await;
        shared.changed.notify_one();
        // The coordinator waits for a list without this QEMU.
        shared.inputs.reported().await;
        drop((moving, busy));
        sleep(REPORTED).await;
        shared.state().migrations.retain(|it| it.session != session);
    });
    migration
}

/// Finds the QEMU that sends, and keeps the queues of its sockets as short as the link needs.
async fn tune_qemu(migration: Arc<CarriedMigration>, callers: Arc<Callers>) {
    let vm = migration.listener.name.clone();
    let mut free = migration.course.free();
    let look = move || -> Result<bool> {
        let Some(qemu) = callers.qemu()? else { return Ok(false) };
        let is_free = *migration.course.free().borrow();
        let unsent = if is_free { FREE_UNSENT_BYTES } else { UNSENT_BYTES };
        migration.qemu.get_or_init(|| qemu).tune_sockets(&callers, unsent)?;
        Ok(true)
    };
    let search = async {
        let mut pause = FIRST_LOOK;
        let began = Instant::now();
        while !spawn_blocking(look.clone()).await?? {
            ensure!(began.elapsed() < HANDED_OVER, "no QEMU has its connection");
            sleep(pause).await;
            pause = LOOK_EVERY.min(2 * pause);
        }
        while free.changed().await.is_ok() {
            spawn_blocking(look.clone()).await??;
        }
        anyhow::Ok(())
    };
    if let Err(why) = search.await {
        Fallback::CarriedLongQueue.report(&vm, format!("{why:#}"));
    }
}
