//! What is done with pages of QEMU's stream: reading, hashing, claiming.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BufMut;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::stream::Item;
use tokio::io::AsyncRead;
use tokio::time::{Instant, timeout_at};
use tokio_util::io::poll_read_buf;

use super::buf::{BufPool, PageBuf};
use super::{Claiming, Parsed};
use crate::limits::{GATHER, GATHER_FIRST, STREAMING};
use crate::reading::Reading;
use crate::sender::flow::Flow;
use crate::sender::recorder::Recording;
use crate::stats::{Counters, CpuMoment, lap, timed};

/// Takes in what QEMU sends.
#[derive(Debug)]
pub(super) struct Intake {
    pub(super) flow: Arc<Flow>,
    pub(super) claiming: Option<Claiming>,
    pub(super) counters: Arc<Counters>,
    pub(super) reading: Arc<Reading>,
    pub(super) recording: Recording,
    pub(super) pool: Arc<BufPool>,
}

impl Intake {
    /// Adds what is there, up to `room` bytes; false at the end of the connection. Not cancel safe.
    pub(super) async fn fill<R: AsyncRead + Unpin>(
        &self,
        socket: &mut R,
        bytes: &mut Vec<u8>,
        room: usize,
    ) -> io::Result<bool> {
        let end = bytes.len() + room;
        bytes.reserve(room);
        let before = bytes.len();
        poll_fn(|cx| self.poll_fill(socket, cx, bytes, end)).await?;
        self.gather(socket, bytes, end, before).await?;
        Ok(bytes.len() > before)
    }

    /// While pages stream in, waits a moment for a batch to fill: what is done once a batch (claims
    /// at every shard, frames, wake-ups) costs the same for 20 pages as for 255. Not once the VM is
    /// stopped.
    async fn gather<R: AsyncRead + Unpin>(
        &self,
        socket: &mut R,
        bytes: &mut Vec<u8>,
        end: usize,
        before: usize,
    ) -> io::Result<()> {
        let deadline =
            Instant::now() + if self.flow.is_first_pass() { GATHER_FIRST } else { GATHER };
        let reading = self.reading.clone();
        let stopped = reading.straight();
        tokio::pin!(stopped);
        while (before + STREAMING..end).contains(&bytes.len()) {
            let had = bytes.len();
            let more = poll_fn(|cx| self.poll_fill(socket, cx, bytes, end));
            tokio::select! {
                biased;
                () = &mut stopped => break,
                more = timeout_at(deadline, more) => match more {
                    Ok(done) => done?,
                    Err(_) => break,
                }
            }
            if bytes.len() == had {
                break;
            }
        }
        Ok(())
    }

    /// Ready as soon as there is something and no more comes at once, or at the end of the stream.
    fn poll_fill<R: AsyncRead + Unpin>(
        &self,
        socket: &mut R,
        cx: &mut Context<'_>,
        bytes: &mut Vec<u8>,
        end: usize,
    ) -> Poll<io::Result<()>> {
        let start = CpuMoment::now();
        let before = bytes.len();
        let mut result = Poll::Ready(Ok(()));
        while bytes.len() < end {
            let had = bytes.len();
            let mut room = BufMut::limit(&mut *bytes, end - had);
            match poll_read_buf(Pin::new(&mut *socket), cx, &mut room) {
                Poll::Ready(Ok(n)) if n > 0 => {}
                Poll::Pending if bytes.len() > before => break,
                other => {
                    result = other.map_ok(drop);
                    break;
                }
            }
        }
        lap(&self.counters.read_ns, start);
        result
    }

    /// Counts the pages of a piece, which has no digests yet.
    pub(super) fn take(&self, buf: Arc<PageBuf>, items: Vec<Item>) -> Parsed {
        let zeros = items.iter().filter(|item| matches!(item, Item::Zero { .. })).count();
        self.flow.take(items.iter().filter_map(Item::page).count() - zeros, zeros);
        Parsed {
            buf,
            items,
            digests: Vec::new(),
            public: Vec::new(),
            claims: None,
            asked: None,
            ram: None,
        }
    }

    /// Like [`Self::take`], and hashes the pages.
    pub(super) fn hash(&self, buf: Arc<PageBuf>, items: Vec<Item>) -> Parsed {
        let mut parsed = self.take(buf, items);
        if let Some(claiming) = &self.claiming {
            let start = CpuMoment::now();
            let pages: Vec<&[u8; PAGE_SIZE]> = parsed
                .items
                .iter()
                .filter_map(|item| match item {
                    Item::Page { at, .. } => Some(parsed.buf.page(*at)),
                    _ => None,
                })
                .collect();
            parsed.digests.reserve(pages.len());
            claiming.rack.hasher.digest_batch(&pages, &mut parsed.digests);
            lap(&self.counters.hash_ns, start);
        }
        if let Some(recorder) = &self.recording {
            recorder.record(&parsed.buf, &parsed.items, &parsed.digests);
        }
        // After the recorder: verify mode compares the site's digests.
        if let Some(Claiming { rack, domain, .. }) = &self.claiming {
            parsed.public = rack.name(*domain, &mut parsed.digests);
        }
        parsed
    }

    /// Claims the digests of a piece, unless its pages are to be sent as they are. Pieces must be
    /// handed on in the order of their claims: the target treats content of this session as lost if
    /// its reference comes first.
    pub(super) async fn claim(&self, parsed: &mut Parsed) {
        let Some(Claiming { rack, scope, crossing, claimant, .. }) = &self.claiming else { return };
        if !parsed.digests.is_empty()
            && !self.reading.is_straight()
            && !rack.is_barred(claimant.session)
        {
            let claim = rack.claim_unsent(*scope, *crossing, *claimant, &parsed.digests);
            parsed.claims = Some(timed(&self.counters.claim_ns, claim).await);
        }
    }
}
