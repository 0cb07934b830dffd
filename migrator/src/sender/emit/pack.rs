//! Has batches packed, in a form that their target reads.

use std::sync::Arc;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::Feature;
use rackferry_migrator_protocol::session::ladder::Rung;
use tokio::io::AsyncWrite;

use super::{Emitter, Packed};
use crate::compress::Method;
use crate::conn::ConnError;
use crate::cores::Work;
use crate::limits::WORTH_A_CORE;
use crate::sender::batch::{Batch, Packing};
use crate::sender::lane::Posting;
use crate::sender::pump::PageBuf;
use crate::stats::{CpuMoment, add, lap};

impl<W: AsyncWrite + Unpin> Emitter<W> {
    /// Has the batches at hand packed, and sends those that are ready.
    pub(super) async fn flush(&mut self, buf: &Arc<PageBuf>) -> Result<(), ConnError> {
        while let Some(batch) = self.scratch.take() {
            self.pack(batch, buf).await;
        }
        while self.packed.is_next_done() {
            let packed = self.packed.next().await?;
            self.write_packed(packed).await?;
        }
        Ok(())
    }

    /// Has a batch packed, on another core if there is enough to do; it is sent in its turn. Waits
    /// while all zstd streams of its rung are at work.
    async fn pack(&mut self, mut batch: Batch, buf: &Arc<PageBuf>) {
        self.claiming.iter().for_each(|claiming| batch.set_domain(claiming.domain));
        let buf = buf.clone();
        let counters = self.counters.clone();
        self.batched += (batch.sent() + batch.references() + batch.zeros()) as u64;
        add(&counters.raw_bytes, batch.sent() * PAGE_SIZE);
        add(&counters.similar_bytes, (batch.similar() - batch.deltas) * PAGE_SIZE);
        add(&counters.duplicate_bytes, batch.references() * PAGE_SIZE);
        let rung = self.rung();
        if rung != Rung::Raw && self.chains(&batch) {
            let packed = self.chain(&mut batch, &buf);
            let packed = packed.map(|()| Packed { batch, buf, packing: Packing::Off });
            self.packed.push(Work::Done(packed));
            return;
        }
        let packing = self.compression.packing(&batch, rung);
        let has_rungs = Feature::Rungs.is_in(self.writer.version) == Some(true);
        let packing = if has_rungs { packing } else { packing.at_least(Rung::Zstd1) };
        let method = match packing.rung() {
            Some(rung) => Some(Method::of(rung, has_rungs.then_some(&mut self.streams)).await),
            None => None,
        };
        let rack = self.claiming.as_ref().map(|claiming| claiming.rack.clone());
        let is_much = method.is_some() && batch.sent() >= WORTH_A_CORE;
        // TLS does not vouch for pages that are read by RDMA: the target hashes them.
        let is_direct =
            self.writer.is_direct() && !self.lane.as_ref().is_some_and(Posting::is_open);
        let pack = move || {
            let start = CpuMoment::now();
            let hasher = rack.as_ref().map(|rack| &rack.hasher);
            let packed = batch.pack(&buf, hasher, (packing, method), is_direct);
            lap(&counters.zstd_ns, start);
            packed.map(|()| Packed { batch, buf, packing })
        };
        self.packed.push(if is_much { self.cores.begin(pack) } else { Work::Done(pack()) });
    }
}
