//! Emitter: turns claimed batches into frames on the core link.

mod compression;
mod deltas;
mod pack;
mod stream;
mod supply;
mod waits;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::{FromSource, Holder, Kind, Lost};
use rackferry_migrator_protocol::session::ladder::{Rung, Spent};
use rackferry_migrator_protocol::stream::Item;
use rackferry_model::Compress;
use tokio::io::AsyncWrite;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::ask::Asked;
use super::batch::{Batch, Packing};
use super::batch_builder::BatchBuilder;
use super::flow::Flow;
use super::lane::Posting;
use super::pump::{Claiming, PageBuf, Parsed};
use super::seeded::Seeded;
use super::similar::Similar;
use super::versions::Versions;
use crate::compress::{Chain, Packers};
use crate::conn::{ConnError, FrameWriter};
use crate::cores::{Cores, InOrder};
use crate::ladders::SharedLadder;
use crate::limits::{PACKED_BATCHES, READ_BYTES};
use crate::pace::{Pace, Paced};
use crate::rack::images::IN_IMAGES;
use crate::rack::{PendingClaims, SCANNED};
use crate::reading::Reading;
use crate::stats::{Counters, CpuMoment, PAGE_RECORD, ZERO_RECORD, add, lap, timed};
use crate::uplink::Priority;
use compression::Compression;
use waits::Waits;

/// QEMU writes its device state in one go: if nothing has followed for so long, all is sent.
pub(super) const ALL_SENT: Duration = Duration::from_millis(5);

/// What the session's control task wants to be sent.
#[derive(Debug)]
pub enum Order {
    /// A small frame.
    Frame(FromSource),
    /// Contents of lost references: their holders do not have what the index says.
    Supply(Vec<Lost>),
    /// Contents that the VM's stop must not wait for. Their holders may have them all the same.
    SupplyUnasked(Vec<Lost>),
}

/// Writes batches to the core link.
pub struct Emitter<W> {
    writer: FrameWriter<Paced<W>>,
    flow: Arc<Flow>,
    counters: Arc<Counters>,
    claiming: Option<Claiming>,
    compression: Compression,
    waits: Waits,
    /// Another piece is waiting to be taken.
    has_next: bool,
    /// The last that the target was sent.
    interval: u32,
    cores: Cores,
    reading: Arc<Reading>,
    priority: Option<Arc<Priority>>,
    /// The end of memory was sent: what follows is device state.
    memory_ended: bool,
    scratch: BatchBuilder,
    /// Pages of all batches, also of those that are still being packed.
    batched: u64,
    /// Batches on their way to the link.
    packed: InOrder<io::Result<Packed>>,
    similar: Option<Similar>,
    versions: Option<Arc<Mutex<Versions>>>,
    chain: Option<Chain>,
    streams: Packers,
    seeded: Seeded,
    lane: Option<Posting>,
}

/// A batch that can be sent, and the buffer that its pages lie in.
struct Packed {
    batch: Batch,
    buf: Arc<PageBuf>,
    packing: Packing,
}

impl<W: AsyncWrite + Unpin> Emitter<W> {
    /// An emitter before its first batch, that keeps to a pace. `claiming` is none without dedup.
    pub fn new(
        writer: FrameWriter<W>,
        pace: Arc<Pace>,
        flow: Arc<Flow>,
        counters: Arc<Counters>,
        claiming: Option<Claiming>,
        compress: Compress,
    ) -> Self {
        let writer = writer.around(|inner| Paced::new(inner, pace, counters.clone()));
        let reading = Arc::default();
        let scratch = BatchBuilder::default();
        let priority = None;
        let memory_ended = false;
        let similar = None;
        let is_prepared = claiming.as_ref().is_some_and(|it| it.rack.ahead.has(it.claimant.host));
        let waits = Waits::new(claiming.as_ref().map(|it| it.claimant.session), counters.clone());
        Self {
            writer,
            flow,
            counters,
            claiming,
            compression: Compression::new(compress, is_prepared),
            waits,
            has_next: false,
            interval: 0,
            cores: Cores::sharing(0),
            reading,
            priority,
            memory_ended,
            scratch,
            batched: 0,
            packed: InOrder::default(),
            similar,
            versions: None,
            chain: None,
            streams: Packers::default(),
            seeded: Seeded::default(),
            lane: None,
        }
    }

