//! The source's end of a carried connection.

use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;
use futures::FutureExt;
use futures::future::BoxFuture;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::carried::{QUEUE_BYTES, Splitter, Writes};
use rackferry_migrator_protocol::frame::FromTarget;
use rackferry_migrator_protocol::session::open::{Hurry, OPEN_LIMIT};
use rackferry_migrator_protocol::stream::Item;
use rackferry_model::Compress;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::CarryError::{self, Aborted, Packing, Peer, Qemu, Refused};
use super::course::{Position, StreamProgress};
use super::gauge::Gauge;
use super::pacing::HORIZON;
use super::packing::Packer;
use super::patience::patience;
use super::queue::Queue;
use crate::conn::Framed;
use crate::limits::{self, CARRIED_STALL, FIRST_COPY_PATIENCE, SESSION_EVENTS, STREAMING};
use crate::pace::Pace;
use crate::rack::PendingClaims;
use crate::sender::pump::{Feeder, Parsed};
use crate::sender::{Heard, Route, Sender};
use crate::socket::Duplex;
use crate::stats::{Counters, CpuMoment, PAGE_RECORD, add, lap, timed};
use crate::uplink::STOP_MAX;

/// What looks like half a record is held back no longer: its sender may wait for an answer.
const HOLD: Duration = Duration::from_millis(50);
/// In the first pass a piece may take so long to fill.
const GATHER: Duration = Duration::from_millis(25);
/// On a free link a piece may take only so long to fill.
const GATHER_BRIEFLY: Duration = Duration::from_millis(1);
/// So often it is checked whether deduplication still shortens a pause.
const RACE: Duration = Duration::from_millis(20);
/// In the first pass the queue may have this part of what remains.
const QUEUED_PART: u64 = 8;
/// A paced piece has at most this part of it, or QEMU's measurements would scatter.
const PACED_PART: u64 = 64;
const PACED_BYTES_MIN: u64 = 32 << 10;
/// Bytes per second that a link is taken to have at least.
const SLOWEST: f64 = 1e6;
/// Above so many bytes per second, compression would slow down what has no pages.
const FAST: f64 = 100e6;

type Check = BoxFuture<'static, Result<(), String>>;

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Migration,
    /// Its short writes are short extents, and no guest waits for them.
    File,
    /// The connection carries the first copy of a protected VM's disks.
    FirstCopy,
}

pub struct Outbound {
    sender: Sender,
    pieces: mpsc::Sender<Parsed>,
    heard: mpsc::Receiver<Heard>,
    cutting: Cutting,
    check: Option<Check>,
    is_urgent: bool,
}

impl Outbound {
    pub fn start(mut framed: Framed, route: Route) -> Self {
        let socket = framed.1.socket.take();
        let cutting = Cutting { socket, ..Cutting::new(&route, framed.1.takes_blocks()) };
        let (tell, heard) = mpsc::channel(SESSION_EVENTS);
        let (sender, pieces) = Sender::start(framed, route, tell);
        Self { sender, pieces, heard, cutting, check: None, is_urgent: false }
    }

    /// For a manager's migration, which never yields the CPUs to guests. Its QEMU pauses only if
    /// the rate is high enough, and the agent does not see how far that is from the present one.
    #[must_use]
    pub fn without_yielding(mut self) -> Self {
        self.is_urgent = true;
        self
    }

    /// For the copy of a file.
    #[must_use]
    pub fn without_guest(mut self) -> Self {
        self.cutting.purpose = Purpose::File;
        self
    }

    /// The end of a pre-copy stream waits for `check`. If that fails, the target never gets it.
    #[must_use]
    pub fn checking(mut self, check: Check) -> Self {
        self.check = Some(check);
        self
    }

    pub fn counters(&self) -> Arc<Counters> {
        self.sender.counters.clone()
    }

    /// Runs until both directions have ended. Returns the checksum of what QEMU has sent.
    pub async fn run(
        self,
        qemu: &mut dyn Duplex,
        course: &StreamProgress,
    ) -> Result<u64, CarryError> {
        let Self { sender, pieces, mut heard, cutting, check, is_urgent } = self;
        sender.set_urgent(is_urgent).await;
        cutting.run(&sender, pieces, &mut heard, qemu, course, check).await
    }
}

