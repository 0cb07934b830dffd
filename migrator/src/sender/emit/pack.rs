//! Has batches packed, in a form that their target reads.

use std::sync::Arc;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::Feature;
use rackferry_migrator_protocol::session::ladder::Rung;
use tokio::io::AsyncWrite;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{Emitter, Packed};
use crate::compress::Method;
use crate::conn::ConnError;
use crate::cores::Work;
use crate::limits::{PACKED_AHEAD, PACKED_AHEAD_LEAST, PACKED_BATCHES, WORTH_A_CORE};
use crate::sender::batch::{Batch, Packing};
use crate::sender::lane::Posting;
use crate::sender::pump::PageBuf;
use crate::stats::{CpuMoment, add, lap};

impl<W: AsyncWrite + Unpin> Emitter<W> {
    /// Another piece may be taken before all batches of earlier ones are sent: the cores are what
    /// they wait for, not the link.
    pub(super) fn takes_more(&self) -> bool {
        self.packed.is_empty() || (self.packed.len() < PACKED_BATCHES && self.flow.has_room())
    }

    /// Whether the next piece is taken before the oldest batch is written. The link and the cores
    /// would take turns otherwise. Later passes keep their queues short instead.
    pub(super) fn packs_ahead(&self) -> bool {
        let ahead = if self.cores.free() > 0 { PACKED_AHEAD } else { PACKED_AHEAD_LEAST };
        self.has_next
            && self.packed.len() < ahead
            && self.compression.is_on()
            && !(self.reading.is_straight() || self.reading.is_bypassed())
            && self.flow.reads_first_pass()
    }

    /// Has the batches at hand packed, and sends those that are ready.
    pub(super) async fn flush(&mut self, buf: &Arc<PageBuf>) -> Result<(), ConnError> {
        while let Some(batch) = self.scratch.take() {
            let since = Instant::now();
            self.pack(batch, buf).await;
            self.waits.packed(since);
        }
        while self.packed.is_next_done() && !self.packs_ahead() {
            let packed = self.packed.next().await?;
            self.write_packed(packed).await?;
        }
        Ok(())
    }

    /// Has a batch packed, on another core if there is enough to do; it is sent in its turn. Waits
    /// for a zstd stream if its rung needs one.
    async fn pack(&mut self, mut batch: Batch, buf: &Arc<PageBuf>) {
        self.claiming.iter().for_each(|claiming| batch.set_domain(claiming.domain));
        let buf = buf.clone();
        let counters = self.counters.clone();
        self.batched += (batch.sent() + batch.references() + batch.zeros()) as u64;
        add(&counters.raw_bytes, batch.sent() * PAGE_SIZE);
        add(&counters.similar_bytes, (batch.similar() - batch.deltas) * PAGE_SIZE);
        add(&counters.duplicate_bytes, batch.references() * PAGE_SIZE);
        let rung = if batch.sent() > 0 {
            self.compression.pick(&self.flow, &self.reading)
        } else {
            self.rung()
        };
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
            Some(rung) if has_rungs => {
                Some(Method::of(rung, &mut self.streams, self.cores.free()).await)
            }
            rung => rung.map(Method::Portable),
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
        let work = if !is_much {
            Work::Done(pack())
        } else if packing.rung() == Some(Rung::Zstd9) && self.cores.free() == 0 {
            // The top rung takes too long for a thread that paused VMs may need.
            Work::Done(spawn_blocking(pack).await.unwrap_or_else(|panic| Err(panic.into())))
        } else {
            self.cores.begin(pack)
        };
        self.packed.push(work);
    }
}
