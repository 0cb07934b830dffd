//! The page server: sessions of arriving VMs, and requests of rack neighbours.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rackferry_agent_core::MigrationId;
use rackferry_dedup_index::Digest;
use rackferry_migrator::conn::{self, ConnError, FrameWriter, Framed, PageWrite, Peer};
use rackferry_migrator::rack::images::IN_IMAGES;
use rackferry_migrator::rack::{Found, Rack, StoreReader};
use rackferry_migrator_protocol::frame::{
    ClaimReply, ClaimRequest, DISK_LANES, FETCH_ABSENT, FETCH_PENDING, FETCH_PRESENT,
    FetchReplyHead, FetchRequest, Forget, FrameError, HoldBack, Kind, Revoke, Role,
};
use rackferry_migrator_protocol::session::pipelines;
use rackferry_tls::Identity;
use rackferry_tls::admission::Ticket;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::Agent;
use crate::libvirt::files::receive_file;
use crate::libvirt::migration::receive_offer;
use crate::migration::disks::{direct, receive_disk};
use crate::migration::inputs::Input;
use crate::migration::moves::{AgentContext, post_copy};
use crate::migration::{console, preflight};
use crate::peer::{CallError, Purpose, not_expected};

/// Pause before an address is tried again that this host does not have.
const LISTEN_AGAIN: Duration = Duration::from_millis(500);
/// How often, and how many times, the list of the rack's members is looked at for a caller that is
/// not in it.
const MEMBER_LOOK_EVERY: Duration = Duration::from_millis(100);
/// See [`MEMBER_LOOK_EVERY`]: within the time that a caller waits for its greeting.
const MEMBER_LOOKS: u32 = 20;

/// Listens for callers. An address that this host does not have yet is waited for: networks may
/// come up after the agent.
pub async fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let mut reported = false;
    loop {
        match TcpListener::bind(addr).await {
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                if !std::mem::replace(&mut reported, true) {
                    let ip = addr.ip();
                    warn!(
                        "this host does not have the address {ip} of `listen` in the agent's settings; the agent starts once it \
                         has: correct `listen`, or wait for the network"
                    );
                }
                sleep(LISTEN_AGAIN).await;
            }
            bound => return bound,
        }
    }
}

/// Serves until the agent ends.
pub async fn run(agent: Arc<Agent>, listener: TcpListener) {
    loop {
        let (stream, peer, ticket) = agent.admission.accept(&listener).await;
        let agent = agent.clone();
        tokio::spawn(async move {
            match connection(agent, stream, peer, ticket).await {
                Ok(()) => {}
                Err(CallError::Conn(error @ (ConnError::Tls(_) | ConnError::Stranger(_)))) => {
                    info!(%peer, %error, "a connection to the page server was refused");
                }
                Err(error) => debug!(%peer, %error, "page connection"),
            }
        });
    }
}

async fn connection(
    agent: Arc<Agent>,
    stream: TcpStream,
    from: SocketAddr,
    ticket: Ticket,
) -> Result<(), CallError> {
    let (hello, peer, mut framed) = conn::greeting(stream, agent.peers().tls(), ticket).await?;
    let AgentContext { vms, peers, pipelines, .. } = &agent.context;
    let id = |text: String| text.parse::<MigrationId>().map_err(|_| not_expected());
    let age_limit = agent.admission.age_limit(from);
    let rack = peers.rack().cloned().ok_or_else(not_expected)?;
    match hello.role {
        Role::Session { session, generation, migration_id, .. } => {
            // A session has the number of its migration.
            let id = migration_id.parse().ok().filter(|id: &MigrationId| id.0 == session);
            let migration = id.ok_or_else(not_expected)?;
            let caller = peer.name();
            let framed = Box::new(framed);
            agent.inputs().send(Input::Called { migration, generation, caller, framed }).await;
            Ok(())
        }
        Role::Replica { session } => {
            agent.protector.called(MigrationId(session), &peer, framed).await;
            Ok(())
        }
        Role::Carried { session, to } => {
            Box::pin(
                agent.carrier.as_ref().ok_or_else(not_expected)?.receive(rack, session, to, framed),
            )
            .await;
            Ok(())
        }
        Role::Neighbour => {
            welcome_member(&rack, hello.host_id, &peer, &mut framed.1).await?;
            let serving = neighbour(rack, hello.host_id, framed);
            // The neighbour calls again, and shows its certificate anew. Sessions go on for as long
            // as their VM takes.
            Ok(timeout(age_limit, serving).await.unwrap_or(Ok(()))?)
        }
        Role::Reader => {
            let rdma = peers.rdma().ok_or_else(not_expected)?;
            welcome_member(&rack, hello.host_id, &peer, &mut framed.1).await?;
            let serving = rdma.serve(rack, hello.host_id, framed);
            Ok(timeout(age_limit, serving).await.unwrap_or(Ok(()))?)
        }
        Role::Postcopy { session } => {
            post_copy::called(&agent.context, session, &peer, framed).await
        }
        Role::Console { migration_id } => {
            console::receive(vms, peers, id(migration_id)?, &peer, framed).await
        }
        Role::Domain { migration_id } => {
            receive_offer(&agent.domains, &agent.context, id(migration_id)?, &peer, framed).await
        }
        Role::Disk { migration_id } => {
            receive_disk(&agent.context, id(migration_id)?, None, &peer, framed).await
        }
        Role::Blocks { migration, number } => {
            let id = MigrationId(migration);
            receive_disk(&agent.context, id, Some(number), &peer, framed).await
        }
        Role::File { copy, session } => {
            let id = MigrationId(copy);
            Box::pin(receive_file(&agent.domains, &agent.context, id, session, &peer, framed)).await
        }
        Role::Compare { migration_id } => {
            let checks = &agent.context.preflight;
            preflight::answer_disks(checks, peers, id(migration_id)?, &peer, framed).await
        }
        Role::DiskOffer { migration } => {
            direct::receive_offer(&agent.context, MigrationId(migration), &peer, framed).await
        }
        Role::Lane { migration_id, pipeline } => {
            let id = id(migration_id)?;
            let expected = match pipeline {
                // The main lane comes last, and ends the setup.
                0 => peers.expected().take(Purpose::Setup, id, &peer),
                _ if pipeline <= pipelines::MOST || DISK_LANES.contains(&pipeline) => {
                    peers.expected().get(Purpose::Setup, id, &peer)
                }
                _ => None,
            };
            let rdma = expected.and(peers.rdma()).ok_or_else(not_expected)?;
            rdma.accept_lane(&rack, (id, pipeline), framed).await;
            Ok(())
        }
        Role::Pipeline { session, number } => {
            let id = MigrationId(session);
            peers.expected().get(Purpose::Setup, id, &peer).ok_or_else(not_expected)?;
            Ok(pipelines.park((id, number), framed, rack.own_host).await?)
        }
        Role::Prepare { round, part } => {
            Box::pin(agent.preparer.called((MigrationId(round), part), &peer, framed)).await
        }
        Role::Accepted => Err(not_expected()),
    }
}

