//! The ways to other agents.

use std::sync::{Arc, OnceLock};

use rackferry_migrator::rack::Rack;
use rackferry_tls::Tls;

use super::rdma::Rdma;

/// What it takes to call another agent, or to answer one. Clones share it.
#[derive(Clone, Debug)]
pub struct Peers {
    tls: Option<Tls>,
    joined: Arc<OnceLock<Joined>>,
}

type Joined = (Arc<Rack>, Option<Arc<Rdma>>);

impl Peers {
    pub fn new(tls: Option<Tls>) -> Self {
        Self { tls, joined: Arc::default() }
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

    /// Joins the rack at the first welcome. Later ones keep it, with its index and contents.
    pub fn join(&self, first: impl FnOnce() -> Joined) -> &Rack {
        &self.joined.get_or_init(first).0
    }

    /// Those of host 1, in a rack without TLS and RDMA.
    #[cfg(test)]
    pub fn welcomed() -> Self {
        let (peers, key) = (Self::new(None), rackferry_dedup_index::DomainKey([7; 32]));
        peers.join(|| (Arc::new(Rack::new(1, &key, 1 << 20, 1 << 20, None)), None));
        peers
    }
}