    /// From the moment at which the stream is read straight, claims are not waited for either;
    /// until then the session holds back while other VMs are stopped.
    pub fn reading(self, reading: Arc<Reading>, priority: Arc<Priority>) -> Self {
        let yielding = priority.yielding();
        let writer = self.writer.around(|paced| paced.yielding(yielding, reading.clone()));
        Self { writer, reading, priority: Some(priority), ..self }
    }

    /// Batches are packed on these cores, several at a time, while they are free.
    pub fn on(self, cores: Cores) -> Self {
        Self { cores, ..self }
    }

    /// The emitter takes its rungs from this ladder, and steers it.
    pub fn with_ladder(mut self, ladder: Arc<SharedLadder>) -> Self {
        self.compression.ladder = ladder;
        self
    }

    /// The emitter sends only what differs of pages that are similar to what other VMs have sent to
    /// the target. The target must know that.
    pub fn with_similar(self, similar: Similar) -> Self {
        Self { versions: similar.versions.clone(), similar: Some(similar), ..self }
    }

    /// The target READs the data of batches.
    pub(super) fn with_lane(self, lane: Posting) -> Self {
        Self { lane: Some(lane), ..self }
    }

    /// Runs until both queues are closed or the connection breaks. Orders go before batches,
    /// but disk writes take turns with them.
    pub async fn run(
        mut self,
        mut parsed: mpsc::Receiver<Parsed>,
        mut orders: mpsc::Receiver<Order>,
    ) -> Result<(), ConnError> {
        let mut parsed_open = true;
        let mut orders_open = true;
        let mut disk_bytes = 0;
        while parsed_open || orders_open || !self.packed.is_empty() {
            if disk_bytes >= READ_BYTES {
                disk_bytes = 0;
                self.write_all().await?;
                if let Ok(parsed) = parsed.try_recv() {
                    self.emit(parsed, &mut orders).await?;
                }
            }
            let priority = self.priority.clone().filter(|p| self.memory_ended && p.is_held());
            self.has_next = !parsed.is_empty();
            let packs_ahead = self.packs_ahead();
            let takes_piece = parsed_open && (packs_ahead || self.takes_more());
            let full_since = (self.packed.len() >= PACKED_BATCHES).then(Instant::now);
            tokio::select! {
                biased;
                order = orders.recv(), if orders_open => match order {
                    Some(order) => {
                        if let Order::Frame(FromSource::DiskWrite(write)) = &order {
                            disk_bytes += write.data.cost();
                        }
                        self.obey(order).await?;
                    }
                    None => orders_open = false,
                },
                packed = self.packed.next(), if !self.packed.is_empty() && !packs_ahead => {
                    if let Some(since) = full_since {
                        self.waits.packed(since);
                    }
                    self.write_packed(packed?).await?;
                }
                piece = parsed.recv(), if takes_piece => match piece {
                    Some(piece) => {
                        self.has_next = !parsed.is_empty();
                        self.emit(piece, &mut orders).await?;
                    }
                    None => parsed_open = false,
                },
                // The target loads what it has: the link would stand still.
                () = sleep(ALL_SENT), if priority.is_some() => {
                    priority.iter().for_each(|priority| priority.end());
                }
            }
        }
        Ok(())
    }

