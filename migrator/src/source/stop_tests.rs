//! A pause while a holder is silent. Real sockets, virtual time.

use rackferry_dedup_index::{Digest, DomainKey, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{Ack, Ask, FromTarget, Hello, Holder, Kind, Role};
use rackferry_migrator_protocol::session::open::Hurry;
use rackferry_migrator_protocol::session::target::Event as AtTarget;
use rackferry_migrator_protocol::stream::StreamWriter;
use rackferry_tls::Admission;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::emit::ALL_SENT;
use super::pump::{Pump, PumpError};
use super::*;
use crate::conn::{FrameReader, FrameWriter, Framed, PageRead, PageWrite};
use crate::limits::{CLAIM_TIMEOUT, FETCH_TIMEOUT, PENDING_RETRY};
use crate::memory::GuestMemory;
use crate::rack::{Rack, silent};
use crate::target::Placed;
use crate::target::asked::Questions;
use crate::target::fetch::Fetches;
use crate::target::frames::{Frame, Frames};
use crate::target::receive::Receiver;
use crate::target::receive::tests::head;

pub(super) const PAGES: u32 = 600;
pub(super) const BYTES: u64 = PAGES as u64 * PAGE_SIZE as u64;
pub(super) const CROSSING: u64 = 5;
pub(super) const SESSION: u64 = 3;
/// What the index says of every page: it lies at a neighbour of the target.
const HOLDER: Holder = Holder { host: silent::HOST, session: 9 };

pub(super) fn page(number: u32) -> [u8; PAGE_SIZE] {
    let mut page = [7; PAGE_SIZE];
    page[..4].copy_from_slice(&number.to_le_bytes());
    page
}

pub(super) fn stream(pages: u32) -> Vec<u8> {
    let (mut out, mut writer) = (Vec::new(), StreamWriter::new());
    writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut out);
    writer.ram_start(&head(BYTES), &mut out).unwrap();
    for number in 0..pages {
        writer.page(0, number, &page(number), &mut out).unwrap();
    }
    writer.ram_end(&mut out).unwrap();
    out
}

pub(super) fn rack(own_host: u32) -> Arc<Rack> {
    let rack = Rack::new(own_host, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
    Arc::new(rack.with_scans(1 << 20, 1 << 20))
}

/// Both ends of a page connection.
pub(crate) async fn connection() -> (Framed, Framed) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let far = tokio::spawn(async move {
        let (stream, _, ticket) = Admission::default().accept(&listener).await;
        let (_, _peer, (reader, mut writer)) = conn::greeting(stream, None, ticket).await.unwrap();
        conn::accept(&mut writer, 1).await.unwrap();
        (reader, writer)
    });
    let hello = Hello { host_id: 11, role: Role::Neighbour };
    let near = conn::dial(&addr, "target", &hello, None).await.unwrap();
    (near, far.await.unwrap())
}

/// A target as its session drives it, until memory has ended.
pub(super) struct Target {
    rack: Arc<Rack>,
    receiver: Receiver,
    fetches: Fetches,
    questions: Questions,
    writer: FrameWriter<PageWrite>,
}

impl Target {
    /// The target of session 3, with an empty memory.
    pub(super) fn new(
        rack: &Arc<Rack>,
        writer: FrameWriter<PageWrite>,
    ) -> (Self, Arc<GuestMemory>) {
        let memory = Arc::new(GuestMemory::create("rackferry-test", BYTES, None).unwrap());
        let id = rack.store.add_memory(memory.clone());
        let placed = Placed { memory: memory.clone(), id };
        let receiver = Receiver::new(SESSION, Some(placed), rack.clone(), Arc::default());
        let fetches = Fetches::new(rack.clone(), Arc::default());
        let questions = Questions::new(rack.clone(), SESSION);
        (Self { rack: rack.clone(), receiver, fetches, questions, writer }, memory)
    }

    pub(super) async fn run(mut self, reader: FrameReader<PageRead>) {
        let (mut frames, read) =
            Frames::of(reader, Default::default(), self.rack.clone(), Arc::default());
        tokio::spawn(read);
        loop {
            tokio::select! {
                Some(Ok(mut frame)) = frames.next() => {
                    let Frame { kind, payload, contents } = &mut frame;
                    if *kind == Kind::Ask {
                        self.questions.ask(Ask::decode(payload).unwrap());
                    } else {
                        let event = self.receiver.frame(*kind, payload, contents).await.unwrap();
                        if event == Some(AtTarget::Placed) {
                            return;
                        }
                    }
                    frames.give_back(frame);
                }
                Some(fetched) = self.fetches.next() => {
                    self.receiver.fetched(&fetched).await.unwrap();
                }
                Some(present) = self.questions.next() => {
                    self.send(&FromTarget::Present(present)).await;
                }
                () = tokio::time::sleep(PENDING_RETRY), if !self.receiver.wanted.is_idle() => {}
            }
            let lost = self.receiver.look(&mut self.fetches).await.unwrap();
            if !lost.is_empty() {
                self.send(&FromTarget::Missing(lost)).await;
            }
            if let Some((received, resolved)) = self.receiver.take_ack() {
                self.send(&FromTarget::Ack(Ack {
                    received,
                    resolved,
                    waited: Some(Duration::ZERO),
                }))
                .await;
            }
        }
    }

    async fn send(&mut self, frame: &FromTarget) {
        let mut payload = Vec::new();
        let kind: Kind = frame.encode(&mut payload);
        self.writer.send(kind, &[&payload]).await.unwrap();
    }
}

