//! Serves this host's arena to one neighbour.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rackferry_dedup_index::Digest;
use rackferry_migrator::conn::{ConnError, FrameReader, FrameWriter, PageRead, PageWrite};
use rackferry_migrator::rack::{LeaseId, Leased, Rack, StoreReader};
use rackferry_migrator_protocol::frame::{
    ArenaRegion, FetchRequest, FrameError, Kind, LeaseAnswer, LeaseEnd, LeaseReply, RdmaEnd,
    RdmaOffer, RdmaReady,
};
use rackferry_rdma::{Endpoint, Gid, RdmaError, Serving, ServingSetup};
use rackferry_text::causes;
use tracing::{debug, warn};

use super::opened::Opened;
use crate::metrics;

/// An end as a peer is told it.
pub(super) fn told(end: &Endpoint) -> RdmaEnd {
    RdmaEnd {
        gid: end.gid().0,
        qpn: end.qpn(),
        psn: end.psn(),
        mtu: end.mtu().bytes(),
        reads: end.reads().into(),
    }
}

/// An end as a peer has told it, checked.
pub(super) fn checked(end: &RdmaEnd) -> Result<Endpoint, RdmaError> {
    Ok(Endpoint::new(Gid(end.gid), end.qpn, end.psn, end.mtu, end.reads)?)
}

/// One neighbour's connection. Its leases and its queue pair end with it.
pub(super) struct Holder<'a> {
    rack: Arc<Rack>,
    host_id: u32,
    /// Number of the connection.
    number: u64,
    opened: Option<Arc<Opened>>,
    serving: Option<Serving>,
    /// How many queue pairs all neighbours have.
    count: &'a AtomicU64,
    store_reader: StoreReader,
}

impl<'a> Holder<'a> {
    pub(super) fn new(
        rack: Arc<Rack>,
        host_id: u32,
        number: u64,
        opened: Option<Arc<Opened>>,
        count: &'a AtomicU64,
    ) -> Self {
        let store_reader = StoreReader::default();
        Self { rack, host_id, number, opened, serving: None, count, store_reader }
    }

    /// Answers until the connection ends. Not cancel safe for the connection, which is not used
    /// after it.
    pub(super) async fn run(
        mut self,
        mut reader: FrameReader<PageRead>,
        mut writer: FrameWriter<PageWrite>,
    ) -> Result<(), ConnError> {
        let mut payload = Vec::new();
        let mut out = Vec::new();
        loop {
            let kind = match reader.next(&mut payload).await {
                Ok(kind) => kind,
                Err(ConnError::Closed) => return Ok(()),
                Err(error) => return Err(error),
            };
            out.clear();
            let answer = match kind {
                Kind::RdmaOffer => {
                    self.offered(&RdmaOffer::decode(&payload)?).encode(&mut out);
                    Kind::RdmaReady
                }
                Kind::Lease => {
                    self.lease(&FetchRequest::decode(&payload)?).encode(&mut out);
                    Kind::LeaseReply
                }
                Kind::LeaseEnd => {
                    self.lease_ended(&LeaseEnd::decode(&payload)?);
                    continue;
                }
                got => return Err(FrameError::Unexpected { got }.into()),
            };
            writer.send(answer, &[&out]).await?;
        }
    }

    fn offered(&mut self, offer: &RdmaOffer) -> RdmaReady {
        let arena = if self.rack.may_fetch(self.host_id) {
            self.connect(&offer.end).map_err(|error| causes(&error))
        } else {
            Err("no VM is moving to this host".to_owned())
        };
        if let Err(why) = &arena {
            debug!(host = self.host_id, why, "a neighbour cannot read this host's arena");
        }
        RdmaReady { request: offer.request, arena }
    }

    /// A queue pair for the neighbour, in place of the one that it had.
    fn connect(&mut self, peer: &RdmaEnd) -> Result<(RdmaEnd, Vec<ArenaRegion>), RdmaError> {
        self.disconnect();
        let Some(opened) = &self.opened else {
            let why = "this host currently has no RDMA device".to_owned();
            return Err(RdmaError::Unsupported(why));
        };
        let setup = ServingSetup::new(&opened.export)?;
        let end = told(setup.local());
        let region = setup.offer(&opened.arena)?;
        self.serving = Some(setup.connect(&checked(peer)?)?);
        self.count.fetch_add(1, Ordering::Relaxed);
        let region = ArenaRegion { base: region.base(), slots: region.slots(), key: region.rkey() };
        Ok((end, vec![region]))
    }

    fn disconnect(&mut self) {
        if self.serving.take().is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn lease(&mut self, lease: &FetchRequest) -> LeaseReply {
        let FetchRequest { request, wanted } = lease;
        if self.serving.is_none() {
            return LeaseReply { request: *request, answers: Vec::new() };
        }
        if !self.rack.may_fetch(self.host_id) {
            let answers = vec![LeaseAnswer::Absent; wanted.len()];
            return LeaseReply { request: *request, answers };
        }
        let digests: Vec<Digest> = wanted.iter().map(|(digest, _)| *digest).collect();
        let mut leased = Vec::with_capacity(digests.len());
        let Rack { store, hasher, .. } = &*self.rack;
        let id = self.id(*request);
        if let Err(error) = store.lease(hasher, id, &digests, &mut self.store_reader, &mut leased) {
            warn!(error = %causes(&error), "cannot store contents in the arena");
            leased.clear();
            leased.resize(digests.len(), Leased::Full);
        }
        let answer = |(leased, (_, session)): (Leased, &(Digest, u64))| match leased {
            Leased::Slot(slot) => LeaseAnswer::Slot { region: 0, slot },
            Leased::Full => LeaseAnswer::Fetch,
            Leased::Coming => LeaseAnswer::Pending,
            Leased::Unknown if self.rack.expects(*session) => LeaseAnswer::Pending,
            Leased::Unknown | Leased::Gone => LeaseAnswer::Absent,
        };
        LeaseReply {
            request: *request,
            answers: leased.into_iter().zip(wanted).map(answer).collect(),
        }
    }

    fn id(&self, request: u64) -> LeaseId {
        LeaseId { reader: self.number, request }
    }

    fn lease_ended(&self, end: &LeaseEnd) {
        let Rack { store, hasher, .. } = &*self.rack;
        let damaged = store.lease_ended(hasher, self.id(end.request), &end.mismatches);
        if damaged > 0 {
            metrics::arena_damaged(damaged);
            warn!(
                contents = damaged,
                "the arena had damaged contents: they are dropped; check the host's memory"
            );
        }
    }
}

impl Drop for Holder<'_> {
    fn drop(&mut self) {
        // First the right to read, then what keeps the contents in place.
        self.disconnect();
        self.rack.store.reader_gone(self.number);
    }
}
