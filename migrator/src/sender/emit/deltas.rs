//! Sends pages as deltas against their last versions.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_dedup_index::{Digest, Page};
use rackferry_migrator_protocol::frame::Holder;
use tokio::io::AsyncWrite;

use super::{Emitter, Rung};
use crate::limits::WORTH_A_CORE;
use crate::rack::Base;
use crate::sender::batch::{Batch, Packing};
use crate::sender::batch_builder::BatchBuilder;
use crate::sender::pump::PageBuf;
use crate::sender::versions::Versions;
use crate::stats::{CpuMoment, lap};

/// Bytes per second of a link that a single core fills with chained batches.
pub(super) const SLOW_LINK: f64 = 12.5e6;

/// For one piece of the stream after the first pass.
pub(super) struct Deltas {
    versions: Arc<Mutex<Versions>>,
    own: Holder,
    /// Deltas are small only then.
    compresses: bool,
    is_last_pass: bool,
    previous: Option<(u16, u32)>,
}

impl<W: AsyncWrite + Unpin> Emitter<W> {
    pub(super) fn deltas(&mut self) -> Option<Deltas> {
        Some(Deltas {
            versions: self
                .versions
                .clone()
                .filter(|_| self.flow.first_pass_ends_by(self.batched))?,
            own: self.claiming.as_ref()?.claimant,
            compresses: self.rung() != Rung::Raw,
            is_last_pass: self.reading.is_straight(),
            previous: None,
        })
    }

    /// Whether a batch joins the chain, which begins with deltas before the last pass. Many whole
    /// pages would block this thread, and may not shrink at all.
    pub(super) fn chains(&self, batch: &Batch) -> bool {
        batch.sent() - batch.deltas < WORTH_A_CORE
            && self.lane.is_none()
            && self.writer.takes_chained_batches()
            && (self.chain.is_some() || batch.deltas > 0 && !self.reading.is_straight())
            && self.flow.bulk_rate() < SLOW_LINK
    }

    pub(super) fn chain(&mut self, batch: &mut Batch, buf: &PageBuf) -> io::Result<()> {
        let start = CpuMoment::now();
        let chain = self.chain.get_or_insert_default();
        let hasher = self.claiming.as_ref().map(|it| &it.rack.hasher);
        batch.pack(buf, hasher, (Packing::Off, None), false)?;
        batch.chain(buf, chain)?;
        lap(&self.counters.zstd_ns, start);
        Ok(())
    }
}

impl Deltas {
    /// Whether the next page needs a new batch. The target places only a batch's last version of a
    /// page, so it would lack the base of a delta in between.
    pub fn begins_pass(&mut self, id: (u16, u32)) -> bool {
        self.previous.replace(id) >= Some(id) && self.compresses
    }

    pub fn zero(&self, id: (u16, u32)) {
        self.versions.lock().zero(id);
    }

    /// Records a page's version, and adds it to the batch.
    pub fn page(
        &self,
        id: (u16, u32),
        (at, content): (usize, &Page),
        (digest, holder): (Digest, Option<Holder>),
        base: Option<Base<'_>>,
        is_public: bool,
        batch: &mut BatchBuilder,
    ) {
        let admits = self.compresses && !self.is_last_pass;
        let (is_kept, delta) = {
            let mut versions = self.versions.lock();
            (versions.has(id), versions.update(id, (digest, content), admits))
        };
        // That is usually an earlier version of this page, which the target has overwritten.
        let is_stale = |holder: Holder| self.compresses && is_kept && holder == self.own;
        let holder = holder.filter(|holder| !is_stale(*holder));
        // A reference is smaller still.
        let delta = delta.filter(|_| self.compresses && holder.is_none());
        if !delta.is_some_and(|delta| batch.delta(id, (at as u32, digest), self.own, &delta)) {
            let base = base.filter(|base| !is_stale(base.holder));
            batch.page(id, (at, content), Some((digest, holder)), base, is_public);
        }
    }
}
