//! Takes diverted connections to the agent of their target, or else straight to where they were
//! going.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rackferry_migrator::carrier::Outbound;
use rackferry_migrator::conn::{self, Framed};
use rackferry_migrator::rack::Rack;
use rackferry_migrator_protocol::frame::{FromTarget, Hello, Kind, Listener, Role};
use rackferry_model::carrier::{CARRIED, CarrierPeer};
use rackferry_model::name::is_received_name;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::passage::Passage;
use super::shared::{CONNECTIONS, NO_MIGRATION, Shared};
use super::sockets::{self, UNSENT_BYTES};
use crate::config::Undiverted;
use crate::metrics;
use crate::vm::foreign::Callers;

const ANSWER: Duration = Duration::from_secs(10);
/// libvirt hands its connection to QEMU within so many looks.
const LOOKS: [Duration; 100] = [Duration::from_millis(100); _];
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
                sleep(LOOKS[0]).await;
                continue;
            }
        };
        let Some(to) = sockets::destination(&stream) else { continue };
        let ((turn, done), carrier) = (oneshot::channel(), shared.clone());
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
    let (offer, mut framed) = match call(shared, to).await {
        Ok(accepted) => accepted,
        // Nothing was read, and the target's QEMU has seen nothing.
        Err(why) => {
            metrics::fallback("not_carried", "", format!("to {to}: {why:#}"));
            ensure!(
                shared.settings.undiverted == Undiverted::Allow,
                "carrier.undiverted rejects it"
            );
            // Another service may keep its connection for ever.
            let _busy = (!why.to_string().ends_with(NO_MIGRATION)).then_some(busy);
            let mut direct = sockets::connect(to).await?;
            drop(turn);
            copy_bidirectional_with_sizes(&mut stream, &mut direct, COPIED_BYTES, COPIED_BYTES)
                .await?;
            return Ok(());
        }
    };
    framed.1.send(Kind::Go, &[]).await?;
    ensure!(answer(&mut framed).await? == FromTarget::Running, "an unexpected frame");
    let (session, passage) = (offer.session, Open(join(shared, offer)));
    drop(turn);
    let Open(passage) = &passage;
    let _finder = AbortOnDropHandle::new(tokio::spawn(find_qemu(passage.clone(), to)));
    let outbound = Outbound::start(framed, passage.route(session).await);
    passage.count(session, outbound.counters());
    let checksum = outbound
        .run(&mut stream, &passage.course)
        .await
        .inspect_err(|error| passage.broke(error.to_string()))?;
    info!(vm = passage.listener.name, session, checksum, "carried");
    Ok(())
}

/// Asks the target's agent which QEMU listens there.
async fn call(shared: &Shared, to: SocketAddr) -> Result<(Offer, Framed)> {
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
        peer.zip(shared.mover.peers.rack().cloned()).context("no carrier has this address")?;
    let session = CARRIED | uuid::Uuid::new_v4().as_u64_pair().1 & (CARRIED - 1);
    let hello = Hello { host_id: rack.own_host, role: Role::Carried { session, to } };
    let (address, host, dscp) =
        (&peer.member.page_addr, peer.member.host.as_str(), shared.mover.config.dscp);
    let (mut framed, _) = conn::dial_marked(address, host, &hello, rack.tls.as_ref(), dscp).await?;
    let FromTarget::Listener(listener) = answer(&mut framed).await? else {
        bail!("an unexpected frame")
    };
    ensure!(is_received_name(&listener.name), "its VM has an invalid name");
    let uuid = listener.uuid.clone();
    let is_its_source = spawn_blocking(move || Callers::to(to)?.are_of(&uuid)).await??;
    ensure!(is_its_source, "the caller is neither root nor the QEMU of {}", listener.name);
    Ok((Offer { rack, session, peer, listener }, framed))
}

async fn answer((reader, _): &mut Framed) -> Result<FromTarget> {
    let mut payload = Vec::new();
    let kind =
        timeout(ANSWER, reader.next(&mut payload)).await.context("its agent does not answer")??;
    match FromTarget::decode(kind, &payload)? {
        FromTarget::Abort(why) => bail!("its agent: {why}"),
        frame => Ok(frame),
    }
}

/// Counts as an open connection.
struct Open(Arc<Passage>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.send_modify(|open| *open -= 1);
    }
}

fn join(shared: &Arc<Shared>, Offer { rack, session, peer, listener }: Offer) -> Arc<Passage> {
    let mut state = shared.state();
    for known in
        state.passages.iter().filter(|it| it.listener.name == listener.name && !it.has_ended())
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
    let passage = Arc::new(Passage::new(rack, session, peer, listener));
    state.passages.push(passage.clone());
    shared.changed.notify_one();
    let (shared, followed, busy) = (shared.clone(), passage.clone(), shared.connections.token());
    tokio::spawn(async move {
        let moving = shared.mover.memories.begins_to_move();
        followed.follow().await;
        shared.changed.notify_one();
        // The coordinator waits for a list without this QEMU.
        shared.mover.inputs.reported().await;
        drop((moving, busy));
        sleep(REPORTED).await;
        shared.state().passages.retain(|it| it.session != session);
    });
    passage
}

async fn find_qemu(passage: Arc<Passage>, to: SocketAddr) {
    let vm = passage.listener.name.clone();
    let look = move || -> Result<bool> {
        let callers = Callers::to(to)?;
        let Some(qemu) = callers.qemu()? else { return Ok(false) };
        passage.qemu.get_or_init(|| qemu).tune_sockets(&callers, UNSENT_BYTES)?;
        Ok(true)
    };
    let search = async {
        for pause in LOOKS {
            if spawn_blocking(look.clone()).await?? {
                return Ok(());
            }
            sleep(pause).await;
        }
        bail!("no QEMU has its connection")
    };
    if let Err(why) = search.await {
        metrics::fallback("carried_long_queue", &vm, format!("{why:#}"));
    }
}
