//! READs the batches of a session out of its source's ring.

use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use rackferry_agent_core::MigrationId;
use rackferry_migrator::receiver::lane::RingReader;
use rackferry_migrator_protocol::frame::{PLACE_BYTES, Posted};
use rackferry_rdma::limits::{BATCH_MAX, PAGE_BYTES};
use rackferry_rdma::{Fetching, Landing, Memory, RdmaError, ReadBatch, Region, RemoteSlot, Ticket};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::opened::Opened;
use crate::metrics;

/// How long the READs of a batch may take: less than a paused VM waits for its target.
const READ: Duration = Duration::from_secs(2);

/// The ring of one source.
#[derive(Debug)]
pub(super) struct SourceRing {
    id: MigrationId,
    connected: Weak<Connected>,
    /// Releases the device when that is removed: the kernel waits for it, also while the session
    /// reads nothing.
    _owner: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct Connected {
    fetching: Fetching,
    /// READs land here, never in guest memory: one that ends late writes to memory that nothing
    /// reads any more.
    landing: Region<Landing>,
}

impl SourceRing {
    pub(super) fn new(
        opened: &Opened,
        id: MigrationId,
        fetching: Fetching,
    ) -> Result<Self, RdmaError> {
        let memory = Memory::new((PLACE_BYTES / PAGE_BYTES) as u32)?;
        let landing = Region::register(&opened.landing, memory)?;
        let owned = Arc::new(Connected { fetching, landing });
        let device = opened.device.clone();
        let connected = Arc::downgrade(&owned);
        let owner = tokio::spawn(async move {
            device.gone().await;
            drop(owned);
        });
        Ok(Self { id, connected, _owner: AbortOnDropHandle::new(owner) })
    }

    fn post(&self, posted: &Posted) -> anyhow::Result<Vec<Ticket>> {
        let connected = self.connected.upgrade().context("the device is gone")?;
        let slots = connected.landing.take(posted.bytes().div_ceil(PAGE_BYTES));
        let first = (posted.offset() / PAGE_BYTES) as u32;
        let mut slots = (first..).zip(slots.context("earlier READs have not ended")?).peekable();
        let mut tickets = Vec::new();
        while slots.peek().is_some() {
            let mut batch = ReadBatch::default();
            for (slot, landing) in slots.by_ref().take(BATCH_MAX) {
                batch.add(RemoteSlot { region: 0, slot }, landing);
            }
            tickets.push(connected.fetching.post(batch).map_err(|refused| refused.error)?);
        }
        Ok(tickets)
    }

    async fn copy(&self, posted: &Posted, out: &mut Vec<u8>) -> anyhow::Result<()> {
        let end = out.len() + posted.bytes();
        for ticket in self.post(posted)? {
            let done = ticket.await;
            metrics::rdma_ended(done.status.label());
            done.ok()?.iter().for_each(|slot| out.extend_from_slice(slot.bytes()));
        }
        out.truncate(end);
        metrics::rdma_core_read(posted.bytes());
        Ok(())
    }
}

impl RingReader for SourceRing {
    fn read<'a>(
        &'a mut self,
        posted: &'a Posted,
        out: &'a mut Vec<u8>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let copied = timeout(READ, self.copy(posted, out)).await;
            copied.context("READs have not ended in time").flatten().map_err(|e| format!("{e:#}"))
        })
    }

    fn give_up(self: Box<Self>, why: &str) {
        warn!(id = %self.id, why, "RDMA over the core link has failed; the migration continues over TCP");
        metrics::rdma_core_fallback("failed");
    }
}
