//! The ways to other agents.

use std::sync::{Arc, OnceLock};

use rackferry_migrator::conn::Framed;
use rackferry_migrator::dscp::Dscp;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::lane::Awaited;
use rackferry_migrator::sender::lane::Lane;
use rackferry_migrator_protocol::frame::{DISK_LANES, Role};
use rackferry_model::MigrationId;
use rackferry_tls::Tls;

use super::Tenancy;
use super::rdma::Rdma;
use crate::peer::{Address, Call, CallError, Dialer, ExpectedCalls};

/// What it takes to call another agent, or to answer one. Clones share it.
#[derive(Clone, Debug)]
pub struct Peers {
    tls: Option<Tls>,
    dscp: Dscp,
    joined: Arc<OnceLock<Joined>>,
    expected: Arc<ExpectedCalls>,
    tenancy: Arc<Tenancy>,
}

type Joined = (Arc<Rack>, Option<Arc<Rdma>>);

impl Peers {
    pub fn new(tls: Option<Tls>, dscp: Dscp, tenancy: Tenancy) -> Self {
        Self {
            tls,
            dscp,
            joined: Arc::default(),
            expected: Arc::default(),
            tenancy: tenancy.into(),
        }
    }

    /// Calls another agent. Cancel safe.
    pub async fn call(&self, to: Address<'_>, role: Role) -> Result<Call, CallError> {
        Dialer { host_id: self.own_host()?, tls: self.tls(), dscp: self.dscp }.call(to, role).await
    }

    /// Answers the greeting of another agent.
    pub async fn accept(&self, framed: Framed) -> Result<Call, CallError> {
        Call::accept(framed, self.own_host()?).await
    }

    pub fn expected(&self) -> &ExpectedCalls {
        &self.expected
    }

    pub fn tenancy(&self) -> &Arc<Tenancy> {
        &self.tenancy
    }

    fn own_host(&self) -> Result<u32, CallError> {
        self.rack().map(|rack| rack.own_host).ok_or(CallError::NotWelcomed)
    }

    /// The agent's certificates, unless TLS is off.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// The agent's rack; none before the coordinator's welcome.
    pub fn rack(&self) -> Option<&Arc<Rack>> {
        self.joined.get().map(|(rack, _)| rack)
    }

    /// The way to contents of rack neighbours by RDMA, unless it is off.
    pub fn rdma(&self) -> Option<&Arc<Rdma>> {
        self.joined.get()?.1.as_ref()
    }

    /// Sets up RDMA for a disk, before the call with that `number`; none if it has to use TCP.
    /// Cancel safe.
    pub async fn open_disk_lane(
        &self,
        id: MigrationId,
        number: u8,
        to: Address<'_>,
    ) -> Option<Lane> {
        let rdma = self.rdma().filter(|rdma| rdma.sends_disks())?;
        rdma.open_lane(self.rack()?, (id, disk_lane(number)?), to).await
    }

    /// The target's end of that.
    pub fn take_disk_lane(&self, id: MigrationId, number: u8) -> Awaited {
        match (self.rdma(), disk_lane(number)) {
            (Some(rdma), Some(lane)) => rdma.take_lane((id, lane)),
            _ => Awaited::None,
        }
    }

    /// Joins the rack at the first welcome. Later ones keep it, with its index and contents.
    pub fn join(&self, first: impl FnOnce() -> Joined) -> &Rack {
        &self.joined.get_or_init(first).0
    }

    /// Those of host 1, in a rack without TLS and RDMA.
    #[cfg(test)]
    pub fn welcomed() -> Self {
        let peers = Self::new(None, Dscp::default(), Tenancy::default());
        peers.tenancy.expect_no_table();
        let key = rackferry_dedup_index::DomainKey([7; 32]);
        peers.join(|| (Arc::new(Rack::new(1, &key, 1 << 20, 1 << 20, None)), None));
        peers
    }
}

fn disk_lane(number: u8) -> Option<u8> {
    DISK_LANES.start.checked_add(number).filter(|lane| DISK_LANES.contains(lane))
}