/// The whole memory by references to a silent holder, then its end. How long the end took from the
/// moment at which the VM stopped, which is never if `stops` is false.
async fn end_of_memory(stops: bool) -> Duration {
    let (source, target) = (rack(11), rack(1));
    let _holder = silent::of(&target).await;
    let pages: Vec<_> = (0..PAGES).map(page).collect();
    let digests: Vec<Digest> = pages.iter().map(|page| source.hasher.digest(page)).collect();
    source.claim_here(CROSSING, HOLDER, &source.hasher.tokens(&digests));

    let (near, far) = connection().await;
    let (session, memory) = Target::new(&target, far.1);
    let at_target = tokio::spawn(session.run(far.0));

    let flow = Arc::<Flow>::default();
    let (orders, mut orders_queue) = mpsc::channel(SESSION_EVENTS);
    let (inputs, _inputs_queue) = mpsc::channel(SESSION_EVENTS);
    tokio::spawn(acks::run(near.0, flow.clone(), Arc::default(), orders.clone(), inputs));
    let claimant = Holder { host: 1, session: SESSION };
    let claiming =
        Some(Claiming { rack: source, scope: Scope::Host, crossing: CROSSING, claimant });
    let stream = stream(PAGES);
    let reading = Arc::<Reading>::default();
    let counters = Arc::default();
    let mut pump =
        Pump::new(&stream[..], flow.clone(), claiming.clone(), counters, reading.clone());
    let counters = Arc::<Counters>::default();
    let (pace, of_emitter) = (Arc::default(), counters.clone());
    let mut emitter = Emitter::new(near.1, pace, flow.clone(), of_emitter, claiming, Compress::Off)
        .reading(reading.clone(), Arc::new(Priority::new(rack(11))));
    let mut pieces = Vec::new();
    while let Some(piece) = pump.next().await.unwrap() {
        pieces.push(piece);
    }
    let last = pieces.pop().unwrap();
    for piece in pieces {
        emitter.emit(piece, &mut orders_queue).await.unwrap();
    }
    let start = Instant::now();
    if stops {
        reading.go_straight();
        flow.hurry(Hurry::Stopped);
        let due = flow.take_due();
        orders.send(Order::SupplyUnasked(due)).await.unwrap();
    }
    emitter.emit(last, &mut orders_queue).await.unwrap();
    at_target.await.unwrap();
    let taken = start.elapsed();
    let referred = counters.totals().duplicate_bytes;
    assert!(referred > 0, "pages went out as references");
    let mut read = vec![[0; PAGE_SIZE]; PAGES as usize];
    memory.read_present(0, read.as_flattened_mut()).unwrap();
    assert!(read == pages, "memory is whole");
    taken
}

#[tokio::test(start_paused = true)]
async fn a_running_vm_waits_for_its_holders_deadline() {
    assert!(end_of_memory(false).await >= FETCH_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_vm_waits_for_no_holder_and_no_shard() {
    let taken = end_of_memory(true).await;
    assert!(taken < CLAIM_TIMEOUT, "no deadline is waited for: {taken:?}");
}

/// QEMU's device state follows the end of memory in pieces; nothing says which of them is the last.
#[tokio::test(start_paused = true)]
async fn others_hold_back_until_nothing_follows_the_end_of_memory() {
    let (rack, flow, reading) = (rack(11), Arc::<Flow>::default(), Arc::<Reading>::default());
    let priority = Arc::new(Priority::new(rack.clone()));
    let mut other = Priority::new(rack).yielding();
    let (near, _far) = connection().await;
    let emitter =
        Emitter::new(near.1, Arc::default(), flow.clone(), Arc::default(), None, Compress::Off)
            .reading(reading.clone(), priority.clone());
    let (parsed, parsed_queue) = mpsc::channel(1);
    let (orders, orders_queue) = mpsc::channel(1);
    tokio::spawn(emitter.run(parsed_queue, orders_queue));
    reading.go_straight();
    priority.begin();
    assert!(other.holds_back(false));

    let stream = stream(0);
    let mut pump = Pump::new(&stream[..], flow.clone(), None, Arc::default(), reading);
    while let Some(piece) = pump.next().await.unwrap() {
        parsed.send(piece).await.unwrap();
    }
    while flow.memory_ended().is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for _ in 0..5 {
        orders
            .send(Order::Frame(FromSource::Stream { boundary: true, bytes: vec![7] }))
            .await
            .unwrap();
        tokio::time::sleep(ALL_SENT * 3 / 4).await;
        assert!(other.holds_back(false), "there may be more");
    }
    tokio::time::sleep(ALL_SENT).await;
    assert!(!other.holds_back(false) && !priority.is_held());
}

/// QEMU completes at once if others have stopped the VM, and only its last section tells that from
/// the stop of a move.
#[tokio::test]
async fn what_says_that_a_vm_did_not_run_is_not_passed_on() {
    for (state, ran) in
        [("running", true), ("suspended", true), ("paused", false), ("io-error", false)]
    {
        let mut section = b"\x04\0\0\0\x28\x0bglobalstate\0\0\0\0\0\0\0\x01".to_vec();
        section.extend_from_slice(&(state.len() as u32 + 1).to_be_bytes());
        section.extend_from_slice(state.as_bytes());
        section.resize(129, 0);
        let stream = [stream(2), section].concat();
        let mut pump = Pump::new(&stream[..], Arc::default(), None, Arc::default(), Arc::default());
        let ended = loop {
            match pump.next().await {
                Ok(Some(_)) => {}
                ended => break ended,
            }
        };
        let is_stopped = matches!(&ended, Err(PumpError::Stopped(said)) if said.name() == state);
        assert_eq!((ended.is_ok(), is_stopped), (ran, !ran), "{state}: {ended:?}");
    }
}
