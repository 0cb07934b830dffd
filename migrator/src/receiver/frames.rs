//! Reads the source's frames and passes them to the session in order; idle cores unpack batches
//! meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rackferry_migrator_protocol::frame::{BatchView, Kind};
use tokio::sync::mpsc;

use super::lane::Awaited;
use super::unpack::Contents;
use crate::compress::{Unchain, Unpackers, expand};
use crate::conn::{ConnError, FrameReader, PageRead};
use crate::cores::{InOrder, Work};
use crate::cpu_wait::Turns;
use crate::limits::{RECEIVED_FRAMES, WORTH_A_CORE};
use crate::rack::Rack;
use crate::stats::{Counters, timed};

/// A frame, and what has been made of it.
#[derive(Debug)]
pub struct Frame {
    pub kind: Kind,
    /// All of it but the kind.
    pub payload: Vec<u8>,
    /// The contents of the frame, if it is a batch.
    pub contents: Contents,
}

/// The receiving end.
#[derive(Debug)]
pub struct Frames {
    queue: mpsc::Receiver<Result<Work<Frame>, String>>,
    next: InOrder<Frame>,
    used: mpsc::Sender<Frame>,
    idle: Arc<Mutex<Idle>>,
}

/// How long nothing was there to be read, or to be handled.
#[derive(Debug)]
struct Idle {
    whole: Duration,
    /// When the wait under way began.
    since: Option<Instant>,
    is_reading: bool,
    /// Frames that were read, and are not given back yet.
    unhandled: usize,
    turns: Turns,
}

impl Idle {
    fn new() -> Self {
        Self {
            whole: Duration::ZERO,
            since: None,
            is_reading: false,
            unhandled: 0,
            turns: Turns::new(),
        }
    }

    fn begins(&mut self) {
        self.is_reading = true;
        self.resume();
    }

    fn handled(&mut self) {
        self.unhandled = self.unhandled.saturating_sub(1);
        self.resume();
    }

    fn resume(&mut self) {
        if self.is_reading && self.unhandled == 0 {
            self.since.get_or_insert_with(Instant::now);
        }
    }

    /// A frame is there. It took so long to read it: that is not waiting.
    fn ends(&mut self, reading: Duration) {
        (self.is_reading, self.unhandled) = (false, self.unhandled + 1);
        self.count(reading);
    }

    fn count(&mut self, reading: Duration) {
        if let Some(since) = self.since.take() {
            self.whole += self.turns.without(since.elapsed().saturating_sub(reading));
        }
    }

    /// The wait under way included: over a slow link a frame takes longer than the source waits
    /// between two answers.
    fn whole(&mut self) -> Duration {
        self.count(Duration::ZERO);
        self.resume();
        self.whole
    }
}

impl Frames {
    /// Frames of a connection; the future reads them until it ends, or until nothing takes them any
    /// more.
    pub fn of(
        reader: FrameReader<PageRead>,
        lane: Awaited,
        rack: Arc<Rack>,
        counters: Arc<Counters>,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (frames, queue) = mpsc::channel(RECEIVED_FRAMES);
        // Besides those in the queue, one frame is being read and one is being handled.
        let (used, reuse) = mpsc::channel(RECEIVED_FRAMES + 2);
        let idle = Arc::new(Mutex::new(Idle::new()));
        (
            Self { queue, next: InOrder::default(), used, idle: idle.clone() },
            read((reader, lane), (rack, counters, idle), frames, reuse),
        )
    }

    /// How long the connection has been waited for.
    pub fn waited(&self) -> Duration {
        self.idle.lock().whole()
    }

    /// The next frame; an error says why there are no more. None after that. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<Frame, String>> {
        if self.next.is_empty() {
            match self.queue.recv().await? {
                Ok(frame) => self.next.push(frame),
                Err(why) => return Some(Err(why)),
            }
        }
        self.next.next().await.map_err(|error| error.to_string()).transpose()
    }

    /// A frame was handled: its memory serves a later one.
    pub fn give_back(&self, frame: Frame) {
        self.idle.lock().handled();
        let _ = self.used.try_send(frame);
    }
}