/// Carries one connection by a sender that may go on afterwards.
pub(crate) struct Cutting {
    pace: Arc<Pace>,
    compress: Compress,
    asks: bool,
    purpose: Purpose,
    splitter: Splitter,
    /// To the other agent, if the link is to be measured.
    socket: Option<std::net::TcpStream>,
}

impl Cutting {
    fn new(route: &Route, finds_blocks: bool) -> Self {
        Self {
            pace: route.pace.clone(),
            compress: route.compress,
            asks: route.asks,
            purpose: Purpose::Migration,
            socket: None,
            splitter: Splitter::new(finds_blocks),
        }
    }

    /// For the first copy of a protected VM's disks.
    pub fn for_backup(route: &Route) -> Self {
        Self { purpose: Purpose::FirstCopy, ..Self::new(route, true) }
    }

    /// See [`Outbound::run`].
    pub async fn run(
        self,
        sender: &Sender,
        pieces: mpsc::Sender<Parsed>,
        heard: &mut mpsc::Receiver<Heard>,
        qemu: &mut dyn Duplex,
        course: &StreamProgress,
        check: Option<Check>,
    ) -> Result<u64, CarryError> {
        let Self { pace, compress, asks, purpose, splitter, socket } = self;
        let gauge =
            socket.and_then(|it| Gauge::new(it).map_err(|why| course.measured(Err(why))).ok());
        let (read, write) = split::<&mut dyn Duplex>(qemu);
        let queue = watch::Sender::default();
        let shared = Shared { sender, course, queue: &queue, pace: &pace, purpose };
        let feeder = sender.feeder();
        let packer = Packer::new().map_err(Packing)?;
        let mut reader = Reader {
            shared,
            read,
            compress,
            asks,
            feeder,
            bypass: Feeder::new(sender.flow.clone(), None, sender.counters.clone()),
            gauge,
            pieces,
            packer,
            splitter,
            position: Position::default(),
            buf: Vec::new(),
            layout: Vec::new(),
        };
        let ended = watch::Sender::new(false);
        let both = async {
            reader.run(check).await?;
            // Their senders outlive this.
            let _ = queue.subscribe().wait_for(Queue::is_empty).await;
            let _ = ended.subscribe().wait_for(|ended| *ended).await;
            sender.reading.set_disk(false);
            Ok(reader.splitter.checksum())
        };
        tokio::select! {
            biased;
            result = both => result,
            Err(error) = shared.hear(heard, write, &ended) => Err(error),
            Err(error) = shared.watch_pause() => Err(error),
            never = shared.watch_holders() => match never {},
        }
    }
}

#[derive(Clone, Copy)]
struct Shared<'a> {
    sender: &'a Sender,
    course: &'a StreamProgress,
    queue: &'a watch::Sender<Queue>,
    pace: &'a Pace,
    purpose: Purpose,
}