    /// Sends one piece of the stream, as soon as its claims are answered. `orders` are obeyed while
    /// it waits for that, and while the end of memory waits for what is unresolved. Not cancel
    /// safe.
    pub async fn emit(
        &mut self,
        parsed: Parsed,
        orders: &mut mpsc::Receiver<Order>,
    ) -> Result<(), ConnError> {
        let Parsed { buf, items, digests, public, claims, asked, ram } = parsed;
        let mut answers = match claims {
            // All of it is sent, and nothing waits for a shard or a holder.
            Some(_) if self.reading.is_straight() => Vec::new(),
            Some(claims) => self.holders(claims, asked, orders).await?,
            None => Vec::new(),
        };
        if let Some(Claiming { claimant, .. }) = &self.claiming {
            self.seeded.apply((ram, &items), &digests, &mut answers, *claimant);
        }
        let mut similar = self.similar.take();
        let found = self.counters.similar_bytes.load(Relaxed) / PAGE_SIZE as u64;
        // A stopped VM waits for no content of another.
        let is_worth_it = !self.reading.is_straight()
            && !self.reading.is_disk()
            && !digests.is_empty()
            && self.compression.known.is_likely()
            && similar.as_mut().is_some_and(|similar| similar.pays(self.rung(), found));
        let mut bases = match (&mut similar, &self.claiming) {
            (Some(similar), Some(Claiming { domain, .. })) if is_worth_it => {
                let start = CpuMoment::now();
                let bases = similar.bases(*domain, &buf, (ram, &items), &digests, &answers);
                lap(&self.counters.similar_ns, start);
                bases
            }
            _ => Vec::new(),
        }
        .into_iter();
        let mut next = 0;
        let mut interval = self.interval;
        let mut zeros = 0;
        let mut deltas = self.deltas();
        for item in items {
            let id = item.page().map(|id| (id.block, id.page));
            if deltas.as_mut().zip(id).is_some_and(|(deltas, id)| deltas.begins_pass(id)) {
                self.flush(&buf).await?;
            }
            if interval != self.interval && item.page().is_some() {
                self.begin_interval(interval, &buf).await?;
            }
            match item {
                Item::Page { block, page, at } => {
                    let (id, content) = ((block, page), (at, buf.page(at)));
                    let holder = answers.get(next).copied().flatten();
                    let claim = digests.get(next).map(|digest| (*digest, holder));
                    let is_public = public.get(next) == Some(&true);
                    next += 1;
                    let base = bases.next().flatten();
                    let s = &mut self.scratch;
                    match deltas.as_ref().zip(claim) {
                        Some((deltas, claim)) => {
                            deltas.page(id, content, claim, base, is_public, s)
                        }
                        None => s.page(id, content, claim, base, is_public),
                    }
                    if s.is_full() {
                        self.flush(&buf).await?;
                    }
                }
                Item::Zero { block, page } => {
                    zeros += 1;
                    deltas.iter().for_each(|deltas| deltas.zero((block, page)));
                    self.scratch.zero(block, page);
                }
                Item::Interval(next) => interval = next,
                Item::SectionEnd => {}
                // A layout may overtake earlier batches, so that these are compressed side by side.
                layout @ Item::Bytes { .. } if self.reading.is_disk() => {
                    self.outside_ram(layout, &buf, orders).await?;
                }
                other => {
                    self.flush(&buf).await?;
                    self.write_all().await?;
                    self.outside_ram(other, &buf, orders).await?;
                }
            }
        }
        add(&self.counters.zero_bytes, zeros * PAGE_SIZE);
        drop(bases);
        self.similar = similar;
        self.flush(&buf).await
    }

    async fn begin_interval(&mut self, interval: u32, buf: &Arc<PageBuf>) -> Result<(), ConnError> {
        self.flush(buf).await?;
        self.write_all().await?;
        self.interval = interval;
        self.frame(&FromSource::Interval(interval)).await
    }

    /// Who has or brings the contents of a piece; no word of any if the VM stops meanwhile.
    async fn holders(
        &mut self,
        claims: PendingClaims,
        asked: Option<Asked>,
        orders: &mut mpsc::Receiver<Order>,
    ) -> Result<Vec<Option<Holder>>, ConnError> {
        let reading = self.reading.clone();
        let counters = self.counters.clone();
        let answered = async {
            let mut answers = claims.finish().await;
            let ahead = answers.iter().flatten().filter(|it| it.session == SCANNED);
            add(&counters.present_bytes, ahead.count() * PAGE_SIZE);
            if let Some(asked) = asked {
                add(&counters.present_bytes, asked.complete(&mut answers).await * PAGE_SIZE);
                let stored = answers.iter().flatten().filter(|it| it.session == IN_IMAGES);
                add(&counters.from_images, stored.count() * PAGE_SIZE);
            }
            answers
        };
        let straight = reading.straight();
        tokio::pin!(answered, straight);
        let mut orders_open = true;
        loop {
            tokio::select! {
                // A piece that is answered is packed while the batches before it are written.
                biased;
                answers = &mut answered => return Ok(answers),
                () = &mut straight => return Ok(Vec::new()),
                packed = self.packed.next(), if !self.packed.is_empty() => {
                    self.write_packed(packed?).await?;
                }
                // The question that is waited for may be among them.
                order = orders.recv(), if orders_open => match order {
                    Some(order) => self.obey(order).await?,
                    None => orders_open = false,
                },
            }
        }
    }

    async fn outside_ram(
        &mut self,
        item: Item,
        buf: &PageBuf,
        orders: &mut mpsc::Receiver<Order>,
    ) -> Result<(), ConnError> {
        match item {
            Item::Bytes { range, boundary } => self.stream(&buf.bytes()[range], boundary).await,
            Item::RamStart { head, .. } => self.write(Kind::RamStart, &[&buf.bytes()[head]]).await,
            Item::RamEnd => {
                // Device state goes out only when every page is in place at the target. Supplies
                // are still due.
                self.drain(orders).await?;
                self.flow.memory_ends();
                self.memory_ended = true;
                // Device state may shrink although the pages did not.
                self.compression.known = Default::default();
                self.write(Kind::RamEnd, &[]).await
            }
            Item::Fallback { last, .. } => {
                self.drain(orders).await?;
                let last = last.map(|p| (p.block, p.page));
                self.frame(&FromSource::Fallback { last }).await
            }
            _ => Ok(()),
        }
    }