async fn read(
    (mut reader, mut lane): (FrameReader<PageRead>, Awaited),
    (rack, counters, idle): (Arc<Rack>, Arc<Counters>, Arc<Mutex<Idle>>),
    frames: mpsc::Sender<Result<Work<Frame>, String>>,
    mut reuse: mpsc::Receiver<Frame>,
) {
    let (mut chain, mut streams) = (Unchain::default(), Unpackers::default());
    loop {
        let (mut payload, mut contents) =
            reuse.try_recv().map(|frame| (frame.payload, frame.contents)).unwrap_or_default();
        contents.clear();
        let before = counters.read_ns.load(Ordering::Relaxed);
        idle.lock().begins();
        let next = async {
            match reader.next(&mut payload).await? {
                Kind::Posted => lane.complete(&mut payload).await.map(|()| Kind::Batch),
                Kind::PackedStream => {
                    expand(&payload.split_off(0), &mut payload)?;
                    Ok(Kind::Stream)
                }
                Kind::ChainedBatch => {
                    chain.unpack(&mut payload)?;
                    Ok(Kind::ChainedBatch)
                }
                kind => Ok(kind),
            }
        };
        let next = timed(&counters.read_ns, next).await;
        let reading = counters.read_ns.load(Ordering::Relaxed) - before;
        idle.lock().ends(Duration::from_nanos(reading));
        let item = match next {
            Ok(kind) => {
                Ok(begin(Frame { kind, payload, contents }, &mut streams, &rack, &counters).await)
            }
            Err(ConnError::Closed) => Err("closed by the source".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        let last = item.is_err();
        if frames.send(item).await.is_err() || last {
            return;
        }
    }
}

/// Has a batch unpacked, on another core if that is much work. The session reports what is wrong
/// with it.
async fn begin(
    mut frame: Frame,
    streams: &mut Unpackers,
    rack: &Arc<Rack>,
    counters: &Arc<Counters>,
) -> Work<Frame> {
    let view = (frame.kind == Kind::Batch).then(|| BatchView::decode(&frame.payload).ok());
    let Some(view) = view.flatten() else { return Work::Done(frame) };
    let pages = view.raw_pages + view.similar_pages;
    let is_much = pages >= WORTH_A_CORE && (view.is_packed() || view.root.is_some());
    let mut stream = streams.turn(view.codec).await;
    if !is_much && stream.is_none() {
        return Work::Done(frame);
    }
    let (cores, rack, counters) = (rack.cores.clone(), rack.clone(), counters.clone());
    let unpack = move || {
        if let Ok(view) = BatchView::decode(&frame.payload) {
            frame.contents.prepare(&view, stream.as_deref_mut(), &rack.hasher, &counters);
        }
        drop(stream);
        frame
    };
    if is_much { cores.begin(unpack) } else { Work::Done(unpack()) }
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::{Digest, DomainKey, PAGE_SIZE};
    use rackferry_migrator_protocol::frame::{BatchHead, Codec, Digests};

    use super::*;
    use crate::receiver::apply::ReceiveError;
    use crate::sender::stop_tests::connection;
    use rackferry_migrator_protocol::session::ladder::Rung;

    #[tokio::test]
    async fn a_target_waits_while_a_frame_is_on_its_way() {
        let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
        let (near, far) = connection().await;
        let (mut frames, reading) = Frames::of(far.0, Awaited::None, rack, Arc::default());
        let _reading = tokio::spawn(reading);
        let wait = Duration::from_millis(30);
        // Time without a core is not counted, so a busy machine needs more than one sleep.
        let reaches = async |frames: &Frames, least| {
            for _ in 0..100 {
                tokio::time::sleep(wait).await;
                if frames.waited() >= least {
                    return;
                }
            }
            panic!("it has waited {:?}, not {least:?}", frames.waited());
        };
        reaches(&frames, wait / 2).await;
        let mut writer = near.1;
        writer.send(Kind::RamEnd, &[]).await.unwrap();
        let frame = frames.next().await.unwrap().unwrap();
        let waited = frames.waited();
        assert!(waited >= wait / 2, "{waited:?}");
        tokio::time::sleep(wait).await;
        assert_eq!(frames.waited(), waited, "it has a frame to handle");
        frames.give_back(frame);
        reaches(&frames, waited + wait / 2).await;
    }

    #[tokio::test]
    async fn a_damaged_batch_reaches_the_session_which_finds_the_damage() {
        let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
        let (counters, pages) = (Arc::<Counters>::default(), vec![[7; PAGE_SIZE]; WORTH_A_CORE]);
        let root = rack.hasher.digest_of_digests(&[rack.hasher.digest(&pages[0]); WORTH_A_CORE]);
        for (root, is_damaged) in [(root, false), (Digest([9; Digest::LEN]), true)] {
            let (mut head, mut payload) = (BatchHead::default(), Vec::new());
            (0..WORTH_A_CORE as u32).for_each(|page| head.raw(0, page));
            head.encode(
                5,
                Codec::Plain,
                Digests::Root(root),
                WORTH_A_CORE * PAGE_SIZE,
                &mut payload,
            );
            payload.extend_from_slice(pages.as_flattened());
            let frame = Frame { kind: Kind::Batch, payload, contents: Contents::default() };
            let mut work = InOrder::default();
            work.push(begin(frame, &mut Unpackers::default(), &rack, &counters).await);
            let mut frame = work.next().await.unwrap().unwrap();
            let view = BatchView::decode(&frame.payload).unwrap();
            let unpacked = frame.contents.unpack(&view, &rack.hasher, &counters);
            assert_eq!(matches!(unpacked, Err(ReceiveError::Digest { seq: 5 })), is_damaged);
        }
    }

    /// How much of their time `sessions` of a host with one core wait for frames, by what they say.
    /// Their sources send batches as fast as they are taken, over loopback: nobody waits for a
    /// link.
    async fn waiting_of(sessions: usize) -> f64 {
        use std::io::Write;

        let mut rack = Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
        rack.cores = crate::cores::Cores::sharing(0);
        let rack = Arc::new(rack);
        let pages: Vec<[u8; PAGE_SIZE]> = (0..255_u32)
            .map(|page| std::array::from_fn(|at| ((at as u32 * (page + 3)) >> 7) as u8))
            .collect();
        let digests: Vec<_> = pages.iter().map(|page| rack.hasher.digest(page)).collect();
        let (mut head, mut payload) = (BatchHead::default(), Vec::new());
        (0..255).for_each(|page| head.raw(0, page));
        let root = Digests::Root(rack.hasher.digest_of_digests(&digests));
        let mut packed = Vec::new();
        crate::compress::compress(pages.iter(), Rung::Zstd1, &mut packed).unwrap();
        head.encode(5, Codec::Zstd, root, packed.len(), &mut payload);
        payload.extend_from_slice(&packed);
        let mut frame = rackferry_migrator_protocol::frame::header(
            Kind::Batch,
            [&payload[..]],
            Default::default(),
        )
        .to_vec();
        frame.extend_from_slice(&payload);
        let frame = Arc::new(frame);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let mut targets = Vec::new();
        for _ in 0..sessions {
            let frame = frame.clone();
            std::thread::spawn(move || {
                let mut source = std::net::TcpStream::connect(addr).unwrap();
                while source.write_all(&frame).is_ok() {}
            });
            let (read, write) = listener.accept().await.unwrap().0.into_split();
            let reader =
                FrameReader::new(tokio_util::either::Either::Left(read), Default::default());
            let (mut frames, reading) =
                Frames::of(reader, Awaited::None, rack.clone(), Arc::default());
            targets.push(tokio::spawn(async move {
                let _write = write;
                let _reading = tokio::spawn(reading);
                let (began, before) = (Instant::now(), frames.waited());
                while began.elapsed() < Duration::from_secs(1) {
                    let mut frame = frames.next().await.unwrap().unwrap();
                    assert_eq!(frame.contents.pages_mut().len(), 255, "it was not unpacked");
                    frames.give_back(frame);
                }
                (frames.waited() - before).as_secs_f64() / began.elapsed().as_secs_f64()
            }));
        }
        let mut sum = 0.0;
        for target in targets {
            sum += target.await.unwrap();
        }
        sum / sessions as f64
    }

    /// If it hardly waits, sources know that it is the target that is slow, and give it
    /// nothing to decompress.
    #[tokio::test]
    async fn sessions_that_wait_for_a_core_do_not_wait_for_frames() {
        // This task is always ready, so the core is not free even while a source's thread is late.
        tokio::spawn(async {
            loop {
                tokio::task::yield_now().await;
            }
        });
        let part = waiting_of(3).await;
        assert!(part <= 0.0, "{part} of their time");
    }
}