impl Shared<'_> {
    fn link_rate(self) -> f64 {
        let rate = self.course.link_rate().unwrap_or_else(|| self.sender.flow.bulk_rate());
        self.pace.held(rate).max(SLOWEST)
    }

    /// Under a high limit QEMU pauses within its first pass, whose rest the target may have. Returns
    /// when that pass is over, or whole pages would have been faster.
    async fn outrun_link(self) {
        let Self { sender, course, queue, .. } = self;
        let link_rate = self.link_rate();
        let left = course.left_at_pause() as f64;
        if sender.reading.is_bypassed() || left < link_rate * 4.0 * RACE.as_secs_f64() {
            return;
        }
        let began = Instant::now();
        let before = queue.borrow().delivered_bytes;
        let is_ahead = |queue: &Queue| {
            let done = (queue.delivered_bytes - before) as f64;
            (link_rate * began.elapsed().as_secs_f64()..left).contains(&done)
                && queue.standstill(Instant::now()) < 2 * RACE
        };
        sender.flow.hurry(Hurry::StopsSoon);
        loop {
            sleep(RACE).await;
            if course.seen().passes > 0 || !is_ahead(&queue.borrow()) {
                return;
            }
        }
    }

    /// Sends the blocks of a disk itself if their holders keep the guest waiting.
    async fn watch_holders(self) -> ! {
        let Self { sender, course, queue, .. } = self;
        let mut changes = queue.subscribe();
        loop {
            // Its sender outlives this.
            let _ = changes.wait_for(|queue| sender.reading.is_disk() && !queue.is_empty()).await;
            sleep(OPEN_LIMIT).await;
            let since_guest_wrote = queue.borrow().guest_wrote.map(|at| at.elapsed());
            let standstill = queue.borrow().standstill(Instant::now());
            let limit =
                patience(course.seen().disks_are_equal, since_guest_wrote, self.link_rate());
            let of_backup = (self.purpose == Purpose::FirstCopy).then_some(FIRST_COPY_PATIENCE);
            let limits = limit.into_iter().chain(of_backup);
            if let Some(limit) = limits.min().filter(|limit| standstill >= *limit) {
                sender.supply(sender.flow.take_open_for(limit)).await;
            }
        }
    }

    async fn hear(
        self,
        heard: &mut mpsc::Receiver<Heard>,
        mut qemu: WriteHalf<&mut dyn Duplex>,
        ended: &watch::Sender<bool>,
    ) -> Result<!, CarryError> {
        loop {
            match heard.recv().await {
                Some(Heard::Frame(FromTarget::Delivered(count))) => {
                    self.sender.flow.delivered();
                    self.queue.send_modify(|queue| queue.deliver(count, Instant::now()));
                }
                Some(Heard::Frame(FromTarget::ReturnPath(bytes))) if bytes.is_empty() => {
                    super::end(&mut qemu).await?;
                    ended.send_replace(true);
                }
                Some(Heard::Frame(FromTarget::ReturnPath(bytes))) => {
                    qemu.write_all(&bytes).await.map_err(Qemu)?
                }
                Some(Heard::Lost(why)) => return Err(Peer(why)),
                Some(Heard::Frame(FromTarget::Abort(why))) => return Err(Aborted(why)),
                _ => return Err(Peer("an unexpected frame".into())),
            }
        }
    }

    /// A paused guest goes first, and does not wait for ever.
    async fn watch_pause(self) -> Result<!, CarryError> {
        self.course.paused().await;
        match self.sender.reading.is_disk() {
            true => self.sender.hurry_along().await,
            false => {
                self.outrun_link().await;
                self.sender.hurry().await;
            }
        }
        let idle = async {
            sleep(OPEN_LIMIT).await;
            let _ = self.queue.subscribe().wait_for(Queue::is_empty).await;
        };
        let _ = timeout(STOP_MAX, idle).await;
        self.sender.priority.end();
        loop {
            let before =
                Some(self.queue.borrow()).filter(|it| !it.is_empty()).map(|it| it.delivered);
            sleep(CARRIED_STALL).await;
            // Without the connection such a VM would be lost.
            if before == Some(self.queue.borrow().delivered) && self.course.seen().risk.is_none() {
                return Err(Peer("the guest is paused, and nothing is delivered".into()));
            }
        }
    }
}

/// Whether a large layout is compressed. It has all that is not pages: device state, parts of
/// blocks, and streams that cannot be parsed. `is_short`: that would save time.
pub(super) fn compresses_layout(mode: Compress, is_short: bool) -> bool {
    mode == Compress::Always || mode == Compress::Zstd && is_short
}

struct Reader<'a> {
    shared: Shared<'a>,
    read: ReadHalf<&'a mut dyn Duplex>,
    compress: Compress,
    asks: bool,
    feeder: Feeder,
    /// Hashes and claims nothing.
    bypass: Feeder,
    gauge: Option<Gauge>,
    pieces: mpsc::Sender<Parsed>,
    packer: Packer,
    splitter: Splitter,
    position: Position,
    buf: Vec<u8>,
    layout: Vec<u8>,
}

