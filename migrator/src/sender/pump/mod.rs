//! Pump: reads QEMU's stream into batches with claimed digests.

mod buf;
mod feeder;
mod intake;
mod position;

use std::sync::Arc;

use rackferry_dedup_index::{Digest, DomainId};
use rackferry_migrator_protocol::frame::Holder;
use rackferry_migrator_protocol::stream::{
    Blocks, ChannelParser, Item, MAX_LOOKAHEAD, StreamError, StreamParser,
};
use thiserror::Error;
use tokio::io::AsyncRead;
use tokio::sync::watch;

use super::ask::Asked;
use super::flow::Flow;
use super::recorder::Recording;
use crate::limits::{EMPTY_MEMORY, GATHER, READ_BYTES};
use crate::memory::RAM_BLOCK;
use crate::rack::{PendingClaims, Rack, Scope};
use crate::reading::Reading;
use crate::stats::{Counters, CpuMoment, ZERO_RECORD, lap};
use intake::Intake;
use position::Position;

pub use buf::PageBuf;
pub use feeder::Feeder;

/// A piece of QEMU's stream on its way to the sender.
#[derive(Debug)]
pub struct Parsed {
    /// The bytes the items point into.
    pub buf: Arc<PageBuf>,
    /// What is in them.
    pub items: Vec<Item>,
    /// Digests of the `Page` items, in order; empty without dedup.
    pub digests: Vec<Digest>,
    /// Which of them are of public content; may be empty.
    pub public: Vec<bool>,
    /// Claims of those digests that are not zero pages, in order; none if all pages are to be sent.
    pub claims: Option<PendingClaims>,
    /// What the target was asked about them, if its answer is waited for.
    pub asked: Option<Asked>,
    /// The block that is the guest's memory, if that is known.
    pub ram: Option<u16>,
}

impl Parsed {
    /// Makes a piece of the items from `at` on, among which is no page.
    pub fn split_off(&mut self, at: usize) -> Self {
        let buf = self.buf.clone();
        let items = self.items.split_off(at);
        Self {
            buf,
            items,
            digests: Vec::new(),
            public: Vec::new(),
            claims: None,
            asked: None,
            ram: self.ram,
        }
    }
}

