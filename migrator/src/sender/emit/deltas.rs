//! Sends pages as deltas against their last versions.

use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_dedup_index::{Digest, Page};
use rackferry_migrator_protocol::frame::Holder;
use tokio::io::AsyncWrite;

use super::Emitter;
use crate::sender::batch_builder::BatchBuilder;
use crate::sender::versions::Versions;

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
            versions: self.versions.clone().filter(|_| !self.flow.is_first_pass())?,
            own: self.claiming.as_ref()?.claimant,
            compresses: self.effort().is_some(),
            is_last_pass: self.reading.is_straight(),
            previous: None,
        })
    }
}

impl Deltas {
    /// Whether the next page needs a new batch. The target places only a batch's last version of a
    /// page, so it would lack the base of a delta in between.
    pub fn begins_pass(&mut self, id: (u16, u32)) -> bool {
        self.previous.replace(id) >= Some(id) && self.compresses
    }

    /// Whether a reference is likely to name an earlier version of its own page, which the target
    /// has overwritten.
    pub fn distrusts(&self, id: (u16, u32), holder: Holder) -> bool {
        self.compresses && holder == self.own && self.versions.lock().has(id)
    }

    pub fn zero(&self, id: (u16, u32)) {
        self.versions.lock().zero(id);
    }

    /// Records a page's version. True if that has added it to the batch.
    pub fn page(
        &self,
        id: (u16, u32),
        (at, content): (usize, &Page),
        (digest, holder): (Digest, Option<Holder>),
        batch: &mut BatchBuilder,
    ) -> bool {
        let admits = self.compresses && !self.is_last_pass;
        let delta = self.versions.lock().update(id, (digest, content), admits);
        // A reference is smaller still.
        let delta = delta.filter(|_| self.compresses && holder.is_none());
        delta.is_some_and(|delta| batch.delta(id, (at as u32, digest), self.own, &delta))
    }
}