impl Reader<'_> {
    async fn run(&mut self, mut check: Option<Check>) -> Result<(), CarryError> {
        loop {
            let (room, gather) = self.turn().await;
            let before = self.buf.len();
            let is_open = self.fill(before + room, gather).await.map_err(Qemu)?;
            self.cut(!is_open || self.buf.len() == before, &mut check).await?;
            if !is_open {
                // An empty frame is the end.
                self.shared.queue.send_modify(|queue| queue.push(0, Instant::now()));
                let end = Item::Bytes { range: 0..0, boundary: false };
                self.send(vec![end], 0..0, Writes::default()).await;
                return Ok(());
            }
        }
    }

    /// Disks are always deduplicated: their blocks serve later copies only if they have digests.
    fn bypass_window(&self) -> Option<usize> {
        self.shared.course.bypass_window().filter(|_| !self.splitter.is_disk())
    }

    /// Waits until QEMU may be read. Returns how much, and how long that may take.
    async fn turn(&self) -> (usize, Duration) {
        let Shared { sender, course, queue, .. } = self.shared;
        let has_pages = self.splitter.last_page().is_some();
        let mut changes = queue.subscribe();
        let is_early = has_pages && course.due() > Instant::now();
        sender.reading.set_has_time(is_early);
        if is_early {
            let _ = timeout_at(course.due(), course.paused()).await;
        }
        loop {
            let seen = course.seen();
            // A write that finds the connection idle may be the only one.
            let is_urgent = seen.disks_are_equal || queue.borrow().is_empty();
            let (allowed, gather) = match seen.remaining_bytes {
                // The mirror bounds what it has under way.
                _ if self.splitter.is_disk() && is_urgent => (QUEUE_BYTES, Duration::ZERO),
                _ if self.splitter.is_disk() => (QUEUE_BYTES, limits::GATHER),
                _ if !has_pages => (0, Duration::ZERO),
                _ if seen.has_paused => (QUEUE_BYTES, Duration::ZERO),
                0 => (0, Duration::ZERO),
                bytes => ((bytes / QUEUED_PART) as usize, GATHER),
            };
            let (room, gather) = match self.bypass_window().filter(|_| has_pages) {
                Some(window) => (
                    changes.borrow_and_update().room_to_bypass(window),
                    if seen.passes == 0 { GATHER_BRIEFLY } else { Duration::ZERO },
                ),
                None => (changes.borrow_and_update().room(allowed), gather),
            };
            if let Some(room) = room {
                let paced = (seen.remaining_bytes / PACED_PART).max(PACED_BYTES_MIN) as usize;
                let is_tapered =
                    is_early && seen.remaining_bytes as f64 > self.shared.link_rate() * HORIZON;
                return (if is_tapered { room.min(paced) } else { room }, gather);
            }
            let is_late = timeout(HOLD, changes.changed()).await.is_err();
            // The guest may be paused already, and must not wait for a neighbour of its target.
            if is_late && has_pages && seen.remaining_bytes == 0 {
                sender.flow.hurry(Hurry::StopsSoon);
                sender.supply_due().await;
            }
        }
    }

    /// Reads until the buffer has `end` bytes, or QEMU has no more. False at the end.
    async fn fill(&mut self, end: usize, gather: Duration) -> std::io::Result<bool> {
        let before = self.buf.len();
        let start = Instant::now();
        self.buf.reserve(end - before);
        while self.buf.len() < end {
            let patience = match self.buf.len() - before {
                0 => self.splitter.holds_back(&self.buf).then_some(HOLD),
                STREAMING.. => Some(gather),
                _ => Some(Duration::ZERO),
            };
            let room = end - self.buf.len();
            let mut room = (&mut self.buf).limit(room);
            let read = timed(&self.shared.sender.counters.read_ns, self.read.read_buf(&mut room));
            let read = match patience {
                None => Some(read.await),
                Some(Duration::ZERO) => read.now_or_never(),
                Some(patience) => timeout_at(start + patience, read).await.ok(),
            };
            match read.transpose()? {
                Some(0) => return Ok(false),
                Some(_) => {}
                None => break,
            }
        }
        Ok(true)
    }

    async fn cut(&mut self, flush: bool, check: &mut Option<Check>) -> Result<(), CarryError> {
        let Shared { sender, course, queue, pace, purpose } = self.shared;
        let cpu = CpuMoment::now();
        let mut cut = self.splitter.cut(&self.buf, flush, &mut self.layout);
        lap(&sender.counters.parse_ns, cpu);
        let can_stay = self.splitter.traits().is_some_and(|it| it.has_paused && !it.is_in_postcopy);
        if let Some(check) = check.take_if(|_| can_stay) {
            check.await.map_err(Refused)?;
        }
        if cut.bytes == 0 {
            self.buf.drain(..cut.consumed);
            return Ok(());
        }
        if self.splitter.is_disk() {
            sender.reading.set_disk(true);
            add(&sender.counters.disk_data_bytes, cut.bytes);
        }
        add(&sender.counters.zero_bytes, cut.zeros * PAGE_SIZE);
        if purpose == Purpose::File && cut.writes.has_short {
            cut.writes = Writes { has_short: false, has_long: true };
        }
        let now = Instant::now();
        queue.send_modify(|queue| {
            queue.push(cut.bytes, now);
            if cut.writes.has_short {
                queue.guest_wrote = Some(now);
            }
        });
        let has_memory = !cut.pages.is_empty() && !self.splitter.is_disk();
        if let Some(gauge) = self.gauge.as_mut().filter(|_| has_memory) {
            let is_free = *course.free().borrow();
            course.measured(gauge.sample(is_free));
        }
        course.note(&self.splitter, &mut self.position, cut.bytes, self.shared.link_rate());

        if course.seen().passes > 0 {
            sender.flow.end_first_pass();
        }
        let is_short = cut.zeros > 0 || pace.get().is_some() || queue.borrow().rate < FAST;
        let end = self.buf.len();
        let is_worth_time = compresses_layout(self.compress, is_short);
        self.packer.pack(&self.layout, is_worth_time, &mut self.buf).map_err(Packing)?;
        // The sender counts the pages and the packed layout, which is shorter than what it stands for.
        let counted = cut.pages.len() * PAGE_RECORD + self.buf.len() - end;
        add(&sender.counters.as_stream, cut.bytes.saturating_sub(counted));
        cut.pages.insert(0, Item::Bytes { range: end..self.buf.len(), boundary: false });
        self.send(cut.pages, cut.consumed..end, cut.writes).await;
        Ok(())
    }

    /// Hands the buffer to the sender, and begins the next one with its `rest`.
    async fn send(&mut self, items: Vec<Item>, rest: std::ops::Range<usize>, writes: Writes) {
        let is_bypassed = self.bypass_window().is_some();
        self.shared.sender.reading.set_bypassed(is_bypassed);
        let feeder = if is_bypassed { &self.bypass } else { &self.feeder };
        let swap = |empty: &mut Vec<u8>| {
            empty.extend_from_slice(&self.buf[rest]);
            std::mem::swap(empty, &mut self.buf);
            Ok::<_, !>(items)
        };
        let Ok(mut piece) = feeder.unclaimed(swap).await;
        match self.splitter.is_disk() {
            // The guest may be waiting for this write.
            true if !writes.has_long || self.shared.course.seen().disks_are_equal => {}
            // Disks would fill the shards of this rack, so the target alone finds holders.
            true if self.asks => {
                piece.claims = Some(PendingClaims::answered(vec![None; piece.digests.len()]))
            }
            // Others would wait for blocks that its session, which lasts, no longer has.
            true if self.shared.purpose == Purpose::FirstCopy => {}
            _ => feeder.claim(&mut piece).await,
        }
        if self.pieces.send(piece).await.is_err() {
            // What the target has sent before must still reach QEMU. The failure follows it.
            std::future::pending().await
        }
    }
}
