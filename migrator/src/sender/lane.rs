//! The source's end of a lane: the data of batches lies in a ring, where the target READs it by
//! RDMA.
//!
//! Invariant: a place of the ring is not written again before the target has acknowledged its
//! batch. Until then the data can be sent over TCP instead, also when the device is gone.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use rackferry_migrator_protocol::frame::{FrameError, Kind, LANE_PLACES, PLACE_BYTES, Posted};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use tokio::io::AsyncWrite;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use super::flow::Flow;
use crate::conn::{ConnError, FrameReader, FrameWriter, Framed, PageRead};
use crate::limits::{PLACE_WAIT, WORTH_A_READ};
use crate::pace::{Pace, Paced};
use crate::stats::Counters;

/// Memory of one session that its target may read. It outlives its registration with a device.
#[derive(Debug)]
pub struct Ring(File);

impl Ring {
    /// An empty ring.
    pub fn new() -> io::Result<Self> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create("rackferry-lane", flags)?);
        file.set_len((LANE_PLACES * PLACE_BYTES) as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK)?;
        Ok(Self(file))
    }

    fn write(&self, posted: &Posted, parts: &[&[u8]]) -> io::Result<()> {
        let slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let written = rustix::io::pwritev(&self.0, &slices, posted.offset() as u64)?;
        if written == posted.bytes() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }

    /// Appends posted data to `out`.
    pub fn read(&self, posted: &Posted, out: &mut Vec<u8>) -> io::Result<()> {
        let start = out.len();
        out.resize(start + posted.bytes(), 0);
        self.0.read_exact_at(&mut out[start..], posted.offset() as u64)
    }
}

impl AsFd for Ring {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A lane whose queue pairs are connected.
#[derive(Debug)]
pub struct Lane {
    /// What the target reads.
    pub ring: Arc<Ring>,
    /// The connection on which it was set up.
    pub control: Framed,
    /// The task that keeps the ring readable for the target; it ends if the device is gone.
    pub readable: AbortOnDropHandle<()>,
}

impl Lane {
    /// The emitter's part, and the task that serves the target until the session ends.
    pub(crate) fn start(
        self,
        pace: Arc<Pace>,
        counters: Arc<Counters>,
    ) -> (Posting, impl Future<Output = ()> + Send) {
        let Self { ring, control, readable } = self;
        let closed = CancellationToken::new();
        let places = [None; LANE_PLACES];
        let posting = Posting {
            ring: ring.clone(),
            closed: closed.clone(),
            places,
            next: 0,
            place_wait: PLACE_WAIT,
        };
        let serving = async move {
            let (reader, writer) = control;
            let writer = writer.around(|inner| Paced::new(inner, pace, counters));
            let readable = async {
                // Also when nothing more is posted: the target may still read what was.
                let _ = readable.await;
                closed.cancel();
            };
            let resending = async {
                let Err(error) = resend(&ring, reader, writer, &closed).await;
                debug!(%error, "a lane has ended");
                closed.cancel();
            };
            tokio::join!(readable, resending);
        };
        (posting, serving)
    }
}

/// Sends what the target could not read, until the connection ends.
async fn resend<W: AsyncWrite + Unpin>(
    ring: &Ring,
    mut reader: FrameReader<PageRead>,
    mut writer: FrameWriter<W>,
    closed: &CancellationToken,
) -> Result<!, ConnError> {
    let mut payload = Vec::new();
    loop {
        let got = reader.next(&mut payload).await?;
        if got != Kind::Resend {
            return Err(FrameError::Unexpected { got }.into());
        }
        closed.cancel();
        let posted = Posted::decode(&payload)?;
        payload.clear();
        ring.read(&posted, &mut payload)?;
        writer.send(Kind::Resent, &[&payload]).await?;
    }
}

/// Puts the data of batches into the ring.
#[derive(Debug)]
pub struct Posting {
    ring: Arc<Ring>,
    /// After the first error, on either side.
    closed: CancellationToken,
    /// The batch that each place was last used for.
    places: [Option<u64>; LANE_PLACES],
    next: usize,
    /// A batch that has waited so long for its place goes over TCP.
    pub(super) place_wait: Duration,
}

impl Posting {
    /// Batches may still be posted. A lane that is closed stays so.
    pub(crate) fn is_open(&self) -> bool {
        !self.closed.is_cancelled()
    }

    /// Sends batch `seq`, whose head is the first of `parts`: its data by RDMA, if that works and
    /// is worth it. Not cancel safe.
    pub(crate) async fn send<W: AsyncWrite + Unpin>(
        &mut self,
        writer: &mut FrameWriter<Paced<W>>,
        flow: &Flow,
        seq: u64,
        parts: &[&[u8]],
    ) -> Result<usize, ConnError> {
        let head = parts[0];
        let data = &parts[1..];
        let posted = self.is_open().then(|| Posted::of(self.next, data)).flatten();
        let Some(posted) = posted.filter(|posted| posted.bytes() >= WORTH_A_READ) else {
            return writer.send(Kind::Batch, parts).await;
        };
        if let Some(earlier) = self.places[self.next] {
            let free = timeout(self.place_wait, flow.received(earlier));
            if writer.get_mut().wait_for_link(free).await.is_err() {
                return writer.send(Kind::Batch, parts).await;
            }
        }
        if let Err(error) = self.ring.write(&posted, data) {
            warn!(%error, "cannot write pages for RDMA; using TCP");
            self.closed.cancel();
        }
        if !self.is_open() {
            return writer.send(Kind::Batch, parts).await;
        }
        self.places[self.next] = Some(seq);
        self.next = (self.next + 1) % LANE_PLACES;
        // The card answers READs whatever the link's limit is: so the target learns of them no
        // sooner than that allows.
        writer.get_mut().admit(posted.bytes()).await;
        let mut place = Vec::with_capacity(Posted::LEN);
        posted.encode(&mut place);
        writer.send(Kind::Posted, &[&place, head]).await
    }
}