/// Why the stream of the source QEMU cannot be carried on.
#[derive(Debug, Error)]
pub enum PumpError {
    /// The socket failed.
    #[error("reading QEMU's migration stream: {0}")]
    Read(#[from] std::io::Error),
    /// QEMU sent something that cannot be carried.
    #[error("QEMU's migration stream: {0}")]
    Stream(#[from] StreamError),
    /// The rest of the stream could only be passed on as it is.
    #[error("QEMU's migration stream cannot be carried by several connections: {0}")]
    Opaque(String),
    #[error("post-copy: {0}")]
    Postcopy(String),
    /// The session's sender is gone.
    #[error("the session ended")]
    Ended,
}

impl PumpError {
    /// QEMU has ended its stream, and knows why.
    pub fn is_of_qemu(&self) -> bool {
        match self {
            Self::Read(_) => true,
            Self::Stream(error) => error.is_early_end(),
            _ => false,
        }
    }
}

/// How claims are made; none without dedup.
#[derive(Debug, Clone)]
pub struct Claiming {
    /// The rack whose shards answer.
    pub rack: Arc<Rack>,
    /// The VM's dedup domain.
    pub domain: DomainId,
    /// Which shards.
    pub scope: Scope,
    /// The crossing of this evacuation.
    pub crossing: u64,
    /// This session and its target host.
    pub claimant: Holder,
}

/// One read while the brake is on and the last pass was small: four empty sections, each of a pass
/// in which QEMU found nothing, or the begin of a page. QEMU is blocked until there is room for
/// more. A pass that is not small is read at full speed, for one that is held up in the middle only
/// grows.
const BRAKED_READ: usize = 72;
/// Pages of a section that ends a small pass. QEMU ends a section every 50 ms in the middle of a
/// pass, too; by then it has sent more.
const SMALL_PASS: usize = 64;
/// One read while the brake is on and a pass may turn out to be small: what follows it waits for
/// the next pause.
const SMALL_READ: usize = 16 << 10;

/// Reads QEMU's stream, takes it apart and claims what is in it.
pub struct Pump<R> {
    socket: R,
    intake: Intake,
    parser: StreamParser,
    /// In the place of that for a multifd channel.
    channel: Option<ChannelParser>,
    ram: Option<u16>,
    position: Position,
    /// All pages before this interval are counted in the flow.
    interval: watch::Sender<u32>,
    /// What the last piece left over.
    carry: Vec<u8>,
    /// Pages since the last end of a section.
    section_pages: usize,
    /// A small pass has ended since the last pause.
    idle: bool,
    /// Zero pages since the last page with content.
    zeros: usize,
}

/// Items, and the buffer that they lie in.
type Piece = (Arc<PageBuf>, Vec<Item>);

impl<R: AsyncRead + Unpin> Pump<R> {
    /// A pump at the first byte of the stream. `flow` says when batches may be taken in, `claiming`
    /// is none without dedup.
    pub fn new(
        socket: R,
        flow: Arc<Flow>,
        claiming: Option<Claiming>,
        counters: Arc<Counters>,
        reading: Arc<Reading>,
    ) -> Self {
        let recording = None;
        let pool = Arc::default();
        Self {
            socket,
            intake: Intake { flow, claiming, counters, reading, recording, pool },
            parser: StreamParser::new(),
            channel: None,
            ram: None,
            position: Position::default(),
            interval: watch::Sender::default(),
            carry: Vec::with_capacity(MAX_LOOKAHEAD),
            section_pages: 0,
            idle: false,
            zeros: 0,
        }
    }

    /// The stream has multifd channels beside it.
    pub fn with_channels(self) -> Self {
        Self { parser: StreamParser::with_channels(), ..self }
    }

    /// It reads a multifd channel of a stream with these blocks.
    pub fn of_channel(self, blocks: &Blocks) -> Self {
        let channel = Some(ChannelParser::new(blocks.clone()));
        Self { channel, ram: blocks.find_memory(RAM_BLOCK), ..self }
    }

    pub fn blocks(&self) -> &Blocks {
        self.channel.as_ref().and_then(ChannelParser::blocks).unwrap_or(self.parser.blocks())
    }

    /// How many barriers it has passed.
    pub fn interval(&self) -> watch::Receiver<u32> {
        self.interval.subscribe()
    }

    /// Records what the stream carries, for verify mode.
    pub fn recording(mut self, recording: Recording) -> Self {
        self.intake.recording = recording;
        self
    }

    /// Runs until QEMU closes its socket (it does after SHUT) or something fails.
    #[cfg(test)]
    pub async fn run(mut self, out: tokio::sync::mpsc::Sender<Parsed>) -> Result<(), PumpError> {
        while let Some(parsed) = self.next().await? {
            out.send(parsed).await.map_err(|_| PumpError::Ended)?;
        }
        Ok(())
    }

    /// The next piece of the stream, its digests claimed; none at the end. Not cancel safe.
    pub async fn next(&mut self) -> Result<Option<Parsed>, PumpError> {
        self.next_sifted(|_, _, _| false).await
    }

    /// Like [`Self::next`], but `sift` may take items out first. If it returns true, the piece may
    /// be empty.
    pub async fn next_sifted(
        &mut self,
        mut sift: impl FnMut(&Blocks, &PageBuf, &mut Vec<Item>) -> bool,
    ) -> Result<Option<Parsed>, PumpError> {
        loop {
            let Some((buf, mut items)) = self.read().await? else { return Ok(None) };
            items.iter().for_each(|item| self.note(item));
            let is_empty = !sift(self.blocks(), &buf, &mut items)
                && items.iter().all(|item| matches!(item, Item::SectionEnd | Item::Interval(_)));
            if self.position.has_wrapped {
                self.intake.flow.end_first_pass();
            }
            let parsed = (!is_empty).then(|| self.intake.hash(buf, items));
            self.interval.send_replace(self.position.interval);
            if let Some(mut parsed) = parsed {
                parsed.ram = self.ram;
                self.intake.claim(&mut parsed).await;
                return Ok(Some(parsed));
            }
        }
    }

    /// Reads and parses what is there; none at the end of the stream.
    async fn read(&mut self) -> Result<Option<Piece>, PumpError> {
        self.intake.flow.may_take().await;
        let mut buf = self.intake.pool.take(&self.carry);
        let room = self.room().await;
        if !self.intake.fill(&mut self.socket, &mut buf.bytes, room).await? {
            if self.channel.is_none() {
                self.parser.finish()?;
            }
            return Ok(None);
        }
        let start = CpuMoment::now();
        let mut items = Vec::new();
        let used = match &mut self.channel {
            Some(channel) => channel.parse(&buf.bytes, &mut items)?,
            None => self.parser.parse(&buf.bytes, &mut items)?,
        };
        lap(&self.intake.counters.parse_ns, start);
        self.carry.clear();
        self.carry.extend_from_slice(&buf.bytes[used..]);
        Ok(Some((Arc::new(buf), items)))
    }

    /// Where QEMU is in its passes.
    fn note(&mut self, item: &Item) {
        self.position.note(item);
        match item {
            Item::RamStart { .. } => self.ram = self.blocks().find_memory(RAM_BLOCK),
            Item::Page { .. } => (self.section_pages, self.zeros) = (self.section_pages + 1, 0),
            Item::Zero { .. } => {
                self.section_pages += 1;
                self.zeros += 1;
            }
            Item::SectionEnd => {
                self.idle = std::mem::take(&mut self.section_pages) <= SMALL_PASS;
            }
            _ => {}
        }
    }

    /// How much to read, after the pause that the brake wants.
    async fn room(&mut self) -> usize {
        let rest = self.position.pages_ahead(self.blocks()) * ZERO_RECORD as u64;
        let most = tokio::select! {
            biased;
            () = self.intake.reading.straight() => READ_BYTES,
            room = self.intake.flow.first_pass_room(rest) => room,
        };
        if self.channel.is_some() {
            if self.zeros >= EMPTY_MEMORY && !self.position.has_wrapped {
                // Else each packet of zeros, 1 KiB long, would be a batch of its own.
                tokio::select! {
                    () = self.intake.reading.straight() => {}
                    () = tokio::time::sleep(GATHER) => {}
                }
            }
            // On a slow link the queues of all pipelines would add up to a long pause.
            return most.min(self.intake.flow.link().1);
        }
        let reading = &self.intake.reading;
        let room = tokio::select! {
            biased;
            () = reading.straight() => READ_BYTES,
            room = self.intake.flow.queue_room() => room.min(most),
        };
        if reading.is_braked() {
            if std::mem::take(&mut self.idle) {
                reading.pause().await;
                if reading.is_braked() {
                    return BRAKED_READ;
                }
            } else if self.section_pages <= SMALL_PASS {
                return SMALL_READ;
            }
        }
        room
    }
}
