//! Applies the source's frames to guest memory.

mod resolve;
mod settle;
#[cfg(test)]
pub(crate) mod tests;

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE, xor};
use rackferry_migrator_protocol::frame::{
    BatchView, FrameError, FromSource, Holder, Kind, Lost, RunKind,
};
use rackferry_migrator_protocol::session::outstanding::{Outstanding, PageId, ReferenceId};
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::changes::Changes;
use super::place::{PlaceError, Placed, Placer};
use super::unpack::Contents;
use super::wanted::Wanted;
use crate::rack::images::Inbox;
use crate::rack::{Rack, StoreReader};
use crate::stats::{Counters, CpuMoment, add, lap};

/// A QEMU that does not read for so long hangs.
const HANGS_AFTER: Duration = Duration::from_secs(5);

/// QEMU loads markers within this, or its memory is not where it was looked for.
const MARKERS_LIMIT: Duration = Duration::from_secs(5);
/// Time between two looks for them.
const MARKERS_PAUSE: Duration = Duration::from_millis(1);

/// Why a move cannot go on at the target.
#[derive(Debug, Error)]
pub enum ReceiveError {
    /// The connection has ended.
    #[error("{0}")]
    Lost(String),
    /// The source sent something that is not the protocol.
    #[error("the source's frames: {0}")]
    Frame(#[from] FrameError),
    /// Batches must come in order, none left out.
    #[error("batch {got} came where {expected} was due")]
    Order {
        /// What came.
        got: u64,
        /// What was due.
        expected: u64,
    },
    /// A page was damaged on the way, or the source's hash is wrong.
    #[error("content of batch {seq} does not match its digest")]
    Digest {
        /// Number of the batch.
        seq: u64,
    },
    /// ram's END came while references were outstanding.
    #[error("the source ended guest memory with {0} references unresolved")]
    Unresolved(usize),
    /// Placing failed.
    #[error(transparent)]
    Place(#[from] PlaceError),
    /// A content could not be kept for others.
    #[error("keeping content for others: {0}")]
    Keep(#[from] crate::memory::MemoryError),
    /// Decompression failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// QEMU does not take what it is given.
    #[error("its migration socket: {0}")]
    Qemu(std::io::Error),
}

/// A reference of the batch at hand.
type Reference = (PageId, ReferenceId, Digest, Holder);

/// Applies frames in their order.
pub struct Applier {
    session: u64,
    /// The dedup domain that the source names in its batches.
    pub(crate) domain: DomainId,
    /// Is told once whether the source deduplicates.
    pub(super) dedup_watcher: Option<oneshot::Sender<bool>>,
    pub(crate) placer: Placer,
    rack: Arc<Rack>,
    counters: Arc<Counters>,
    outstanding: Outstanding,
    /// Contents that references wait for.
    pub wanted: Wanted,
    /// QEMU's migration socket.
    pub qemu: Option<OwnedWriteHalf>,
    reader: StoreReader,
    /// Gets the blocks that `reader` has found in images.
    pub(super) inbox: Arc<Inbox>,
    digests: Vec<Digest>,
    references: Vec<Reference>,
    /// Those whose contents are similar to their pages.
    similar: Vec<Reference>,
    changes: Changes,
    wanted_here: Vec<Digest>,
    entries: HashMap<u32, Vec<(Digest, u32)>>,
    /// References that wait, whether the source was asked or not: it may supply them unasked.
    /// Each with the interval of its batch.
    open: HashMap<ReferenceId, (Digest, u32)>,
    /// The interval of the next batch.
    interval: u32,
    /// Contents that the host's map had refused when the session began.
    refused: u64,
    lost: Vec<Lost>,
    next_seq: u64,
    resolved: Vec<u64>,
    ack_due: bool,
    /// Pages came before QEMU's stream: many of its references name what is in place already.
    is_seeded: bool,
    /// The pages go into a prepared memory, which knows the content of each of its pages.
    pub(crate) prepares: bool,
    /// Pages as they are in place.
    in_place: Vec<[u8; PAGE_SIZE]>,
}

impl Applier {
    /// Nothing received yet.
    pub fn new(
        session: u64,
        placed: Option<Placed>,
        rack: Arc<Rack>,
        counters: Arc<Counters>,
    ) -> Self {
        let inbox = Arc::<Inbox>::default();
        Self {
            session,
            domain: DomainId::SITE,
            dedup_watcher: None,
            interval: 0,
            refused: rack.store.refused(),
            placer: Placer::new(placed),
            rack,
            counters,
            outstanding: Outstanding::default(),
            wanted: Wanted::default(),
            qemu: None,
            reader: StoreReader::with_inbox(inbox.clone()),
            inbox,
            digests: Vec::new(),
            references: Vec::new(),
            similar: Vec::new(),
            changes: Changes::default(),
            wanted_here: Vec::new(),
            entries: HashMap::new(),
            open: HashMap::new(),
            lost: Vec::new(),
            next_seq: 0,
            resolved: Vec::new(),
            ack_due: false,
            is_seeded: false,
            prepares: false,
            in_place: Vec::new(),
        }
    }

    /// Handles one frame; returns those that the caller must know. `contents` may have those of a
    /// batch already.
    pub async fn frame(
        &mut self,
        kind: Kind,
        payload: &[u8],
        contents: &mut Contents,
    ) -> Result<Option<FromSource>, ReceiveError> {
        match kind {
            Kind::Batch => self.batch(BatchView::decode(payload)?, contents)?,
            Kind::ChainedBatch => self.batch(BatchView::decode_chained(payload)?, contents)?,
            Kind::Supply => self.supply(payload)?,
            _ => match FromSource::decode(kind, payload)? {
                frame if self.placer.pieces.is_some() => return Ok(Some(frame)),
                FromSource::Interval(interval) => self.interval = interval,
                FromSource::Stream { boundary, bytes } => self.placer.forward(&bytes, boundary),
                FromSource::RamStart(head) => {
                    self.all_resolved()?;
                    self.is_seeded = self.next_seq > 0;
                    self.placer.ram_start(&head)?;
                    self.prove_memory().await?;
                }
                FromSource::RamEnd => {
                    self.all_resolved()?;
                    self.placer.ram_end()?;
                    return Ok(Some(FromSource::RamEnd));
                }
                FromSource::Fallback { last } => {
                    self.all_resolved()?;
                    self.placer.fallback(last.map(|(block, page)| PageId { block, page }))?;
                }
                other => return Ok(Some(other)),
            },
        }
        // Records that were kept back would be loaded during the pause.
        self.flush().await?;
        Ok(None)
    }

    /// Has QEMU load the markers, and waits until they appear in its memory.
    async fn prove_memory(&mut self) -> Result<(), ReceiveError> {
        if !self.placer.awaits_markers() {
            return Ok(());
        }
        self.flush().await?;
        let deadline = Instant::now() + MARKERS_LIMIT;
        while self.placer.awaits_markers() && Instant::now() < deadline {
            sleep(MARKERS_PAUSE).await;
            self.placer.find_markers()?;
        }
        Ok(self.placer.give_up_markers("its marker page did not appear in QEMU's memory")?)
    }

    pub(crate) fn all_resolved(&self) -> Result<(), ReceiveError> {
        match self.outstanding.len() {
            0 => Ok(()),
            n => Err(ReceiveError::Unresolved(n)),
        }
    }

    /// Gives QEMU what is collected for it.
    pub async fn flush(&mut self) -> Result<(), ReceiveError> {
        if let Some(qemu) = &mut self.qemu
            && !self.placer.out.is_empty()
        {
            let written = timeout(HANGS_AFTER, qemu.write_all(&self.placer.out)).await;
            written.unwrap_or(Err(ErrorKind::TimedOut.into())).map_err(ReceiveError::Qemu)?;
            self.placer.out.clear();
        }
        Ok(())
    }

    /// What the source is to be told about batches, if there is news.
    pub fn take_ack(&mut self) -> Option<(u64, Vec<u64>)> {
        std::mem::take(&mut self.ack_due)
            .then(|| (self.next_seq, std::mem::take(&mut self.resolved)))
    }

    fn batch(&mut self, view: BatchView<'_>, contents: &mut Contents) -> Result<(), ReceiveError> {
        if view.seq != self.next_seq {
            return Err(ReceiveError::Order { got: view.seq, expected: self.next_seq });
        }
        self.next_seq += 1;
        self.domain = view.domain;
        if let Some(has_dedup) = view.has_dedup()
            && let Some(watcher) = self.dedup_watcher.take()
        {
            // The agent may be ending.
            let _ = watcher.send(has_dedup);
        }
        self.placer.interval = self.interval;
        self.ack_due = true;
        add(&self.counters.batches, 1);
        contents.unpack(&view, &self.rack.hasher, &self.counters)?;
        if view.deltas > 0 {
            self.complete_deltas(&view, contents.pages_mut())?;
            contents.verify(&view, &self.rack.hasher, &self.counters)?;
        }
        self.place_runs(&view, contents)?;
        self.resolve_here(view.seq)
    }

    /// Makes whole pages of deltas, which sources of earlier versions send. Their pages are as an
    /// earlier batch has left them.
    fn complete_deltas(
        &self,
        view: &BatchView<'_>,
        pages: &mut [[u8; PAGE_SIZE]],
    ) -> Result<(), ReceiveError> {
        let start = CpuMoment::now();
        let mut at = 0;
        let mut base = [0; PAGE_SIZE];
        for run in view.runs() {
            match run.kind {
                RunKind::Zero | RunKind::Reference | RunKind::Similar => {}
                RunKind::Raw => at += run.count as usize,
                RunKind::Delta => {
                    for page in run.first..run.first + run.count {
                        self.placer.read(PageId { block: run.block, page }, &mut base)?;
                        xor(&mut pages[at], &base);
                        at += 1;
                    }
                }
            }
        }
        lap(&self.counters.place_ns, start);
        Ok(())
    }

    /// Puts zeros and raw pages in place and notes references, in the order of the records.
    fn place_runs(
        &mut self,
        view: &BatchView<'_>,
        contents: &Contents,
    ) -> Result<(), ReceiveError> {
        let start = CpuMoment::now();
        let (pages, changes, digests) = contents.split(view);
        let mut raw = 0;
        let mut index = 0;
        let mut changes = view.similar().zip(changes);
        self.references.clear();
        self.similar.clear();
        self.outstanding.open_batch(view.seq, view.references() as u32);
        let mut runs = Vec::new();
        let mut end = (0, 0);
        for run in view.runs() {
            let first = PageId { block: run.block, page: run.first };
            self.placer.check(first, run.count)?;
            // A new pass may name a page whose earlier version is not placed yet.
            if std::mem::replace(&mut end, (run.block, run.first + run.count))
                > (run.block, run.first)
            {
                self.placer.runs(&std::mem::take(&mut runs))?;
            }
            let count = run.count as usize;
            match run.kind {
                RunKind::Zero => {
                    self.outstanding.overtake(first, run.count);
                    self.zeros(first, run.count)?;
                }
                RunKind::Raw | RunKind::Delta => {
                    self.outstanding.overtake(first, run.count);
                    match self.placer.location(first) {
                        Some(_) => runs.push((first, &pages[raw..raw + count])),
                        None => self.placer.pages(first, &pages[raw..raw + count])?,
                    }
                    if let Some(digests) = digests.get(raw..raw + count) {
                        if let Some((memory, page)) = self.placer.location(first) {
                            let entries = self.entries.entry(memory).or_default();
                            entries.extend(digests.iter().copied().zip(page..));
                        } else {
                            let pages = &pages[raw..raw + count];
                            self.label(first, digests);
                            let unverified = view.raw_digests().map(|_| self.domain);
                            self.rack.store.keep_brought(
                                self.session,
                                unverified,
                                digests,
                                pages,
                            )?;
                        }
                    }
                    raw += count;
                }
                RunKind::Reference | RunKind::Similar => {
                    for page in run.first..run.first + run.count {
                        let id = PageId { block: run.block, page };
                        let (digest, holder) = view.reference(index);
                        let reference = ReferenceId { seq: view.seq, index: index as u32 };
                        self.outstanding.wait(id, reference);
                        let change =
                            if run.kind == RunKind::Similar { changes.next() } else { None };
                        if let Some((whole, change)) = change {
                            self.changes.add(reference, whole, change);
                            self.similar.push((id, reference, digest, holder));
                        } else {
                            if let Some(pieces) = &mut self.placer.pieces {
                                pieces.label(id.block, page, &[digest], false);
                            }
                            self.references.push((id, reference, digest, holder));
                        }
                        index += 1;
                    }
                }
            }
        }
        self.placer.runs(&runs)?;
        lap(&self.counters.place_ns, start);
        self.note_contents();
        Ok(())
    }

    fn zeros(&mut self, first: PageId, count: u32) -> Result<(), PlaceError> {
        match self.prepares.then(|| self.placer.location(first)).flatten() {
            Some((memory, page)) => Ok(self.rack.store.discard(memory, page..page + count)?),
            None => self.placer.zeros(first, count),
        }
    }

    /// Tells a carried piece which of its contents are new to this host.
    fn label(&mut self, first: PageId, digests: &[Digest]) {
        if let Some(pieces) = &mut self.placer.pieces {
            pieces.label(first.block, first.page, digests, true);
        }
    }

    /// Contents that were placed can be referred to from now on.
    fn note_contents(&mut self) {
        for (memory, entries) in self.entries.iter_mut().filter(|(_, it)| !it.is_empty()) {
            let start = CpuMoment::now();
            self.rack.store.insert(*memory, self.domain, entries);
            entries.clear();
            lap(&self.counters.note_ns, start);
        }
    }
}