    /// Waits until everything sent is resolved, obeying orders meanwhile.
    async fn drain(&mut self, orders: &mut mpsc::Receiver<Order>) -> Result<(), ConnError> {
        let flow = self.flow.clone();
        let drained = flow.drained();
        tokio::pin!(drained);
        loop {
            tokio::select! {
                () = &mut drained => return Ok(()),
                order = orders.recv() => match order {
                    Some(order) => self.obey(order).await?,
                    None => {
                        drained.await;
                        return Ok(());
                    }
                },
            }
        }
    }

    fn rung(&self) -> Rung {
        self.compression.rung(&self.flow, &self.reading)
    }

    /// Sends all batches that are being packed.
    async fn write_all(&mut self) -> Result<(), ConnError> {
        while !self.packed.is_empty() {
            let since = Instant::now();
            let packed = self.packed.next().await?;
            self.waits.packed(since);
            self.write_packed(packed).await?;
        }
        Ok(())
    }

    /// Sends a batch; there may have been none.
    async fn write_packed(&mut self, packed: Option<io::Result<Packed>>) -> Result<(), ConnError> {
        let Some(packed) = packed else { return Ok(()) };
        let Packed { mut batch, buf, packing } = packed?;
        let forgone = self.compression.packed(&batch, packing, &self.counters);
        let steers = self.compression.steers(&batch, &self.flow, &self.reading);
        // Before `kept` takes the similar pages out of the batch.
        let pages = batch.sent() + batch.references();
        let own = batch.sent() - batch.similar() + batch.deltas;
        let contents = batch.sent() * PAGE_SIZE;
        let compressed = (own * PAGE_SIZE).saturating_sub(batch.content_bytes());
        let referred = (pages * PAGE_SIZE).saturating_sub(batch.content_bytes() + compressed);
        let (seq, kept) = batch.kept(&buf);
        let parts = batch.payload(&buf);
        let bytes = parts.iter().map(|part| part.len()).sum();
        if self.flow.is_first_pass() {
            add(&self.counters.forgone_bytes, forgone);
        } else {
            add(&self.counters.repeated_bytes, bytes);
            add(&self.counters.repeated_contents, contents);
            add(&self.counters.delta_bytes, batch.deltas * PAGE_SIZE);
        }
        self.flow.sent(seq, bytes, (batch.sent() + batch.references(), batch.zeros()), kept);
        let sending = async {
            match &mut self.lane {
                Some(lane) => lane.send(&mut self.writer, &self.flow, seq, &parts).await,
                None => self.writer.send(batch.kind(), &parts).await,
            }
        };
        timed(&self.counters.send_ns, sending).await?;
        let mut spent = self.waits.written(self.writer.get_ref(), &self.flow);
        if !self.packed.is_empty() && !self.packed.is_next_done() {
            spent.writing = Duration::ZERO;
        }
        if steers {
            let spent = Spent { pages, compression: batch.packing(), ..spent };
            self.compression.steer(spent, bytes, &self.flow);
        }
        add(&self.counters.batches, 1);
        add(&self.counters.as_stream, pages * PAGE_RECORD + batch.zeros() * ZERO_RECORD);
        add(&self.counters.compression_bytes, compressed);
        add(&self.counters.referred, referred);
        self.scratch.give_back(batch);
        Ok(())
    }

    async fn obey(&mut self, order: Order) -> Result<(), ConnError> {
        match order {
            Order::Frame(frame) => self.frame(&frame).await,
            Order::Supply(lost) => self.supply_all(&lost, true).await,
            Order::SupplyUnasked(due) => self.supply_all(&due, false).await,
        }
    }

    async fn frame(&mut self, frame: &FromSource) -> Result<(), ConnError> {
        let mut payload = Vec::new();
        let kind = frame.encode(&mut payload);
        self.write(kind, &[&payload]).await
    }

    async fn write(&mut self, kind: Kind, parts: &[&[u8]]) -> Result<(), ConnError> {
        self.writer.send(kind, parts).await?;
        Ok(())
    }
}