/// Lets a rack neighbour in, if it is the one that it says it is.
async fn welcome_member(
    rack: &Rack,
    host_id: u32,
    peer: &Peer,
    writer: &mut FrameWriter<PageWrite>,
) -> Result<(), ConnError> {
    if let Peer::Known(peer) = peer
        && !is_member(rack, host_id, peer).await
    {
        return Err(ConnError::Stranger(peer.clone()));
    }
    conn::accept(writer, rack.own_host).await
}

/// Whether a caller is the member of the rack that it says it is. One that this host has not heard
/// of yet may have got the new list of members earlier.
async fn is_member(rack: &Rack, host_id: u32, peer: &Identity) -> bool {
    for _ in 0..MEMBER_LOOKS {
        if let Some(name) = rack.name_of(host_id) {
            return name.as_str() == peer.name;
        }
        tokio::time::sleep(MEMBER_LOOK_EVERY).await;
    }
    false
}

/// Answers a rack neighbour that was let in, until its connection ends.
pub async fn neighbour(rack: Arc<Rack>, host_id: u32, framed: Framed) -> Result<(), ConnError> {
    let (mut reader, writer) = framed;
    let mut neighbour = Neighbour { rack, host_id, writer, store_reader: StoreReader::default() };
    let mut payload = Vec::new();
    loop {
        match reader.next(&mut payload).await {
            Ok(kind) => neighbour.answer(kind, &payload).await?,
            Err(ConnError::Closed) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// One neighbour's connection; its requests are answered in order.
struct Neighbour {
    rack: Arc<Rack>,
    /// Its host's number; over TLS its certificate said so.
    host_id: u32,
    writer: FrameWriter<PageWrite>,
    store_reader: StoreReader,
}

impl Neighbour {
    async fn answer(&mut self, kind: Kind, payload: &[u8]) -> Result<(), ConnError> {
        match kind {
            Kind::Claim => {
                let claim = ClaimRequest::decode(payload)?;
                let answers = match claim.crossing {
                    IN_IMAGES if !self.rack.may_fetch(self.host_id) => Vec::new(),
                    IN_IMAGES => self.rack.in_own_images(&claim.tokens).await,
                    crossing => self.rack.claim_here(crossing, claim.claimant, &claim.tokens),
                };
                let mut out = Vec::new();
                ClaimReply { request: claim.request, answers }.encode(&mut out);
                self.writer.send(Kind::ClaimReply, &[&out]).await?;
            }
            Kind::Fetch => self.fetch(&FetchRequest::decode(payload)?).await?,
            Kind::Forget => self.rack.forget_here(&Forget::decode(payload)?),
            Kind::Revoke => {
                self.rack.revoke_here(Revoke::decode(payload)?.session);
            }
            Kind::HoldBack => {
                let length = Duration::from_millis(HoldBack::decode(payload)?.millis.into());
                self.rack.uplink.neighbour_stopped(self.host_id, length);
            }
            got => return Err(FrameError::Unexpected { got }.into()),
        }
        Ok(())
    }

    /// Sends the contents that are here, to a host that VMs are on their way to; says of the others
    /// whether a session still brings them.
    async fn fetch(&mut self, request: &FetchRequest) -> Result<(), ConnError> {
        if !self.rack.may_fetch(self.host_id) {
            let states = vec![FETCH_ABSENT; request.wanted.len()];
            let mut head = Vec::new();
            FetchReplyHead { request: request.request, states }.encode(&mut head);
            self.writer.send(Kind::FetchReply, &[&head]).await?;
            return Ok(());
        }
        let digests: Vec<Digest> = request.wanted.iter().map(|w| w.0).collect();
        let expected: Vec<bool> = request.wanted.iter().map(|w| self.rack.expects(w.1)).collect();
        self.rack.store.read(&self.rack.hasher, &digests, &mut self.store_reader);
        let states =
            expected.into_iter().zip(self.store_reader.states()).map(|state| match state {
                (_, Found::Here) => FETCH_PRESENT,
                (_, Found::Coming) | (true, Found::Unknown) => FETCH_PENDING,
                (_, Found::Gone | Found::Unknown) => FETCH_ABSENT,
            });
        let states = states.collect();
        let mut head = Vec::new();
        FetchReplyHead { request: request.request, states }.encode(&mut head);
        let pages = self.store_reader.pages().as_flattened();
        self.writer.send(Kind::FetchReply, &[&head, pages]).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
